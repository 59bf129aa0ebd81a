"""A generator counts as seeded after a seed, and never after mere draws."""

import copy
import pickle
import random
from random import seed as seed_python

import numpy as np
import pytest
import torch
from numpy.random import seed as seed_numpy

from lightning_decgan.gossip.run.generators import global_generators
from lightning_decgan.utils.random_state import restored_random_state

# The functions that seed were imported before any seed was watched.
SEED_AND_DRAW = {
    "python": (seed_python, lambda count: random.getrandbits(32 * count)),
    "numpy": (seed_numpy, lambda count: np.random.bytes(4 * count)),
    "cpu": (torch.manual_seed, torch.rand),
}


def marker(name):
    read = global_generators(torch.device("cpu"))[name].seed_mark
    read()
    return read


@pytest.mark.parametrize("name", SEED_AND_DRAW)
def test_a_seed_is_told_from_draws(name):
    seed, draw = SEED_AND_DRAW[name]
    mark = marker(name)
    seed(0)
    for number, words in enumerate([1, 623, 624, 625, 10_000_000], start=1):
        before = mark()
        draw(words)
        with restored_random_state():
            seed(99)  # as a callback does that draws its pictures from fixed latents
        assert mark() == before
        seed(number)
        draw(words)
        assert mark() != before


def test_the_state_of_another_generator_counts_as_a_seed():
    of_python, of_numpy = marker("python"), marker("numpy")
    before = of_python(), of_numpy()
    random.setstate(random.Random(41_234).getstate())
    np.random.set_state(np.random.RandomState(41_234).get_state())
    assert of_python() != before[0]
    assert of_numpy() != before[1]


def test_watched_generators_draw_the_usual_numbers_and_their_copies_are_ordinary():
    marker("python"), marker("numpy")
    random.seed(3)
    np.random.seed(3)
    for function in (random.uniform, np.random.mtrand._rand):
        assert b"lightning_decgan" not in pickle.dumps(function)
    assert copy.deepcopy(np.random.mtrand._rand).randn() == np.random.randn() == np.random.RandomState(3).randn()
    assert [random.gauss(), random.randrange(99)] == [(own := random.Random(3)).gauss(), own.randrange(99)]


@pytest.mark.parametrize("name", ["python", "numpy"])
def test_the_same_seed_again_counts(name):
    (seed, draw), mark = SEED_AND_DRAW[name], marker(name)
    seed(42)
    draw(1)
    before = mark()
    seed(42)
    assert mark() != before
