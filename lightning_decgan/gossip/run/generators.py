"""Reads, restores and seeds the global random generators of Python, NumPy and torch. `seeds.py` decides when."""

from __future__ import annotations

import ctypes
import hashlib
import random
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np
import torch

_WORDS = 624  # the size of a Mersenne Twister's state. It computes the next state when it has given out this many words
_FEWEST_STATES, _MOST_STATES = 64, 8192  # how far `_Twister` searches; the most take about 20 ms


class Generator(Protocol):
    """One global generator.

    Attributes:
        has_drawn: whether `was_seeded` has found that numbers were drawn. torch's generators are taken to be in use.
    """

    has_drawn: bool

    def seed(self, value: int) -> None:
        """Seed it with a number of 32 bits."""

    def read_seed(self) -> int:
        """Return its seed, or a number that stands for it."""

    def hash_state(self) -> int:
        """Return a hash of its state."""

    def mark(self) -> None:
        """Remember how it is now."""

    def was_seeded(self) -> bool:
        """Return whether it was seeded since `mark`, and call that again."""


def global_generators(device: torch.device) -> dict[str, Generator]:
    """Return the generators from which a worker with this device draws."""
    found: dict[str, Generator] = {"python": _Python(), "numpy": _NumPy(), "cpu": _Torch(torch.device("cpu"))}
    if device.type != "cpu":
        found["device"] = _Torch(device)
    return found


class _Torch:
    """One of torch's generators, which knows its seed."""

    def __init__(self, device: torch.device) -> None:
        self._module: Any = torch if device.type == "cpu" else torch.get_device_module(device)
        self.has_drawn = True
        self.mark()

    def seed(self, value: int) -> None:
        seeded = torch.default_generator if self._module is torch else self._module  # torch.manual_seed seeds GPUs too
        seeded.manual_seed(value)

    def read_seed(self) -> int:
        return getattr(self._module, "initial_seed", torch.initial_seed)()  # Apple's GPU does not tell its seed

    def hash_state(self) -> int:
        state = getattr(self._module, "get_rng_state", torch.get_rng_state)()
        return short_hash(state.numpy().tobytes())

    def mark(self) -> None:
        self._marked_seed = self.read_seed()

    def was_seeded(self) -> bool:
        before = self._marked_seed
        self.mark()
        return self._marked_seed != before


class _Twister(ABC):
    """A Mersenne Twister, as Python and NumPy use. It forgets its seed, so a hash of its state stands for that.

    It counts as seeded if drawing cannot have led from the marked state to the present one. To find that out, the
    draws are repeated. Only a search that fails is long, so each failure halves the next search: a script may seed in
    every batch. The limit stays well above the most that the script has been seen to draw.
    """

    def __init__(self) -> None:
        self._copy = np.random.MT19937(0)
        self._limit, self._least_limit = _MOST_STATES, _FEWEST_STATES
        self.has_drawn = False
        self.mark()

    @abstractmethod
    def _words(self) -> bytes | tuple[int, ...]:
        """Return the state without the position in it, in whatever form is quickest to get."""

    @abstractmethod
    def hash_state(self) -> int: ...

    def read_seed(self) -> int:
        return self.hash_state()

    def mark(self) -> None:
        self._marked = self._words()

    def was_seeded(self) -> bool:
        before = self._marked
        self.mark()
        if self._marked == before:
            return False
        if states := self._count_states(before, self._marked):
            self.has_drawn = True
            self._least_limit = min(max(self._least_limit, 4 * states), _MOST_STATES)
        else:
            self._limit //= 2
        self._limit = max(self._limit, self._least_limit)
        return not states

    def _count_states(self, start: bytes | tuple[int, ...], end: bytes | tuple[int, ...]) -> int:
        """Return how many states after `start` the generator reaches `end`; 0 if it does not within the limit."""
        self._load(end, position=0)
        first_words = self._copy.random_raw(4)
        self._load(start, position=_WORDS)
        passed = 0
        while passed < self._limit:
            count = min(passed + 1, 256)
            outputs = self._copy.random_raw((count, _WORDS))
            (matches,) = (outputs[:, :4] == first_words).all(axis=1).nonzero()
            if len(matches):
                return passed + int(matches[0]) + 1
            passed += count
        return 0

    def _load(self, words: bytes | tuple[int, ...], position: int) -> None:
        key = np.frombuffer(words, np.uint32) if isinstance(words, bytes) else np.array(words, np.uint32)
        self._copy.state = {"bit_generator": "MT19937", "state": {"key": key, "pos": position}}


class _Python(_Twister):
    def seed(self, value: int) -> None:
        random.seed(value)

    def hash_state(self) -> int:
        return short_hash(random.getstate())

    def _words(self) -> tuple[int, ...]:
        _, words_and_position, _ = random.getstate()
        return words_and_position[:_WORDS]


class _NumPy(_Twister):
    def seed(self, value: int) -> None:
        np.random.seed(value)

    def hash_state(self) -> int:
        _, words, position, *_ = np.random.get_state(legacy=True)
        return short_hash(np.asarray(words).tobytes(), position)

    def _words(self) -> bytes:
        # This is read six times in a batch, and `get_state` takes a hundred times as long as a look at the memory.
        generator = np.random.get_bit_generator()  # type: ignore[attr-defined]
        if not isinstance(generator, np.random.MT19937):  # `set_bit_generator` has replaced it, so no seeds are noticed
            return b""
        return ctypes.string_at(generator.ctypes.state_address, 4 * _WORDS)


def short_hash(*values: object) -> int:
    """Return a hash of 32 bits, which is the same in every process."""
    return int.from_bytes(hashlib.blake2b(repr(values).encode(), digest_size=4).digest())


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
