"""Lets a worker see that its script has failed by `sys.exit(1)` or `raise SystemExit(1)`.

Fabric and torch have no hook for the end of a script, so a worker ends its training while Python shuts down. There it
finds an uncaught error in `sys.last_value`. Python sets that for every exception but `SystemExit`, and tells nobody the
exit code. So this module sets it when such an exception leaves the script's outermost frame.
"""

from __future__ import annotations

import sys
from functools import cache
from threading import current_thread, main_thread


def _see_unwinding(_code: object, _offset: int, error: BaseException) -> None:
    if not isinstance(error, SystemExit) or error.code in (None, 0):
        return
    if sys._getframe(1).f_back is None and current_thread() is main_thread():
        sys.last_value = SystemExit(error.code)


@cache
def watch_exits() -> None:
    """From now on, let an exit with a code other than 0 set `sys.last_value`. Only exceptions cost any time."""
    monitoring = sys.monitoring
    tool = next(number for number in (4, 3, 5, 2, 1, 0) if monitoring.get_tool(number) is None)  # unreserved first
    monitoring.use_tool_id(tool, "lightning_decgan")
    monitoring.register_callback(tool, monitoring.events.PY_UNWIND, _see_unwinding)
    monitoring.set_events(tool, monitoring.events.PY_UNWIND)
