"""Workers agree on who takes part, in a simulated network.

`python -m tests.peers.simulated_members --replay SEED` shows what happened with a seed that fails.
"""

from tests.peers.simulated_members import simulate
from tests.seeds import chosen_or

HAVE_FOUND_FAULTS = (38, 77, 101, 104, 130, 136, 142, 200, 241, 290)


def test_nobody_hangs_and_all_agree_after_any_storm():
    seeds = chosen_or([*range(21), *HAVE_FOUND_FAULTS])
    assert {seed: problem for seed in seeds if (problem := simulate(seed)[0])} == {}


def test_a_seed_replays_exactly():
    first, again, other = (simulate(seed)[1].checksum for seed in (5, 5, 12))
    assert first == again != other
