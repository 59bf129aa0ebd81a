"""The modules and Trainers from which most programs begin, and ways to compare the two workers."""

import time
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from tests.programs import modules
from tests.programs.catalogue import STRATEGY, expect, pl

SAMPLES = 320
AVERAGE_SECONDS = (
    "lightning_decgan.gossip.workers.roster.Roster.average_seconds"  # a program patches it to get a slow line
)
_QUIET = {
    "accelerator": "cpu", "devices": 2, "logger": False, "enable_checkpointing": False, "enable_progress_bar": False,
    "enable_model_summary": False,
}  # fmt: skip


def trainer(**arguments: Any) -> Any:
    """Return a Trainer with the script's strategy, by default for one epoch."""
    return pl.Trainer(strategy=STRATEGY, **_QUIET | {"max_epochs": 1} | arguments)


def gossip_trainer(settings, **arguments):
    """Return a Trainer whose strategy has these settings."""
    from lightning_decgan import DecentralizedGossipStrategy

    return pl.Trainer(
        strategy=DecentralizedGossipStrategy(**settings), **_QUIET | {"num_sanity_val_steps": 0} | arguments
    )


def gathered(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def joined(values):
    return [value for its in gathered(values) for value in its]


def near(value, by=0.02):
    return pytest.approx(value, abs=by)


# ---- for scripts ----


def images(count: int = 64) -> DataLoader:
    generator = torch.Generator().manual_seed(0)
    pictures = torch.rand(count, 1, 8, 8, generator=generator) * 2 - 1
    return DataLoader(TensorDataset(pictures, -pictures), batch_size=4)


class Classifier(pl.LightningModule):
    """Automatic optimization."""

    def __init__(self, lr: float = 0.01, where: Any = None) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.model, self.seen = nn.Linear(64, 2), []

    def forward(self, pictures: Tensor) -> Tensor:
        return self.model(pictures.flatten(1))

    def _step(self, batch: Any, name: str) -> Tensor:
        loss = functional.cross_entropy(self(batch[0]), (batch[0].mean((1, 2, 3)) > 0).long())
        self.log(name, loss, sync_dist=True)
        return loss

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.seen.append(self.current_epoch)
        return self._step(batch, "train_loss")

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self._step(batch, "val_loss")

    def test_step(self, batch: Any, batch_idx: int) -> None:
        self._step(batch, "test_loss")

    def predict_step(self, batch: Any, batch_idx: int) -> Tensor:
        return self(batch[0]).argmax(1)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=self.hparams["lr"])


# ---- for workers at their own pace ----


class Pull(pl.LightningModule):
    """Its weights go to `target`. The samples are their own numbers."""

    slow, target = -1, 1.0

    def __init__(self):
        super().__init__()
        self.w, self.samples, self.found = nn.Parameter(torch.zeros(4)), [], []

    def training_step(self, batch, batch_idx):
        time.sleep(0.1 if self.trainer.strategy.worker == self.slow else 0.02)
        self.samples += batch.tolist()
        return self.loss()

    def loss(self):
        return (self.w - self.target).square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD([self.w], lr=0.05)

    def train_dataloader(self):
        return DataLoader(range(SAMPLES), 4, shuffle=True)

    def fit(self, pace="own", evaluate="consensus", **settings):
        trainer = gossip_trainer({"pace": pace, "evaluate": evaluate}, **settings)
        trainer.fit(self)
        return self

    @property
    def said(self):
        return " ".join(event["detail"] for event in self.trainer.strategy.gather_events())


class Validates(Pull):
    def validation_step(self, batch, batch_idx):
        self.log("loss", self.loss(), sync_dist=True, batch_size=len(batch))

    def val_dataloader(self):
        return DataLoader(range(60), 4)


class Climbs(Validates):
    """Its weights grow by 0.05 in each step."""

    def loss(self):
        return -self.w.sum()


# ---- for rounds ----


def fit_in_rounds(make, **arguments):
    """Train a module in the exact order and without a last mean, and return what each of the two workers has then."""
    pl.seed_everything(1, verbose=False)
    model, run = make(), gossip_trainer({"overlap": False, "evaluate": "local"}, **{"max_epochs": 1} | arguments)
    start = {
        name.removeprefix("_orig_mod."): p.detach().clone()  # what torch.compile puts round a module
        for name, p in model.named_parameters(remove_duplicate=False)
    }
    run.fit(model)
    module, totals, report = run.lightning_module, run.strategy.totals, run.strategy.last_report
    now = {name: p.detach().clone() for name, p in module.named_parameters(remove_duplicate=False)}
    held = {id(p) for optimizer in run.optimizers for group in optimizer.param_groups for p in group["params"]}
    own = {
        "still": [name for name, value in now.items() if torch.equal(value, start[name])],
        "gossiped": [name for name, p in module.named_parameters(remove_duplicate=False) if id(p) in held],
        "parameters": now,
        "buffers": {name: b.clone() for name, b in module.named_buffers()},
        "steps": totals.steps,
        "swaps": totals.swaps,
        "bytes_sent": totals.bytes_sent,
        "last_step": None if report is None else report.step,
        "learning_rates": [group["lr"] for optimizer in run.optimizers for group in optimizer.param_groups],
        "epochs": run.current_epoch,
        "closures": getattr(module, "closures", 0),
    }
    return gathered(own)


def gossips_once_a_batch(make, message_bytes=modules.LINEAR_BYTES, swaps=6, still=(), **arguments):
    """Assert that each stepped batch makes one swap, of what the optimizers hold; return what `fit_in_rounds` does.

    `still` has the beginnings of the names of those parameters that must not change.
    """
    first, second = workers = fit_in_rounds(make, **arguments)
    for worker in workers:
        expect(worker["still"], [name for name in worker["parameters"] if name.startswith(still)])
        expect([worker["steps"], worker["swaps"], worker["last_step"]], [swaps] * 3)
        expect(worker["bytes_sent"], swaps * message_bytes)
    # Two workers in exact order mix to the mean of both: what gossips agrees after every batch, though the data differ.
    for name in first["gossiped"]:
        tolerance = 1e-2 if first["parameters"][name].dtype == torch.bfloat16 else 1e-6
        torch.testing.assert_close(first["parameters"][name], second["parameters"][name], rtol=0, atol=tolerance)
    return workers
