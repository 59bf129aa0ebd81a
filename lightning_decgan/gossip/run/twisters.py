"""Lets the global generators of Python and NumPy tell when they were seeded, as torch's do by `initial_seed`.

Both are Mersenne Twisters, which forget their seeds. So each gets a subclass that notes them. It draws the same
numbers, and the libraries' functions stay the same objects, so `from numpy.random import seed` is seen too.
"""

from __future__ import annotations

import _random
import random
from collections import OrderedDict
from collections.abc import Hashable
from typing import Any

import numpy as np

from lightning_decgan.compat.patches import patch_class

_REMEMBERED_STATES = 256


class _SeedMark:
    """Numbers the seeds of one generator. A state that is saved and put back brings its seed's number back.

    Attributes:
        value: the number of the seed from which the present state comes.
    """

    def __init__(self) -> None:
        self.value = self._seeds = 0
        self._of_saved_states = OrderedDict[int, int]()

    def see_seed(self) -> None:
        self._seeds += 1
        self.value = self._seeds

    def see_saved(self, state: Hashable) -> None:
        key = hash(state)
        self._of_saved_states[key] = self.value
        self._of_saved_states.move_to_end(key)
        if len(self._of_saved_states) > _REMEMBERED_STATES:
            self._of_saved_states.popitem(last=False)

    def see_loaded(self, state: Hashable) -> None:
        """A state from elsewhere counts as a new seed."""
        if (key := hash(state)) in self._of_saved_states:
            self.value = self._of_saved_states[key]
        else:
            self.see_seed()


_of_python, _of_numpy = _SeedMark(), _SeedMark()


class _PythonTwister(_random.Random):
    """The functions of `random` are bound to the methods of `random.Random`, which reach these through `super()`."""

    def seed(self, *arguments: Any) -> None:
        super().seed(*arguments)
        _of_python.see_seed()

    def getstate(self) -> Any:
        state = super().getstate()
        _of_python.see_saved(state)
        return state

    def setstate(self, state: Any) -> None:
        super().setstate(state)
        _of_python.see_loaded(state)


class _PythonRandom(random.Random, _PythonTwister):
    def __reduce_ex__(self, protocol: Any) -> Any:
        return random.Random, (), self.getstate()  # a copy is an ordinary generator


class MT19937(np.random.MT19937):
    """NumPy's generator. The name of this class is a part of its state, and so must be NumPy's."""

    def _legacy_seeding(self, seed: Any) -> None:
        super()._legacy_seeding(seed)
        _of_numpy.see_seed()

    @property
    def state(self) -> Any:
        """The state, as in NumPy."""
        state = super().state
        _of_numpy.see_saved(_hashable(state))
        return state

    @state.setter
    def state(self, state: Any) -> None:
        vars(np.random.MT19937)["state"].__set__(self, state)
        is_legacy = isinstance(state, tuple)
        _of_numpy.see_loaded(_hashable(super().state if is_legacy else state))

    def __reduce_ex__(self, protocol: Any) -> Any:
        ordinary = np.random.MT19937()
        ordinary.state = super().state
        return ordinary.__reduce_ex__(protocol)


def _hashable(state: Any) -> Hashable:
    return np.asarray(state["state"]["key"], np.uint32).tobytes(), int(state["state"]["pos"])


def python_seed_mark() -> int:
    """Return a number that changes when `random` is seeded. Seeds are seen from the first call on."""
    generator = random._inst
    if type(generator) is random.Random:
        patch_class(generator, _PythonRandom)
    return _of_python.value


def numpy_seed_mark() -> int:
    """Do the same for `numpy.random`. The seeds of another algorithm than the default are not seen."""
    library: Any = np.random
    if type(library.get_bit_generator()) is np.random.MT19937:
        state = library.get_state()
        library.set_bit_generator(MT19937())
        library.set_state(state)
    return _of_numpy.value
