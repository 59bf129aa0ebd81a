"""A good checkpoint is never given up for a worse or a missing one, and it travels without what its receiver has."""

import os
import sys
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation import climbers
from tests.simulation.runners import freeze, simulated

BASE_BYTES = 2_000_000


class Scored(LightningModule):
    """Its score is the mean of the validation samples, plus the distance from step 8. `at` is told of every batch."""

    def __init__(self, at, base_bytes):
        super().__init__()
        self.weight, self.at = torch.nn.Parameter(torch.zeros(1)), at
        base = torch.randn(base_bytes // 4, generator=torch.Generator().manual_seed(0))
        self.base = torch.nn.Parameter(base, requires_grad=False)

    def training_step(self, batch):
        self.trainer.strategy.min_workers = 1
        self.at("training", self.global_step)
        time.sleep(0.5)
        return (self.weight - batch).square().sum()

    def validation_step(self, batch):
        self.at("validation", self.global_step)
        self.log("loss", batch.mean() + abs(self.global_step - 8), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD([self.weight], 0.1)


def fit(
    lab, faults, scored=((0.0, 10.0),) * 2, saving=(), data="shared", is_open=True, base_bytes=4, resumes=None, stops=0
):
    """Fit 20 steps on two machines with a disk each. `faults` says what a machine does at a place and a step."""

    def script():
        number = machines.index(lab.kernel.process.machine)
        disk = lab.folder / str(number)
        saver = ModelCheckpoint(disk, **{"filename": "{step}", "monitor": "loss"} | dict(saving))
        trainer = make_trainer(
            DecentralizedGossipStrategy(min_workers=2 if is_open else 1, data=data), 1, max_steps=20,
            callbacks=[saver, *[EarlyStopping("loss", patience=stops)] * bool(stops)], enable_checkpointing=True,
            val_check_interval=4, check_val_every_n_epoch=None, num_sanity_val_steps=0, default_root_dir=disk,
            num_nodes=1 if is_open else 2,
        )  # fmt: skip
        model = Scored(lambda *place: faults.pop((number, *place), bool)(), base_bytes)
        try:
            loaders = DataLoader(torch.ones(200)), DataLoader(torch.tensor(scored[number]))
            trainer.fit(model, *loaders, ckpt_path=resumes and disk / resumes)
        except SystemExit:
            time.sleep(30)  # it uploads its logs
            raise
        return Path(saver.best_model_path)

    machines = [lab.network.add(), lab.network.add()]
    workers = [lab.run(script, each, machines[0]) for each in machines] if is_open else lab.torchrun(script, machines)
    lab.finish()
    return workers


def files(lab, number):
    return {file.name: torch.load(file)["global_step"] for file in (lab.folder / str(number)).glob("*.ckpt")}


def die():
    os.kill(os.getpid(), 9)


@pytest.mark.parametrize("is_open", [True, False], ids=["decgan run", "torchrun"])
@simulated
def test_a_score_that_lacks_a_share_is_filed_as_partial_and_beats_nothing(lab, is_open):
    first, _ = fit(lab, {(1, "validation", 12): die}, is_open=is_open, saving={"save_last": True})
    assert files(lab, 0) == {"step=8.ckpt": 8, "step=12-partial.ckpt": 12, "last.ckpt": files(lab, 0)["last.ckpt"]}
    assert files(lab, 0)["last.ckpt"] >= 12
    assert first.result.name == "step=8.ckpt"
    assert first.said("the scores of step 12 lack its share")


@pytest.mark.parametrize("lost_at", [4, 12])
@simulated
def test_a_saver_by_steps_never_ranks_a_partial_score(lab, lost_at):
    # Without the second worker's share a score is 5 lower, and would beat the best whole one.
    first, _ = fit(lab, {(1, "validation", lost_at): die}, saving={"every_n_train_steps": 5})
    assert first.result.name == "step=10.ckpt"
    (state,) = torch.load(first.result)["callbacks"].values()
    assert state["best_model_score"] == 5.0


@simulated
def test_a_partial_score_does_not_stop_the_training_before_its_best_step(lab):
    first, _ = fit(lab, {(1, "validation", 4): die}, stops=1)
    assert files(lab, 0) == {"step=4-partial.ckpt": 4, "step=8.ckpt": 8}
    assert first.result.name == "step=8.ckpt"


@pytest.mark.parametrize("leaver", [0, 1])
@simulated
def test_the_share_of_a_worker_that_has_left_fit_goes_to_those_that_answer(lab, leaver):
    workers = fit(lab, {(leaver, "training", 6): sys.exit})
    stayer = 1 - leaver
    assert files(lab, stayer) == {"step=8.ckpt": 8}
    (state,) = torch.load(workers[stayer].result)["callbacks"].values()
    assert state["best_model_score"] == 5.0


@simulated
def test_a_score_without_a_site_that_has_left_fit_does_not_overwrite_the_best_of_both(lab):
    saving = {"filename": "best", "enable_version_counter": False}
    first, _ = fit(lab, {(1, "training", 10): sys.exit}, [(0.0,), (20.0,)], saving, data="own")
    assert files(lab, 0) == {"best-earlier.ckpt": 8, "best.ckpt": 12}
    assert first.said("a site is absent, so the scores from step 12 on")


@simulated
def test_best_model_path_opens_on_both_sides_of_a_sleep_that_outlasts_the_run(lab):
    first, second = fit(lab, {(0, "validation", 8): lambda: freeze(60)})
    assert "step=4.ckpt" in files(lab, 0) or "step=8.ckpt" in files(lab, 0)
    assert first.result.is_file()
    assert second.result.is_file()


@simulated
def test_the_best_checkpoint_is_replaced_and_named_if_its_machine_is_gone(lab):
    _, second = fit(lab, {(0, "training", 10): die})
    assert second.result.is_file()
    assert second.said("step=8.ckpt is on no machine that is left")


def fail():
    raise LookupError("the script's own error")


@simulated
def test_after_errors_each_machine_has_its_model_and_the_last_mean_stays(lab):
    faults = {(number, "training", 10): fail for number in (0, 1)}
    fit(lab, faults, saving={"save_on_exception": True, "save_last": True})
    assert files(lab, 0) == {"step=8.ckpt": 8, "last-earlier.ckpt": 8, "step=10.ckpt": 10, "last.ckpt": 10}
    assert [*files(lab, 1).values()] == [10]


@simulated
def test_a_newcomer_that_is_left_with_stale_weights_saves_none_under_the_runs_step(lab):
    program = {"size": 50_000, "epoch_samples": 1000, "save_every": 5, "settings": {"pace": "equal"}}
    first, second = (climbers.Climber(lab, 30, 0.5, **program) for _ in range(2))
    lacks, save = [], climbers.NotingIO.save_checkpoint

    def note(plugin, checkpoint, *arguments, **options):
        lacks.append(checkpoint["global_step"] - float(checkpoint["state_dict"]["weight"].mean() - climbers.START))
        save(plugin, checkpoint, *arguments, **options)

    climbers.NotingIO.save_checkpoint = note
    first.start(mbit=0.7)
    lab.until(lambda: len(first.batches) > 3)
    second.start(first, mbit=0.7)
    lab.until(lambda: second.batches)
    second.node.trainer.checkpoint_callback._every_n_train_steps = 1  # so one is due after this very batch
    first.worker.kill()
    lab.finish()
    assert second.worker.said("is not saved, as the weights here lack training")
    assert max(lacks) < 1
    assert second.saves[-1][1] == 30


@pytest.mark.parametrize("data", ["shared", None, "own"])
@simulated
def test_a_frozen_network_travels_neither_with_the_best_checkpoint_nor_in_a_resume(lab, data):
    first, second = fit(lab, {}, data=data, base_bytes=BASE_BYTES)
    sent, arrived = (torch.load(worker.result)["state_dict"] for worker in (first, second))
    torch.testing.assert_close(arrived, sent, rtol=0, atol=0)
    assert first.said("step=8.ckpt (0.0 MB) is sent")
    second.result.unlink()
    first, second = fit(lab, {}, data=data, base_bytes=BASE_BYTES, resumes="step=8.ckpt")
    assert first.said("step=8.ckpt (0.0 MB) is sent")
    assert second.has_succeeded
