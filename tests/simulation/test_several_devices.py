"""Machines with several workers each, which share one uplink and one disk."""

import os
import time
from functools import partial
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.climbers import Climber, Slope
from tests.simulation.runners import simulated

STEP_SECONDS = 0.4


def start_trainers(lab, machines, devices, steps, size=8, mbit=20.0, is_grouped=False):
    climbers = [Climber(lab, seconds=STEP_SECONDS, size=size) for _ in range(machines * devices)]

    def script():
        trainer = make_trainer(
            DecentralizedGossipStrategy(group_devices=is_grouped), devices, num_nodes=machines, max_steps=steps
        )
        trainer.fit(Slope(climbers[int(os.environ["RANK"])]), DataLoader(range(1000)))

    homes = [lab.network.add(mbit=mbit) for _ in range(machines)]
    lab.torchrun(script, [home for home in homes for _ in range(devices)])
    return climbers


@pytest.mark.parametrize(
    ("machines", "devices", "is_grouped"), [(2, 1, None), (2, 2, None), (2, 4, False), (3, 2, False)]
)
@simulated
def test_a_slow_uplink_does_not_hold_up_the_steps(lab, machines, devices, is_grouped):
    climbers = start_trainers(lab, machines, devices, steps=100, size=400_000, mbit=2.0, is_grouped=is_grouped)
    lab.until(lambda: all(len(climber.batches) > 25 for climber in climbers))
    for climber in climbers:
        assert climber.batches[25].time - climber.batches[0].time < 1.2 * 25 * STEP_SECONDS
        assert climber.node.engine.measurements.totals.swaps > 12 or not climber.node.engine.group.is_leader
    assert lab.workers[0].said("compressed from now on")


@simulated
def test_workers_whose_connections_break_on_a_clogged_uplink_stay_in_the_run(lab):
    climbers = start_trainers(lab, 2, 2, steps=12)
    lab.until(lambda: len(climbers[0].batches) > 3)
    home = lab.workers[-1].machine
    home.busy_until = lab.kernel.now + 8
    lab.network.reset(home)
    lab.finish()
    assert all(worker.has_succeeded and not worker.said("worker_lost") for worker in lab.workers)


@simulated
def test_the_other_machine_of_a_fixed_run_goes_on_without_a_group_that_has_lost_a_member(lab):
    climbers = start_trainers(lab, 2, 2, steps=20, is_grouped=None)
    lab.until(lambda: len(climbers[0].batches) > 3)
    lab.workers[1].kill()
    lab.finish(20 * STEP_SECONDS + 5)
    assert [worker.has_succeeded for worker in lab.workers] == [False, False, True, True]
    assert climbers[2].height == climbers[3].height == pytest.approx(20, abs=1)


@pytest.mark.parametrize("rank", [0, 3])
@simulated
def test_a_process_that_has_ended_is_missed_on_all_machines_within_seconds(lab, rank):
    climbers = start_trainers(lab, 2, 2, steps=100)
    lab.until(lambda: len(climbers[0].batches) > 3)
    lab.workers[rank].kill()
    lab.wait(5)
    del climbers[rank]
    assert [climber.node.engine._parts.peers.mesh.members.view.gone for climber in climbers] == [
        {rank: "its process has ended"}
    ] * 3


class Downloader(Slope):
    """Writes a file slowly, and reads it later. `fails` makes its machine's first attempt end halfway."""

    def __init__(self, climber, folder, fails):
        super().__init__(climber)
        self.folder, self.fails = lambda: folder, lambda: fails

    def prepare_data(self):
        (self.folder() / f"attempt of {os.environ['LOCAL_RANK']}").touch()
        (self.folder() / "data").write_text("half")
        time.sleep(2)
        if self.fails() and len([*self.folder().glob("attempt*")]) == 1:
            raise ConnectionError("the download broke off")
        (self.folder() / "data").write_text("whole")

    def setup(self, stage):
        time.sleep(1)
        assert (self.folder() / "data").read_text() == "whole"


@pytest.mark.parametrize("fails", [False, True])
@simulated
def test_one_worker_of_each_machine_prepares_the_data_and_the_others_wait_for_it(lab, fails):
    def script(folder, fails):
        folder.mkdir(exist_ok=True)
        module = Downloader(Climber(lab, seconds=1.0), folder, fails)
        make_trainer("decentralized_gossip", 1, max_steps=20).fit(module, DataLoader(range(1000)))

    first, _ = lab.run_several([partial(script, Path("first"), False)] * 2)
    lab.wait(5)
    lab.run_several([partial(script, Path("second"), fails)] * 3, join=first.machine)
    lab.finish()
    assert [type(worker.error) for worker in lab.workers if worker.error] == [ConnectionError] * fails
    assert [len([*Path(name).glob("attempt*")]) for name in ("first", "second")] == [1, 1 + fails]
