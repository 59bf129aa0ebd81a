"""Tells the user in the first seconds if a script under `decgan run` trains without gossip."""

from __future__ import annotations

import logging
import os
import time
from typing import Any

_log = logging.getLogger("lightning_decgan")

# A script may fit something small before its training, so it gets this many optimizer steps and this much time.
_STEPS, _SECONDS = 3, 2.0


class Watch:
    """Looks at the first optimizer steps of a process, and warns once if no front end has begun to gossip."""

    def __init__(self) -> None:
        self._steps, self._began, self._is_over = 0, 0.0, False

    def see_step(self, optimizer: Any = None, *_: Any) -> None:
        """Count a step. torch calls this after every optimizer's step."""
        if self._is_over or getattr(optimizer, "trains_alone", False):
            return
        self._steps += 1
        self._began = self._began or time.perf_counter()
        if self._steps >= _STEPS:
            self._judge()

    def _judge(self) -> None:
        from lightning_decgan.launch.description import Launch
        from lightning_decgan.launch.invitation import HOW_TO_CONNECT
        from lightning_decgan.launch.journal import Note

        place = os.environ.get("LOCAL_RANK", "0")
        if Launch.read().journal.has(Note.CONNECTED, place):
            from lightning_decgan.torchrun import worker

            self._is_over = True
            if worker.current is not None:
                worker.current.warn_if_unwrapped()
        elif time.perf_counter() - self._began > _SECONDS:
            self._is_over = True
            if place == "0":
                _log.warning("the script trains without being connected to any other worker. %s", HOW_TO_CONNECT)
