"""Runs workers as threads."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any


def in_threads(workers: int, function: Callable[[int], Any]) -> list[Any]:
    """What `function(worker)` returns for each worker; raises the first error."""
    results: list[Any] = [None] * workers
    errors: list[BaseException] = []

    def run(worker: int) -> None:
        try:
            results[worker] = function(worker)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(worker,)) for worker in range(workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    if errors:
        raise errors[0]
    return results
