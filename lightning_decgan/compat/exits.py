"""Lets a worker see that its script has failed by `sys.exit(1)`.

Fabric and torch have no hook for the end of a script, so a worker ends its training while Python shuts down. There it
finds an uncaught error in `sys.last_value`. Python sets that for every exception but `SystemExit`, and tells nobody the
exit code. So `sys.exit` and `exit` are replaced. A `raise SystemExit(1)` remains unseen.
"""

from __future__ import annotations

import builtins
import sys
from typing import Any, NoReturn


class _Exit(SystemExit):
    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        # If no Python code asks for the exit code, the interpreter does: the script has not caught this exception.
        if name == "code" and value not in (None, 0) and sys._getframe().f_back is None:
            sys.last_value = SystemExit(value)
        return value


def _exit(code: Any = None) -> NoReturn:
    raise _Exit() if code is None else _Exit(code)


def watch_exits() -> None:
    """From now on, let an exit with a code other than 0 set `sys.last_value`."""
    sys.exit = builtins.exit = _exit  # type: ignore[assignment]
