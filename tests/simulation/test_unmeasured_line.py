"""A line counts as no faster than it is known to be."""

import math
import time
from types import SimpleNamespace

import pytest

from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.peers.transport.speed import Speed
from tests.simulation.runners import simulated

AT_LEAST = Speed(1e6, 0.01, is_lower_bound=True)


@pytest.mark.parametrize(
    ("before", "seconds_to_measure", "size_bytes", "expected"),
    [(None, math.inf, 1e8, 125e3), (AT_LEAST, math.inf, 1e8, 1e6), (AT_LEAST, 1, 1e8, 1e9), (None, 1, 1e3, 125e3)],
    ids=["never measured", "a lower bound", "measured soon", "not worth a wait"],
)
@simulated
def test_the_bandwidth_for_a_mean_is_never_overestimated(lab, before, seconds_to_measure, size_bytes, expected):
    def ask():
        def line_speed(**_):
            return Speed(1e9, 0.01) if time.perf_counter() > began + seconds_to_measure else before

        began = time.perf_counter()
        return Roster.bandwidth_for(SimpleNamespace(line_speed=line_speed), size_bytes)

    worker = lab.run(ask)
    lab.finish(4)
    assert worker.result == expected
