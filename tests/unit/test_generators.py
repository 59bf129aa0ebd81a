"""A generator counts as seeded after a seed, and never after mere draws."""

import random

import numpy as np
import pytest
import torch

from lightning_decgan.gossip.run.generators import get_random_state, global_generators, set_random_state

SEED_AND_DRAW = {
    "python": (random.seed, lambda count: random.getrandbits(32 * count)),
    "numpy": (np.random.seed, lambda count: np.random.bytes(4 * count)),
    "cpu": (torch.manual_seed, torch.rand),
}


@pytest.mark.parametrize("name", SEED_AND_DRAW)
def test_a_seed_is_told_from_draws(name):
    seed, draw = SEED_AND_DRAW[name]
    seed(0)
    generator = global_generators(torch.device("cpu"))[name]
    for number, words in enumerate([1, 623, 624, 625, 1248, 300_000] * 2, start=1):
        draw(words)
        assert not generator.was_seeded()
        seed(number)
        draw(words)
        assert generator.was_seeded()
        state = get_random_state()
        seed(99)  # as a callback does that draws its pictures from fixed latents
        set_random_state(state)
        assert not generator.was_seeded()
