"""Logs which callers were refused, with a rate limit so that no caller can flood the log."""

from __future__ import annotations

import logging
import time
from collections import deque

_log = logging.getLogger("lightning_decgan")

_MOST_LINES, _PERIOD_SECONDS = 5, 3600.0
_MOST_CHARACTERS = 1000


class Refusals:
    """Collects refusals on the mesh's thread, which must not wait for a log. Another thread calls `log`.

    The same line is logged at most once an hour. Callers with and without the key get five lines an hour each, so
    strangers cannot crowd out the line that says that a legitimate worker was refused because of its model.
    """

    def __init__(self) -> None:
        # When each line was noted, separately for callers without and with the key.
        self._noted: dict[bool, dict[str, float]] = {False: {}, True: {}}
        self._lines = deque[str](maxlen=2 * _MOST_LINES)

    def note(self, who: str, reason: str, has_key: bool = True) -> None:
        """Record a refusal, unless the log has had this one, or too many, within the last hour."""
        now = time.perf_counter()
        line = f"{who} was refused: {reason}"[:_MOST_CHARACTERS]
        recent = {text: when for text, when in self._noted[has_key].items() if now - when < _PERIOD_SECONDS}
        if line not in recent and len(recent) < _MOST_LINES:
            self._noted[has_key] = recent | {line: now}
            if len(recent) + 1 == _MOST_LINES:
                line += f" (at most {_MOST_LINES} such lines are logged in an hour)"
            self._lines.append(line)

    @property
    def seconds_since_wrong_key(self) -> float:
        """The time since a caller without the key was first noted; 0 if none was."""
        now = time.perf_counter()
        return now - min(self._noted[False].values(), default=now)

    def log(self) -> None:
        """Write the refusals that have been noted since the last call."""
        while self._lines:
            _log.warning("%s", self._lines.popleft())
