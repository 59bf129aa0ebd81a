"""A script for torchrun has the mean of all workers where it validates or saves, and only there."""

import copy
import os
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn

from lightning_decgan.engine.core import Engine
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.simulation.commands import results_of
from tests.simulation.runners import simulated
from tests.simulation.scripts import launch, start

ONE = torch.ones(1, dtype=torch.float64)


class Climb:
    """A network of one weight, to which each step adds `rank + 1`. Under DDP it would add the mean of those."""

    def __init__(self, rank):
        self.layer = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(self.layer.weight)
        self.network, self.rank = DistributedDataParallel(self.layer), rank
        self.optimizer = torch.optim.SGD(self.network.parameters(), 1.0)

    def train(self, steps, seconds=0.05):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.network(-(self.rank + 1) * ONE).backward()
            time.sleep(seconds)
            self.optimizer.step()

    def score(self):
        with torch.no_grad():
            return self.network(ONE).item()


def in_groups(lab, script):
    options, machines = {"min_workers": 4, "group_devices": True}, [lab.network.add(), lab.network.add()]
    for machine, ranks in zip(machines, ((0, 1), (2, 3)), strict=True):
        lab.run_several([partial(launch, script, rank, 4, options) for rank in ranks], machine, machines[0])
    return lab.workers


def alone(lab, script):
    return start(lab, script, 4)


both_layouts = pytest.mark.parametrize("layout", [alone, in_groups])


@both_layouts
@pytest.mark.parametrize("calls_eval", [True, False])
@simulated
def test_ranks_that_validate_get_the_same_score_and_so_stop_together(lab, layout, calls_eval):
    def script(rank):
        climb, scores = Climb(rank), [0.0]
        while scores[-1] < 37:
            climb.network.train()
            climb.train(5)
            climb.network.train(not calls_eval)
            scores.append(climb.score())
            dist.barrier()
        return scores

    first, *others = results_of(lab, layout(lab, script))
    assert first == pytest.approx([0, 12.5, 25, 37.5], rel=1e-6)
    assert others == [first] * 3


SAVES = {
    "state_dict": lambda climb: climb.layer.state_dict()["weight"],
    "the wrapper's state_dict": lambda climb: climb.network.state_dict()["module.weight"],
    "a copy of named_parameters": lambda climb: dict(climb.layer.named_parameters())["weight"].clone(),
    "an attribute": lambda climb: climb.layer.weight.detach(),
    "a copy": lambda climb: copy.deepcopy(climb.layer).weight,
}


@pytest.mark.parametrize(
    ("layout", "saver", "way"), [*((alone, 0, way) for way in SAVES), *((in_groups, n, "state_dict") for n in (0, 3))]
)
@simulated
def test_a_file_that_one_rank_saves_alone_holds_the_mean(lab, layout, saver, way):
    size = 2 if layout is in_groups else 1

    def script(rank):
        climb = Climb(rank)
        for epoch in range(3):  # the others train on, wait in a barrier, and end
            climb.train(6, 0.05 if rank // size == saver // size else 0.2)  # one that is ahead would add later steps
            if rank == saver:
                torch.save(SAVES[way](climb), f"{epoch}.pt")
            if epoch == 1:
                dist.barrier()

    results_of(lab, layout(lab, script))
    saved = [torch.load(f"{epoch}.pt").item() for epoch in range(3)]
    assert saved == pytest.approx([15, 30, 45], rel=1e-6), saved


@simulated
def test_ranks_with_different_numbers_of_passes_meet_after_the_same_step(lab):
    def script(rank):
        climb, saved = Climb(rank), []
        for _ in range(3):
            with climb.network.no_sync():
                for _ in range(10 * (rank == 0)):
                    climb.network(ONE)
            climb.train(10, 0.2 if rank else 0.05)
            saved += [climb.layer.state_dict()["weight"].item()] if rank == 0 else []
        return saved

    assert results_of(lab, start(lab, script, 2))[0] == pytest.approx([15, 30, 45], rel=1e-6)


@simulated
def test_rank_0_gets_the_mean_while_the_others_wait_for_its_file(lab):
    def script(rank):
        (climb := Climb(rank)).train(6)
        if rank == 0:
            torch.save(climb.layer.state_dict(), "model.pt")
        while not os.path.exists("model.pt"):
            time.sleep(0.1)
        return torch.load("model.pt")["weight"].item()

    assert results_of(lab, start(lab, script, 2)) == pytest.approx([9, 9], rel=1e-6)


@simulated
def test_a_script_can_save_its_own_weights_after_a_worker_is_lost(lab):
    def script(rank):
        climb = Climb(rank)
        try:
            climb.train(1000)
        finally:
            torch.save(climb.layer.state_dict(), f"{rank}.pt")

    first, second = start(lab, script, 2)
    lab.wait(8)
    second.kill()
    lab.finish()
    assert torch.load("0.pt")["weight"].item() > 10
    assert first.said("there is no mean any more")


@both_layouts
@pytest.mark.parametrize("has_validated", [True, False])
@simulated
def test_a_script_that_loads_its_best_weights_keeps_them(lab, layout, has_validated):
    def script(rank):
        climb = Climb(rank)
        climb.train(4)
        best = copy.deepcopy(climb.layer.state_dict())
        climb.train(8)
        if has_validated:
            climb.score()
        climb.layer.load_state_dict(best)
        climb.network.eval()
        return climb.score(), climb.layer.state_dict()["weight"].item()

    assert results_of(lab, layout(lab, script)) == [pytest.approx((10, 10), rel=1e-6)] * 4


@simulated
def test_a_moving_average_that_reads_the_state_dict_in_every_step_takes_no_mean(lab):
    means, take_average = [], Engine.take_average
    Engine.take_average = lambda engine, **options: (means.append(engine.steps), take_average(engine, **options))

    def script(rank):
        climb, average = Climb(rank), 0.0
        for _ in range(20):
            climb.train(1)
            average += 0.1 * (climb.layer.state_dict()["weight"].item() - average)
        return climb.layer.state_dict()["weight"].item()  # this second call in a step is a save

    assert results_of(lab, start(lab, script)) == pytest.approx([30, 30], rel=1e-6)
    assert [step for step in means if step > 1] == [20, 20]  # in the first step nobody can tell the two apart


@simulated
def test_with_evaluate_local_each_rank_scores_its_own_weights(lab):
    def script(rank):
        (climb := Climb(rank)).train(5)
        return climb.score()

    first, second = results_of(lab, start(lab, script, evaluate="local"))
    assert first < 7.5 < second
