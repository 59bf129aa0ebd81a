"""A few of the programs that `composed.py` makes."""

import pytest

from tests.simulation import composed

SEEDS = range(4)


@pytest.fixture(scope="module")
def under_ddp():
    return composed.under_ddp(SEEDS)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_program_sees_what_it_would_under_ddp_or_is_told_why_not(under_ddp, seed):
    assert composed.check(seed, under_ddp[seed])["slow worker: right"]
