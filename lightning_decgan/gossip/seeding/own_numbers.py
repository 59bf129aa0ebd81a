"""Gives each worker of a `Node` random numbers of its own, but only while it trains.

Before that a script may split its data at random, and as under DDP equal seeds must give all workers the same split.
The training begins when a `DataLoader` begins to shuffle, and at the latest when the first step ends. torch has no hook
for the former, and without it all workers would go through their first epoch in the same order.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

import torch
from torch.utils.data import DataLoader, SequentialSampler

from lightning_decgan.compat.patches import patch
from lightning_decgan.gossip.seeding.generators import drawing_from, get_random_state, go_on_from
from lightning_decgan.gossip.seeding.seeds import draw_own_random_numbers

_waiting: OwnNumbers | None = None  # the object of this process whose training has yet to begin


class OwnNumbers:
    """The random numbers of one training. `place` returns the worker's number and the steps of the run so far."""

    def __init__(self, place: Callable[[], tuple[int, int]]) -> None:
        global _waiting
        self._place = place
        self._of_script: dict[str, Any] | None = None  # the random state before the training
        _waiting = self
        _watch_loaders()

    def begin(self) -> None:
        """Seed the generators for this worker, unless that has been done."""
        global _waiting
        if self._of_script is None:
            _waiting, self._of_script = None, get_random_state()
            draw_own_random_numbers(*self._place())

    def iterate(self, loader: DataLoader, original: Callable[[DataLoader], Any]) -> Any:
        """Begin a loader's iteration before the training has begun. If the loader may shuffle, that begins it."""
        order = loader.sampler if loader.batch_sampler is None else getattr(loader.batch_sampler, "sampler", None)
        if not isinstance(order, SequentialSampler):
            self.begin()
        elif loader.num_workers:  # its processes are seeded now, and may make random samples for the whole training
            with drawing_from([int(torch.randint(2**62, (), device="cpu")), *self._place()]):
                return original(loader)
        return original(loader)

    def follow_resume(self) -> None:
        """Keep a run that has just loaded its step count from repeating the numbers of its first steps."""
        if self._of_script is not None:
            draw_own_random_numbers(*self._place())

    def end(self) -> None:
        """Let the script go on with numbers that follow from its own seed, as for the split of another fold."""
        global _waiting
        _waiting = None
        if self._of_script is not None:
            go_on_from(self._of_script)


@cache
def _watch_loaders() -> None:
    original = DataLoader.__iter__

    @wraps(original)
    def iterate(loader: DataLoader) -> Any:
        return original(loader) if _waiting is None else _waiting.iterate(loader, original)

    patch(DataLoader, __iter__=iterate)
