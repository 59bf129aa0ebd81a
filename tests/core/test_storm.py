"""One seeded run with faults. tests/simulation/test_storms.py has more."""

from tests.simulation.runners import simulate
from tests.simulation.storm import storm


def test_groups_outlive_a_storm():
    simulate(storm, 0, [2], True, seed=0)  # `storm` asserts what must hold
