"""Workers whose passes are replayed gossip, form groups and correct their sites' gradients as ordinary ones do."""

import pytest

from tests.captured_runs import compare_together
from tests.distributed.workers import run_workers


@pytest.mark.processes
def test_two_workers_that_replay_end_with_the_bits_of_two_that_do_not() -> None:
    run_workers(2, compare_together, "cpu", 12)
