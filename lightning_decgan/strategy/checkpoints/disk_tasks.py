"""Flushes and removes checkpoint files in the background, while training goes on."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from lightning_decgan.launch.activity import Activity
from lightning_decgan.strategy.fit_state import Run


class DiskTasks:
    """Runs tasks in order, on one thread that lives until `finish`."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._tasks: list[Future[None]] = []
        self._thread: ThreadPoolExecutor | None = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_tasks": [], "_thread": None}

    def finish(self) -> None:
        """Wait until all tasks are done, and raise the error of one that has failed."""
        tasks, self._tasks = self._tasks, []
        if self._thread is not None:
            with Activity("waiting until a checkpoint is on disk"):
                self._thread.shutdown()
            self._thread = None
        for task in tasks:
            task.result()

    def add(self, task: Callable[[], None]) -> None:
        """Run `task` in a background thread after all earlier tasks, unless one of them fails.

        Outside of the training, run it at once.
        """
        if not self._run.is_training:
            task()
            return
        previous = self._tasks[-1] if self._tasks else None

        def run() -> None:
            if previous is not None:
                previous.result()  # raises the error of any earlier task
            task()

        self._thread = self._thread or ThreadPoolExecutor(1, "checkpoints")
        self._tasks.append(self._thread.submit(run))
