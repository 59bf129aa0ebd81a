"""No sleep, split or newcomer sets a run back in silence."""

import re
import time
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import TorchCheckpointIO
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.gossip.progress.freshness import Freshness, FreshnessWatch
from lightning_decgan.peers import GivenUp, RunEnded
from lightning_decgan.peers.membership.members import State, Trained
from lightning_decgan.strategy.checkpoints.each_machine import save_on_each_machine
from tests.distributed.models import make_trainer
from tests.simulation.climbers import Climber, together
from tests.simulation.runners import simulated

WITH_A_TRAINER = 50


@pytest.mark.parametrize("epoch_samples", [0, WITH_A_TRAINER])
@pytest.mark.parametrize(("asleep_seconds", "offline_seconds"), [(25, 0), (25, 12), (7, 1)])
@simulated
def test_a_friends_training_outlives_the_sleep_of_the_first_machine(
    lab, asleep_seconds, offline_seconds, epoch_samples
):
    first, friend = together(lab, 0.5, 0.5, steps=100, epoch_samples=epoch_samples)
    lab.suspend(first.machine, asleep_seconds, offline_seconds)
    lab.finish()
    assert first.height == friend.height > 96
    assert not friend.worker.said("dropped")
    if epoch_samples:
        assert first.module.trainer.strategy.files.place("last.ckpt") == "last.ckpt"


@pytest.mark.parametrize(
    ("seconds", "winners"),
    [((2.0, 0.5), [1]), ((2.0, 2.0, 0.5), [2]), ((0.5, 0.5, 0.5), [1, 2])],
    ids=["a faster one", "a faster one against two", "two against an equal one"],
)
@simulated
def test_the_part_that_has_trained_more_goes_on_and_the_other_says_what_it_drops(lab, seconds, winners):
    climbers = together(lab, *seconds, steps=110)
    began = lab.kernel.now
    lab.network.cut([climbers[number].machine for number in winners], 30)
    lab.finish()
    for number, climber in enumerate(climbers):
        dropped = [int(re.search(r"steps: (\d+)", line)[1]) for line in climber.worker.said("dropped")]
        apart = sum(began < batch.time < began + 31 for batch in climber.batches)
        assert dropped == ([] if number in winners else [pytest.approx(apart, abs=4)])
        assert climber.height == climbers[0].height > 100


@simulated
def test_two_sleepers_do_not_outvote_one_worker_that_has_trained(lab):
    *sleepers, awake = together(lab, 0.5, 0.5, 0.5, steps=80)
    for sleeper in sleepers:
        sleeper.worker.freeze(25)
    lab.finish()
    assert sleepers[0].height == sleepers[1].height == awake.height > 76


@pytest.mark.parametrize("line", ["thin", "widens", "the run ends"])
@simulated
def test_a_newcomers_old_copy_counts_neither_in_gossip_nor_in_the_last_mean(lab, line):
    first = Climber(lab, 100, 0.5, size=50_000).start(mbit=0.4)
    lab.wait(3)
    friend = Climber(lab, 100, 0.5, size=50_000).start(first, mbit=0.4)
    lab.until(lambda: friend.batches)
    assert friend.batches[0].step - friend.batches[0].height > 15
    if line == "the run ends":
        first.steps = friend.steps = first.node.engine.steps + 2
    if line == "widens":
        first.machine.mbit = friend.machine.mbit = 1000
    lab.finish()
    assert first.height == friend.height == pytest.approx(first.steps, abs=1.5)
    assert friend.batches[-1].is_stale == (line == "the run ends")


