"""What depends on how long things take: timeouts, slow lines, and warnings that come after a while."""

import itertools
import os

import pytest
import torch

from tests.simulation.climbers import Climber, Slope, together
from tests.simulation.runners import simulate, simulated


@pytest.mark.parametrize("who", [0, 1])
@simulated
def test_a_death_is_noticed_within_a_step_whoever_has_opened_the_connection(lab, who):
    climbers = together(lab, 0.5, 0.5)
    climbers.pop(who).worker.kill()
    lab.wait(0.7)
    assert climbers[0].worker.said("worker_lost")


@simulated
def test_messages_go_round_a_path_that_drops_all_packets(lab):
    climbers = together(lab, 0.5, 0.5, 0.5, steps=30)
    lab.network.cut([climbers[1].machine], 1000, [climbers[2].machine])
    lab.finish(40)
    assert len({climber.height for climber in climbers}) == 1
    assert not any(worker.error or worker.said("worker_lost") for worker in lab.workers)


@simulated
def test_workers_behind_routers_soon_get_their_copies_when_the_hub_is_back(lab):
    hub = Climber(lab, seconds=1.0).start()
    climbers = [hub, *(Climber(lab, seconds=1.0).start(hub, is_behind_router=True) for _ in range(2))]
    lab.wait(10)
    lab.suspend(hub.machine, 20)
    lab.wait(20 + 14)
    assert [climber.batches[-1].workers for climber in climbers] == [3, 3, 3]


@simulated
def test_the_log_names_the_neighbour_that_does_not_answer(lab):
    waiting, pausing = together(lab, 0.5, 2.0)
    pausing.seconds = 60
    lab.wait(40)
    assert waiting.worker.said(
        f"with any other worker: no answer has come from {lab.workers[1].machine.address} (worker 1)"
    )
    assert not pausing.worker.said("no_swaps")


@simulated
def test_four_workers_that_begin_together_on_a_slow_line_all_count_and_swap_every_few_steps(lab):
    climbers = [Climber(lab, 150, 0.1, size=10_000, settings={"min_workers": 4}) for _ in range(4)]
    for climber in climbers:
        climber.start(climbers[0], mbit=0.4, latency_seconds=0.025)
    lab.finish()
    assert not any(batch.is_stale for climber in climbers for batch in climber.batches)
    assert min(climber.node.engine.measurements.totals.swaps for climber in climbers) > 30


@pytest.mark.parametrize("settings", [{}, {"gossip_every": 40}, {"compression": "exact"}, {"data": "own"}], ids=str)
@simulated
def test_a_slow_worker_on_a_slow_line_counts_once_it_has_caught_up(lab, settings):
    climbers = [Climber(lab, 400, seconds, size=20_000, settings=settings) for seconds in (0.1, 1.0)]
    for climber in climbers:
        climber.start(climbers[0], mbit=0.5)
    lab.finish()
    for climber in climbers:
        later = [*itertools.dropwhile(lambda batch: batch.is_stale, climber.batches)]
        assert later
        assert not any(batch.is_stale for batch in later)


def train_in_rounds(lab):
    """Three workers with different gradients, whose speeds and pauses the lab's seed chooses."""
    settings = {"compression": "int8", "pace": "equal"}
    climbers = [Climber(lab, 20, lab.random.uniform(0.1, 0.5), slope=slope, settings=settings) for slope in (1, 2, 6)]
    workers = lab.torchrun(lambda: climbers[int(os.environ["RANK"])].train(), [lab.network.add() for _ in climbers])
    lab.wait(3)
    lab.random.choice(workers).freeze(5)
    lab.finish()
    assert all(worker.has_succeeded for worker in workers)
    return [[batch.height for batch in climber.batches] for climber in climbers], climbers[0].height


def test_a_run_with_rounds_keeps_the_mean_and_is_the_same_bit_for_bit_whatever_the_timing():
    heights, last = simulate(train_in_rounds, seed=1)
    assert simulate(train_in_rounds, seed=2) == (heights, last)
    means = torch.tensor(heights, dtype=torch.float64).mean(0)
    assert [*means.tolist(), last] == pytest.approx([3 * step for step in range(21)], abs=1e-10)


@pytest.mark.parametrize(
    ("mbits", "compression", "shrinks"),
    [((1000, 1000), None, False), ((13, 13), "exact", False), ((13, 13), None, True), ((1000, 13), None, True)],
    ids=["wide", "exact is asked for", "thin", "narrowing"],
)
@simulated
def test_messages_shrink_only_where_they_do_not_fit_and_one_line_says_so(lab, mbits, compression, shrinks):
    settings = {"compression": compression, "pace": "equal"}
    climbers = [Climber(lab, 16, 0.1, 125_000, slope, settings=settings) for slope in (0, 2)]
    machines = [lab.network.add(mbit=mbits[0], latency_seconds=0.001) for _ in climbers]
    workers = lab.torchrun(lambda: climbers[int(os.environ["RANK"])].train(), machines)
    lab.until(lambda: len(climbers[0].batches) > 3)
    assert (climbers[0].node.engine.measurements.totals.bytes_sent < 1_000_000) == (shrinks and mbits[0] == 13)
    machines[0].mbit = machines[1].mbit = mbits[1]
    lab.finish()
    assert [len(worker.said("compressed from now on (compression='auto')")) for worker in workers] == [shrinks, 0]
    for climber in climbers:
        sent_bytes = climber.node.engine.measurements.last_report.bytes_sent
        assert sent_bytes < 300_000 if shrinks else sent_bytes == 1_000_000
        assert climber.height == pytest.approx(16), "the change has left the mean alone"


@simulated
def test_a_slow_worker_does_not_wait_for_answers_that_come_late_anyway(lab):
    climbers = [Climber(lab, 100, seconds) for seconds in (0.25, 1.0)]
    for climber in climbers:
        climber.start(climbers[0], latency_seconds=0.2)
    lab.finish()
    first, *_, last = climbers[1].batches[-11:]
    assert last.time - first.time < 10.5


@simulated
def test_a_slow_worker_that_may_skip_only_a_few_steps_at_a_time_does_not_fall_ever_further_behind(lab):
    def note_phase(module, *_):
        module.phase = module.global_step // 5

    Slope.on_train_batch_end = note_phase
    slow, fast = together(lab, 2.5, 0.25, steps=250, epoch_samples=10_000)
    lab.until(lambda: fast.node.engine.steps > 200)
    assert fast.node.engine.steps - slow.node.engine.steps < 45, (
        "the usual lag of 26 steps, and two steps of the slow worker"
    )
    assert fast.worker.said("they change phase")
