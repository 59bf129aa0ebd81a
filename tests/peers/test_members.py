"""Workers agree on who takes part, in a simulated network.

`python -m tests.peers.simulated_members --replay SEED` shows what happened with a seed that fails.
"""

import pytest

from tests.peers.simulated_members import simulate


@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 200), marks=pytest.mark.slow)], ids=str)
def test_nobody_hangs_and_all_agree_after_any_storm(seeds):
    assert {seed: problem for seed in seeds if (problem := simulate(seed)[0])} == {}


def test_a_seed_replays_exactly():
    first, again, other = (simulate(seed)[1].checksum for seed in (5, 5, 12))
    assert first == again != other
