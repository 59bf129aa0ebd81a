"""A run that other workers resume follows the learning rates of the run that was never stopped."""

import math
import os

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.strategy.startup import start
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

SAMPLES, EPOCHS = 12, 4


def cosine(step, steps):
    return (1 + math.cos(math.pi * step / steps)) / 2


class Planned(LightningModule):
    """Lowers its rate along a cosine, whose length it finds in one of several ways."""

    def __init__(self, way, note, last_epoch):
        super().__init__()
        self.weight, self.way, self.note, self.last_epoch = torch.nn.Parameter(torch.zeros(1)), way, note, last_epoch

    def setup(self, stage):
        self.steps = self.trainer.estimated_stepping_batches if self.way == "in setup" else 0

    def training_step(self, batch):
        (group,) = self.trainer.optimizers[0].param_groups
        if self.way == "by hand":
            group["lr"] = cosine(self.global_step, self.trainer.estimated_stepping_batches)
        self.note(self.global_step, group["lr"], batch.item())
        return self.weight.sum()

    def on_train_epoch_end(self):
        self.trainer.should_stop = self.current_epoch == self.last_epoch

    def configure_optimizers(self):
        optimizer, trainer = torch.optim.SGD(self.parameters(), 1.0), self.trainer
        if self.way in ("by hand", "none"):
            return optimizer
        if self.way == "from the world size":
            steps = EPOCHS * SAMPLES // trainer.world_size
        else:
            steps = self.steps or trainer.estimated_stepping_batches
        scheduler = LambdaLR(optimizer, lambda step: cosine(step, steps))
        if self.way == "in its state":
            scheduler = CosineAnnealingLR(optimizer, steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def fit(lab, way, count, last_epoch=None, is_open=False):
    """Start or resume a run, and return the step, the rate and the sample of each batch of each worker."""
    batches, path = [], lab.folder / "last.ckpt"
    resumed = path if path.exists() else None

    def script():
        saver = ModelCheckpoint(lab.folder, "last", enable_version_counter=False)
        strategy = DecentralizedGossipStrategy(min_workers=count, data="shared")
        options = {"callbacks": [saver], "enable_checkpointing": True, "num_nodes": 1 if is_open else count}
        trainer = make_trainer(strategy, 1, max_epochs=EPOCHS, **options)
        sampler = torch.utils.data.DistributedSampler(range(SAMPLES), count, int(os.environ["RANK"]), shuffle=False)
        loader = DataLoader(range(SAMPLES), sampler=None if is_open else sampler)
        trainer.fit(Planned(way, lambda *batch: batches.append(batch), last_epoch), loader, ckpt_path=resumed)

    start._workers = 0  # simulated processes share this
    machines = [lab.network.add() for _ in range(count)]
    workers = lab.run_several([script] * count) if is_open else lab.torchrun(script, machines)
    lab.finish()
    assert all(worker.has_succeeded for worker in workers)
    return batches


@pytest.mark.parametrize(
    ("way", "counts", "is_open"),
    [
        ("in a function", (1, 2, 2), False),
        ("in a function", (2, 1, 3), True),
        ("in its state", (2, 1, 3), False),
        ("in setup", (2, 1, 2), False),
        ("from the world size", (2, 1, 1), False),
        ("by hand", (1, 2, 1), False),
        ("by hand", (2, 1, 1), True),
    ],
)
@simulated
def test_the_schedule_keeps_its_shape_over_two_resumes(lab, way, counts, is_open):
    stages = zip(counts, (1, 2, None), strict=True)
    batches = [batch for count, last_epoch in stages for batch in fit(lab, way, count, last_epoch, is_open)]
    steps = EPOCHS * SAMPLES // counts[0]
    rates = {step: rate for step, rate, _ in batches}
    assert rates == pytest.approx({step: cosine(step, steps) for step in range(steps)})


@simulated
def test_fewer_workers_take_turns_with_data_that_is_not_shuffled(lab):
    fit(lab, "in a function", 2, last_epoch=1)
    assert sorted(sample for *_, sample in fit(lab, "in a function", 1)) == [*range(SAMPLES)]


@simulated
def test_without_a_schedule_an_epoch_stays_one_pass(lab):
    fit(lab, "none", 1, last_epoch=2)
    assert sorted(sample for *_, sample in fit(lab, "none", 2)) == [*range(SAMPLES)]


@pytest.mark.parametrize(("count", "max_steps", "code"), [(1, -1, 2), (1, 20, None), (2, -1, None)])
@simulated
def test_a_loader_that_the_script_splits_is_refused_if_a_schedule_would_change(lab, count, max_steps, code):
    def run(count, last_epoch, resumed, max_steps=-1):
        def script():
            saver = ModelCheckpoint(lab.folder, "last", enable_version_counter=False)
            options = {"callbacks": [saver], "enable_checkpointing": True, "use_distributed_sampler": False}
            strategy = DecentralizedGossipStrategy(data="shared")
            trainer = make_trainer(strategy, 1, num_nodes=count, max_epochs=EPOCHS, max_steps=max_steps, **options)
            loader = DataLoader(range(int(os.environ["RANK"]), SAMPLES, count))
            trainer.fit(Planned("in a function", lambda *_: None, last_epoch), loader, ckpt_path=resumed)

        start._workers = 0
        workers = lab.torchrun(script, [lab.network.add() for _ in range(count)])
        lab.finish()
        return workers[0]

    assert run(2, 1, None).has_succeeded
    resumed = run(count, None, lab.folder / "last.ckpt", max_steps)
    assert (resumed.error and resumed.error.code) == code
    assert bool(resumed.said("an epoch had 6 batches with 2 workers and now has 12")) == bool(code)