@pytest.mark.parametrize(
    ("epoch_samples", "devices", "is_group"), [(0, 1, False), (0, 2, False), (1000, 2, False), (12, 2, True)]
)
@simulated
def test_newcomers_that_are_left_with_an_old_copy_go_back_to_its_step(lab, epoch_samples, devices, is_group):
    settings = {"group_devices": is_group, "pace": "equal" if epoch_samples else "own"}
    program = {"size": 50_000, "epoch_samples": epoch_samples, "settings": settings}
    first = Climber(lab, 60, 0.5, **program).start(mbit=0.4)
    lab.wait(3)
    friends = [Climber(lab, 60, 0.5, **program) for _ in range(devices)]
    workers = lab.run_several([friend.train for friend in friends], lab.network.add(mbit=0.4), first.machine)
    lab.until(lambda: all(friend.batches for friend in friends))
    for friend in friends:
        friend.module.weight.data -= 20  # as the first, coarse message of gossip may do
    first.worker.kill()
    lab.finish()
    assert all(worker.has_succeeded for worker in workers)
    assert sum(len(worker.said("goes back from step")) for worker in workers) == 1
    missing = friends[0].batches[0].step - friends[0].batches[0].height
    assert missing > 15
    (line,) = workers[0].said("set_back")
    assert int(re.search(r"about (\d+) steps", line)[1]) == pytest.approx(missing, abs=4 * devices)
    for friend in friends:
        assert all(batch.is_stale or batch.height > batch.step - 3 for batch in friend.batches)
        assert friend.height == pytest.approx(60, abs=1.5)


@pytest.mark.parametrize("epoch_samples", [0, 1000], ids=["plain loop", "Trainer"])
@simulated
def test_a_newcomer_that_has_gone_back_joins_again_if_it_was_only_cut_off(lab, epoch_samples):
    program = {"size": 50_000, "epoch_samples": epoch_samples, "settings": {"pace": "equal"}}
    first = Climber(lab, 130, 0.5, **program).start(mbit=0.4)
    lab.wait(3)
    friend = Climber(lab, 130, 0.5, **program).start(first, mbit=0.4)
    lab.until(lambda: friend.batches)
    lab.network.cut([friend.machine], 14)
    lab.finish()
    assert friend.worker.said("goes back from step")
    assert friend.worker.said("was evicted")
    assert friend.height == first.height == pytest.approx(130, abs=8)


class Counting(LightningModule):
    """Counts its steps in an attribute, and in a schedule."""

    def __init__(self, has_trained):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(50_000, dtype=torch.float64))
        self.count, self.has_trained = 0, has_trained

    def training_step(self, batch=None, number=None):
        self.has_trained()
        self.count += 1
        time.sleep(0.5)
        return self.weight.sum()

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=1.0)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}]


def count_with_trainer(module):
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=40)
    trainer.fit(module, DataLoader(torch.zeros(12)))
    assert module.count == 40
    return trainer.lr_scheduler_configs[0].scheduler


def count_with_node(module):
    (optimizer,), (config,) = module.configure_optimizers()
    with Node(module, [optimizer], schedulers=[config["scheduler"]]) as node:
        while node.progress < 40:
            module.training_step().backward()
            optimizer.step()
            config["scheduler"].step()
            node.step()
    return config["scheduler"]


@pytest.mark.parametrize("count", [count_with_trainer, count_with_node])
@simulated
def test_the_schedule_and_the_attributes_go_back_with_the_step(lab, count):
    steps = []
    first = lab.run(lambda: count(Counting(bool)), lab.network.add(mbit=0.4))
    lab.wait(3)
    friend = lab.run(lambda: count(Counting(lambda: steps.append(1))), lab.network.add(mbit=0.4), first.machine)
    lab.until(lambda: steps)
    first.kill()
    lab.finish()
    assert friend.said("goes back from step")
    assert friend.result.last_epoch == 40
    assert friend.result.get_last_lr() == [pytest.approx(0.9**40)]


@pytest.mark.parametrize("who", [0, 1])
@pytest.mark.parametrize("is_offline", [True, False])
@simulated
def test_a_worker_that_wakes_after_the_end_is_told(lab, who, is_offline):
    sleeper = together(lab, 0.5, 0.5, steps=45)[who]
    lab.network.cut([sleeper.machine], 60 * is_offline)
    sleeper.worker.freeze(60)
    lab.finish()
    assert isinstance(sleeper.worker.error, RunEnded) or sleeper.worker.said("may have finished the training")


