"""A model that a program keeps is the one that was scored, and a mean is taken for no other reason."""

import copy
import os
import time

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import LambdaCallback, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.loggers import Logger
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.workers.roster import Roster
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

both_paces = pytest.mark.parametrize("pace", ["equal", "own"])


class Apart(LightningModule):
    """Each worker pulls its weight elsewhere, so no two models are alike. The score is the square of the weight."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros((), dtype=torch.float64))

    def training_step(self, batch):
        time.sleep(0.1)
        self.log("loss", loss := (self.weight - 10 * int(os.environ["RANK"])).square(), sync_dist=True)
        return loss

    def validation_step(self, batch):
        self.log("score", self.weight.square(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(lab, pace, callbacks_of, evaluate="consensus", path=None, model=Apart, **settings):
    """Fit on two machines, for which a mean seems to take a minute. Return the epochs in which they took one."""
    means, take_average = [], Engine.take_average

    def script():
        strategy = DecentralizedGossipStrategy(pace=pace, evaluate=evaluate)
        callbacks = callbacks_of(int(os.environ["RANK"]))
        trainer = make_trainer(strategy, 1, num_nodes=2, callbacks=callbacks, **{"max_epochs": 4} | settings)
        trainer.fit(model(), DataLoader(range(8)), DataLoader(range(2)), ckpt_path=path)

    def counted(engine, **options):
        means.append(engine._parts.training._trainer.current_epoch)
        take_average(engine, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Roster, "average_seconds", lambda *_: 60.0)
        patch.setattr(Engine, "take_average", counted)
        workers = lab.torchrun(script, [lab.network.add() for _ in range(2)])
        lab.finish(120)
    assert [worker.error for worker in workers] == [None, None]
    return sorted({*means})


@both_paces
@pytest.mark.parametrize("hook", ["on_validation_end", "on_train_epoch_end"])
@simulated
def test_a_copy_that_rank_0_alone_keeps_has_the_score_of_the_validation(lab, pace, hook):
    kept = []

    def keep(trainer, module):
        kept.append((trainer.callback_metrics["score"].item(), copy.deepcopy(module.weight).item()))

    fit(lab, pace, lambda rank: [] if rank else [LambdaCallback(**{hook: keep})])
    assert len(kept) == 4
    assert [score for score, _ in kept] == pytest.approx([weight**2 for _, weight in kept], rel=1e-6)


@both_paces
@simulated
def test_a_monitor_on_rank_0_alone_leaves_nobody_waiting(lab, pace):
    class Watches(Callback):
        monitor = "loss"

    assert fit(lab, pace, lambda rank: [] if rank else [Watches()], limit_val_batches=0) == [4]


class Saves(Callback):
    own_attributes = ("seen",)

    def __init__(self, folder, epochs, seen):
        self.folder, self.epochs, self.seen = folder, epochs, seen

    def on_train_epoch_end(self, trainer, module):
        if trainer.current_epoch in self.epochs:
            file = self.folder / f"{trainer.current_epoch}.ckpt"
            if trainer.is_global_zero:
                self.seen[file] = module.weight.item()
            trainer.save_checkpoint(file)


@both_paces
@pytest.mark.parametrize("saved", [(), (0, 1), (3, 4)], ids=str)
@simulated
def test_the_hook_at_each_epochs_end_sees_the_mean_which_its_checkpoint_holds(lab, pace, saved):
    seen = {}
    means = fit(lab, pace, lambda _: [Saves(lab.folder, saved, seen)], max_epochs=6, limit_val_batches=0)
    assert [epoch for epoch in means if epoch < 6] == [*range(6)]
    assert len(seen) == len(saved)
    assert {file: torch.load(file)["state_dict"]["weight"].item() for file in seen} == seen


@simulated
def test_that_holds_also_if_a_callback_has_just_saved_the_mean(lab):
    def callbacks(_):
        return [Saves(lab.folder, [1], seen), ModelCheckpoint(lab.folder, every_n_train_steps=4)]

    seen = {}
    fit(lab, "equal", callbacks, limit_val_batches=0, enable_checkpointing=True)
    assert [torch.load(file)["state_dict"]["weight"].item() for file in seen] == [seen[lab.folder / "1.ckpt"]]


@simulated
def test_a_subclass_of_model_checkpoint_saves_the_mean(lab):
    class Uploads(ModelCheckpoint):
        def _save_checkpoint(self, trainer, filepath):
            super()._save_checkpoint(trainer, filepath)

    means = fit(lab, "equal", lambda _: [Uploads(lab.folder)], limit_val_batches=0, enable_checkpointing=True)
    assert {0, 1, 2, 3} <= {*means}


@simulated
def test_a_resumed_run_remembers_that_its_hook_saves(lab):
    def callbacks(_):
        return [Saves(lab.folder, [1], {})]

    fit(lab, "equal", callbacks, max_epochs=3, limit_val_batches=0)
    assert {2, 3, 4} <= {*fit(lab, "equal", callbacks, path=lab.folder / "1.ckpt", max_epochs=6, limit_val_batches=0)}


@simulated
def test_a_program_that_declares_that_it_chooses_nothing_takes_a_mean_only_at_its_end(lab):
    assert min(fit(lab, "own", lambda _: [Saves(lab.folder, [1], {})], evaluate="fast")) == 3


class Remembers(Logger):
    name = version = ""

    def __init__(self):
        self.values = {}

    def log_metrics(self, metrics, step=None):
        if os.environ["RANK"] == "0":
            self.values |= metrics

    def log_hyperparams(self, params):
        pass


@simulated
def test_a_learning_rate_monitor_is_joined_by_the_rate_that_the_steps_use(lab):
    class WithAdam(Apart):
        def training_step(self, batch, batch_idx):
            time.sleep(0.1)
            return self.weight * (-1) ** batch_idx  # gradients that agree would get no factor

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    logger, settings = Remembers(), {"max_epochs": 30, "limit_val_batches": 0, "log_every_n_steps": 10}
    fit(lab, "equal", lambda _: [LearningRateMonitor()], model=WithAdam, logger=logger, **settings)
    assert (logger.values["lr-Adam"], logger.values["gossip/lr-Adam"]) == (0.01, pytest.approx(0.01 * 2**0.25))
