"""Seeded runs with faults. `python -m tests.simulation.storm SEED` shows what happened with a seed that fails."""

import functools

import pytest

from lightning_decgan.peers.membership.members import Trained
from tests.simulation.runners import simulate
from tests.simulation.storm import storm

HAVE_FOUND_FAULTS = (7, 11, 202, 460, 597, 671, 738, 757, 876)
CRASHES = (6, 1041)


@functools.cache
def first_run(seed):
    return simulate(storm, seed, seed=seed)


@pytest.mark.parametrize(("seed", "devices"), [(2, [1, 3])], ids=str)
def test_machines_with_several_devices_outlive_a_storm(seed, devices):
    simulate(storm, seed, devices, seed=seed)


@pytest.mark.parametrize(("seed", "devices"), [(1035, [2, 1])], ids=str)
def test_groups_outlive_a_storm(seed, devices):
    simulate(storm, seed, devices, True, seed=seed)


@pytest.mark.parametrize("seed", CRASHES)
def test_a_run_outlives_crashes_of_several_workers(seed):
    simulate(storm, seed, (1,), False, True, seed=seed)


@pytest.mark.parametrize(("seed", "has_groups"), [(150, False), (1284, True)])
def test_machines_with_several_devices_outlive_crashes(seed, has_groups):
    simulate(storm, seed, (2, 1), has_groups, True, seed=seed)


@pytest.mark.parametrize("seed", HAVE_FOUND_FAULTS)
def test_a_run_outlives_a_hard_storm(seed):
    first_run(seed)


@pytest.mark.parametrize("seed", [1, 3], ids=["plain loop", "Trainer"])
def test_a_seed_replays_exactly(seed):
    assert simulate(storm, seed, seed=seed) == first_run(seed) != first_run(HAVE_FOUND_FAULTS[0])


def storm_in_which_the_oldest_worker_wins(lab, seed):
    Trained.exceeds = lambda self, other: False
    storm(lab, seed)


def test_a_wrong_rule_for_parts_that_meet_fails_twice_in_the_same_way():
    stories = set()
    for _ in range(2):
        with pytest.raises(AssertionError, match="for one that had trained less") as failure:
            simulate(storm_in_which_the_oldest_worker_wins, 18, seed=18)
        stories.add(str(failure.value))
    assert len(stories) == 1
