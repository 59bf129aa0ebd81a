"""Saves the random states and the position in the data, so that a resumed run repeats the uninterrupted one.

Lightning restores weights, optimizers and counters. It does not restore random states, or the position in the data in
the middle of an epoch.
"""

from __future__ import annotations

import functools
import itertools
import random
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from lightning_decgan.compat.lightning_api import _Stateful
from lightning_decgan.compat.patches import patch, patch_class


def get_random_state() -> dict[str, Any]:
    """Return the states of Python's, NumPy's and torch's generators, as plain values and tensors.

    Example:
        >>> state = get_random_state()
        >>> first = torch.rand(2)
        >>> set_random_state(state)
        >>> torch.equal(first, torch.rand(2))
        True
    """
    version, internal, gauss = random.getstate()
    algorithm, keys, *rest = np.random.get_state(legacy=True)
    return {
        # A tensor, because pickling single numbers is slow.
        "python": [version, torch.from_numpy(np.array(internal, np.int64)), gauss],
        "numpy": [str(algorithm), torch.from_numpy(np.asarray(keys).astype(np.int64)), *map(float, rest)],
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_available() and torch.cuda.is_initialized() else None,
    }


def set_random_state(state: dict[str, Any]) -> None:
    """Put back what `get_random_state` returned."""
    version, internal, gauss = state["python"]
    random.setstate((version, tuple(internal.tolist()), gauss))
    algorithm, keys, position, has_gauss, cached = state["numpy"]
    np.random.set_state((algorithm, keys.numpy().astype(np.uint32), int(position), int(has_gauss), cached))
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])


def go_on_from(state: dict[str, Any]) -> None:
    """Restore the random states and reseed from them, so that numbers drawn since the save do not repeat."""
    set_random_state(state)
    random.seed(random.getrandbits(64))
    np.random.seed(np.random.randint(2**31))
    torch.manual_seed(int(torch.randint(2**62, (), device="cpu")))


@contextmanager
def drawing_from(numbers: Sequence[int]) -> Iterator[None]:
    """Within the block, seed Python's, NumPy's and torch's CPU generators from `numbers`; restore them afterwards."""
    before = get_random_state()
    seed = int(np.random.SeedSequence(numbers).generate_state(1)[0])
    torch.default_generator.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    try:
        yield
    finally:
        set_random_state(before)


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
        is_sharded: whether the samplers themselves leave out the samples that a resumed epoch has already trained on.
        has_restored: whether the saved random states have been restored.
        are_own: whether each worker is known to have its own random numbers.
    """

    def __init__(self, seen: Callable[[], int]) -> None:
        self._seen = seen
        self._loaders: list[DataLoader] = []
        self._epoch_start: dict[str, Any] | None = None
        self._restored: dict[str, Any] | None = None
        self._unfinished: dict[int, Iterator[Any]] = {}  # unfinished iterators, by the id of their loader
        self.goes_on = self.is_sharded = False
        self.has_restored = False
        self.are_own = False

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

    def state_dict(self, now: dict[str, Any] | None = None) -> dict[str, Any]:
        """Return what a resumed run needs. `now` holds the random states to continue with; by default the current."""
        now = (now or get_random_state()) | self._generators()
        return {"now": now, "epoch_start": self._epoch_start, "are_own": self.are_own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict`. The position in the data is restored when the first batch is fetched."""
        self._restored = state
        self.are_own = state.get("are_own", True)  # up to 0.7.0 every worker was reseeded

    @property
    def is_resumed(self) -> bool:
        """Whether a checkpoint brings the random states."""
        return self.has_restored or self._restored is not None

    def go_on(self) -> bool:
        """Restore the saved random states once, if the run is resumed, and return whether it is."""
        if self._restored is not None and not self.has_restored:
            self._restore(self._restored["now"])
            self.has_restored = True
        return self.has_restored

    def _iterate(self, loader: DataLoader, batches: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Yield one epoch of a loader, without the batches that a resumed run has done; `batches` is its `__iter__`."""
        # This is a generator, so that nothing runs before Lightning asks for the first batch. Lightning restores its
        # counters, and the position of a stateful loader, only after it has called iter().
        restored, self._restored = self._restored, None
        skip = 0
        if restored is not None:
            if len(self._loaders) == 1 and not isinstance(loader, _Stateful) and restored["epoch_start"] is not None:
                skip = 0 if self.is_sharded else self._seen()
            if skip or not self.has_restored:  # otherwise keep the states, as hooks may have drawn from them
                self._restore(restored["epoch_start"] if skip else restored["now"])
            self.has_restored = True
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