@pytest.mark.parametrize("is_offline", [True, False])
@simulated
def test_a_worker_of_torchrun_that_wakes_after_the_end_is_told(lab, is_offline):
    sleeper, _ = lab.torchrun(lambda: Climber(lab, 20).train(), [lab.network.add(), lab.network.add()])
    lab.wait(2)
    lab.network.cut([sleeper.machine], 100 * is_offline)
    sleeper.freeze(100)
    lab.finish()
    assert isinstance(sleeper.error, GivenUp) or sleeper.said("may have finished the training")


@pytest.mark.parametrize("epoch_samples", [0, 50])
@simulated
def test_an_error_is_not_reported_as_a_good_end(lab, epoch_samples):
    first, friend = together(lab, 0.5, 0.5, steps=20, epoch_samples=epoch_samples)
    friend.error = MemoryError("while reading a private file")
    lab.finish()
    assert first.worker.said("is lost: its script has failed with MemoryError")
    assert not first.worker.said("has ended its run") + first.worker.said("private file")


@simulated
def test_a_machine_with_a_thin_uplink_stays_until_all_have_the_last_mean(lab):
    first, friend = together(lab, 0.5, 0.5, steps=15, size=100_000)
    lab.until(lambda: first.node.engine.steps == 15)
    first.machine.mbit = 0.1
    lab.finish()
    assert first.module.weight.equal(friend.module.weight)


@simulated
def test_two_workers_that_have_napped_together_do_not_take_each_others_weights_for_fresh(lab):
    *sleepers, awake = together(lab, 0.5, 0.5, 0.5, steps=50)
    lab.network.cut([awake.machine], 8.5)
    for sleeper in sleepers:
        sleeper.worker.freeze(8)
    lab.finish()
    assert awake.height > 47
    assert all(sleeper.worker.said("Their weights replace its own") for sleeper in sleepers)


@simulated
def test_an_interrupt_in_the_last_mean_leaves_a_model_though_the_script_has_saved_none_yet(lab):
    def interrupt(is_for_good):
        raise KeyboardInterrupt

    first, _ = together(lab, 0.5, 0.5, steps=15, epoch_samples=50)
    first.node.engine.take_average = interrupt
    lab.finish()
    (file,) = lab.folder.glob("last-*.ckpt")
    assert torch.load(file)["global_step"] == 15


@simulated
def test_a_machine_removes_its_copies_of_the_files_that_the_script_has_removed(lab):
    def train_and_save(climber):
        climber.train()
        connection = climber.node.engine.connection
        (folder := lab.folder / f"disk {connection.worker}").mkdir()
        for name in ("best", "old", "new"):
            write = partial((folder / name).write_text, str(folder) * (1 + connection.worker))
            if connection.world.is_first:
                (folder / "old").unlink(missing_ok=True)
                write()
            save_on_each_machine(connection, str(folder / name), 10, write, TorchCheckpointIO())

    first = lab.run(partial(train_and_save, Climber(lab, 10)))
    lab.run(partial(train_and_save, Climber(lab, 10)), join=first.machine)
    lab.finish()
    assert sorted(file.name for file in (lab.folder / "disk 1").iterdir()) == ["best", "new"]


@pytest.mark.parametrize(("session", "is_stranded"), [(0, False), (1, True)], ids=["before its first batch", "stale"])
def test_a_newcomer_is_not_stranded_beside_a_worker_that_has_yet_to_begin(session, is_stranded):
    other = SimpleNamespace(name=0, run="a", state=State.ACTIVE, trained=Trained(session, is_stale=bool(session)))
    members = SimpleNamespace(own=SimpleNamespace(run="a", status={}), living=[other])
    own = Freshness()
    own.is_stale = own.is_catching_up = True
    watch = FreshnessWatch(own, SimpleNamespace(members=members, session=1, changed=nullcontext()), None, None, 1)
    assert watch.is_stranded() == is_stranded
