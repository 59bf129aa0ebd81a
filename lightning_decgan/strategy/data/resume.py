"""Saves the random states and the position in the data, so that a resumed run repeats the uninterrupted one.

Lightning restores weights, optimizers and counters. It does not restore random states, or the position in the data in
the middle of an epoch.
"""

from __future__ import annotations

import functools
import itertools
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from lightning_decgan.compat.lightning_api import _Stateful
from lightning_decgan.compat.patches import patch, patch_class
from lightning_decgan.gossip.seeding.generators import drawing_from, get_random_state, set_random_state


class DataOrder:
    """Lets a resumed run continue with the batch that would have come next.

    An epoch's order, and the seeds of loader processes, are drawn when its iteration begins, so the random states of
    that moment are saved. A resumed run puts them back, begins the epoch again, skips the batches that it has trained
    on, and then puts back the states from the moment of saving.

    This is exact for one training loader. With several, the rest of the epoch begins with its first batches again; with
    `persistent_workers=True`, loader processes draw other random numbers. Lightning warns about both.

    Args:
        seen: returns how many batches of the current epoch are done.

    Attributes:
        goes_on: whether the next epoch continues each loader where the last epoch left it.
    """

    def __init__(self, seen: Callable[[], int]) -> None:
        self._seen = seen
        self._loaders: list[DataLoader] = []
        self._epoch_start: dict[str, Any] | None = None
        self._restored: dict[str, Any] | None = None
        self._scripts_states: dict[str, Any] | None = None
        self._set_aside: dict[str, Any] | None = None
        self._unfinished: dict[int, Iterator[Any]] = {}  # unfinished iterators, by the id of their loader
        self.goes_on = False
        self._is_sharded = False
        self._repeats_after = 0
        self._has_restored = False

    def follow(self, loader: DataLoader, on_length: Callable[[], object] = bool) -> None:
        """Record the random states whenever this loader begins an epoch. It is patched in place and keeps its type.

        Args:
            loader: a training loader.
            on_length: called whenever the loader's length is read.
        """
        draw_alike(loader, len(self._loaders))
        self._loaders.append(loader)
        _intercept_iteration(loader, functools.partial(self._iterate, loader))
        vars(loader)["_on_length"] = on_length
        resumes_exactly = not loader.persistent_workers and not isinstance(loader, _Stateful)
        # Lightning's warning is untrue for one such loader, and becomes true again when a second one follows.
        if self._restored is not None and (resumes_exactly or len(self._loaders) > 1):
            warnings.filterwarnings(
                "ignore" if len(self._loaders) == 1 else "default",
                message=".*resuming from a checkpoint that ended before the epoch.*",
            )

    def forget_loaders(self) -> None:
        """Release the current loaders, because new ones are about to replace them."""
        for loader in self._loaders:
            # This reference cycle would keep the loader's processes alive until the next garbage collection.
            loader.__dict__.pop("_iterate", None)
        self._loaders.clear()
        self._unfinished.clear()

    @property
    def repeats_after(self) -> int:
        """After how many batches of this epoch the loader has last begun again; 0 if this is its first pass."""
        return self._repeats_after if self._seen() else 0

    def begin_again(self) -> None:
        """Record that the loaders have ended within the epoch, and are about to repeat their data."""
        self.goes_on = False
        self._repeats_after = self._seen() if len(self._loaders) == 1 else 0

    def end_epoch(self, goes_on: bool) -> None:
        """Record that an epoch has ended, and whether the next one continues the loaders' iteration."""
        self.goes_on, self._repeats_after = goes_on, 0

    def note_shares(self) -> None:
        """Record that the samplers themselves leave out the samples that a resumed epoch has already trained on."""
        self._is_sharded = True

    def state_dict(self, now: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return what a resumed run needs. `now` holds the random states to continue with; by default the current."""
        now = (now or get_random_state()) | self._generators()
        return {"now": now, "epoch_start": self._epoch_start, "repeats_after": self.repeats_after}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict`. The position in the data is restored when the first batch is fetched."""
        self._restored = state
        self._repeats_after = state.get("repeats_after", 0)

    def set_aside_for_hooks(self) -> None:
        """Give the hooks at the start of the training the script's random states, if a checkpoint's are restored.

        They are if the loader has no length, because Lightning then fetches the first batch before those hooks.
        """
        if self._scripts_states is not None:
            self._set_aside = get_random_state()
            set_random_state(self._scripts_states)

    def restore_after_hooks(self) -> None:
        """Give the generators the checkpoint's states, whatever those hooks have seeded."""
        if self._set_aside is not None:
            set_random_state(self._set_aside)
        elif self._restored is not None:
            self._restore(self._restored["now"])
        self._has_restored = True
        self._scripts_states = self._set_aside = None

    def continue_from_current_states(self) -> None:
        """Let the current random states replace those from which the first batch would continue."""
        if self._restored is not None:
            self._restored = self._restored | {"now": self._restored["now"] | get_random_state()}

    def _iterate(self, loader: DataLoader, batches: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yield one epoch of a loader, without the batches that a resumed run has done; `batches` is its `__iter__`."""
        # This is a generator, so that nothing runs before Lightning asks for the first batch. Lightning restores its
        # counters, and the position of a stateful loader, only after it has called iter().
        restored, self._restored = self._restored, None
        self._repeats_after = self.repeats_after
        skip = 0
        if restored is not None:
            if len(self._loaders) == 1 and not isinstance(loader, _Stateful) and restored["epoch_start"] is not None:
                skip = 0 if self._is_sharded else self._seen() - self._repeats_after
            if not self._has_restored:
                self._scripts_states = get_random_state()
            if skip or not self._has_restored:  # otherwise keep the states, as hooks may have drawn from them
                self._restore(restored["epoch_start"] if skip else restored["now"])
            self._has_restored = True
        self._epoch_start = get_random_state() | self._generators()
        unfinished = self._unfinished.pop(id(loader), None)
        iterator: Any = unfinished if self.goes_on and unfinished is not None else batches()
        self._unfinished[id(loader)] = iterator
        unfinished = None  # an unused iterator would keep its loader processes alive
        unread = 0
        # A wrapped data set may declare that loading a sample draws no random numbers.
        if skip and not getattr(getattr(loader.dataset, "dataset", None), "is_random", True):
            # Skip indices without loading them, except those that loader processes have already been asked for.
            unread = max(0, skip - loader.num_workers * (loader.prefetch_factor or 0))
            next(itertools.islice(iterator._sampler_iter, unread, unread), None)
        for _ in range(skip - unread):
            next(iterator, None)
        if restored is not None and skip:
            self._restore(restored["now"])
        # `yield from` would call iter() again, and a loader that is its own iterator would then restart endlessly.
        end = object()
        while (batch := next(iterator, end)) is not end:
            yield batch

    def _generators(self) -> dict[str, Any]:
        generators = (loader.generator for loader in self._loaders)
        return {"loaders": [None if generator is None else generator.get_state() for generator in generators]}

    def _restore(self, state: dict[str, Any]) -> None:
        set_random_state(state)
        # Seed the GPU first. If its state was not saved, it would otherwise draw the same numbers as all other GPUs.
        torch.manual_seed(int(torch.randint(2**62, (), device="cpu")))
        set_random_state(state)
        for loader, generator_state in zip(self._loaders, state["loaders"], strict=False):
            if loader.generator is not None and generator_state is not None:
                loader.generator.set_state(generator_state)


def draw_alike(loader: DataLoader, place: int | None = None) -> None:
    """Make all workers draw the same order from a user's sampler, as Lightning gives each a part of that order.

    Args:
        loader: the loader that has the sampler.
        place: the index of a training loader among all training loaders. Each of them draws a different order, and a
            new one when it restarts within an epoch.
    """
    sampler: Any = getattr(loader.batch_sampler, "sampler", loader.sampler)
    order: Any = getattr(sampler, "dataset", None)
    if not hasattr(order, "_sampler_list"):
        return  # the sampler is not Lightning's wrapper around a user's sampler
    drawn = Counter[int]()  # how many orders have been drawn in each epoch

    def reset() -> None:
        numbers = [sampler.seed, sampler.epoch]
        if place is not None:
            numbers += [place, drawn[sampler.epoch]]
            drawn[sampler.epoch] += 1
        with drawing_from(numbers):
            type(order).reset(order)

    patch(order, reset=reset)


class _Iterator(Iterator[Any]):
    """Wraps a generator and pickles as an empty iterator, as spawned loader processes may get the whole Trainer."""

    def __init__(self, generator: Iterator[Any]) -> None:
        self._generator = generator

    def __next__(self) -> Any:
        return next(self._generator)

    def __reduce__(self) -> Any:
        return iter, ((),)


def _intercept_iteration(loader: DataLoader, iterate: Callable[[Callable[[], Iterator[Any]]], Iterator[Any]]) -> None:
    """Route `iter(loader)` for this one loader through `iterate`.

    This needs a subclass, because `iter` looks `__iter__` up on the class and not on the instance.
    """
    cls = type(loader)
    if not getattr(cls, "_interceptable", False):

        def __iter__(self: Any) -> Iterator[Any]:
            original = functools.partial(cls.__iter__, self)
            return _Iterator(self._iterate(original)) if "_iterate" in self.__dict__ else original()

        def __len__(self: Any) -> int:
            vars(self).get("_on_length", bool)()
            return cls.__len__(self)

        def __reduce_ex__(self: Any, protocol: int) -> Any:
            state = {name: value for name, value in vars(self).items() if name not in ("_iterate", "_on_length")}
            return object.__new__, (cls,), state | {"_iterator": None}

        members = {
            "__iter__": __iter__,
            "__len__": __len__,
            "__reduce_ex__": __reduce_ex__,
            "_interceptable": True,
            "__module__": cls.__module__,
        }
        patch_class(loader, type(cls.__name__, (cls,), members))
    loader.__dict__["_iterate"] = iterate
