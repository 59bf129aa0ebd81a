"""Training goes on without workers that are lost: evaluation, logs and checkpoints are the survivors'.

Many seeds and other faults: test_faults.py.
"""

from __future__ import annotations

import csv
import os
import signal
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torchmetrics import SumMetric

from lightning_decgan.callbacks import BadParameters, FaultInjector, Kill
from lightning_decgan.strategy import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_workers
from tests.programs import modules as users

pytestmark = pytest.mark.processes


class Logged(users.Regression):
    batches = 20  # of each of 4 workers 10

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.log("loss", loss)
        return loss

    def on_validation_start(self) -> None:
        self.validated: set[float] = set()

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.validated |= set(batch[0][:, 0].tolist())
        self.log("val_loss", self.loss(batch), sync_dist=True)


def lose_the_main_worker(folder: str, compression: str | None) -> dict[str, Any]:
    """Two epochs of 10 batches; worker 0 is killed in the first. Then a second fit without it."""
    seed_everything(1, verbose=False)
    model, strategy = Logged(), DecentralizedGossipStrategy("ring", compression=compression)
    trainer = make_trainer(
        strategy, 4, max_epochs=2, enable_checkpointing=True, log_every_n_steps=1,
        logger=CSVLogger(folder, name="log", version="", flush_logs_every_n_steps=1),
        callbacks=[ModelCheckpoint(folder, filename="{epoch}", save_top_k=-1), FaultInjector(Kill(0, step=5))],
    )  # fmt: skip
    trainer.fit(model)
    found = {
        "lost": strategy.lost_workers,
        "rank": trainer.global_rank,
        "steps": strategy.totals.steps,
        "validated": model.validated,
        "val_loss": float(trainer.callback_metrics["val_loss"]),
        "weight": model.net.weight.detach().clone(),
    }
    trainer.fit_loop.max_epochs = 3
    trainer.fit(model)
    return found | {
        "workers of the second fit": strategy.topology.workers,
        "second weight": model.net.weight.detach().clone(),
    }


@pytest.mark.parametrize("compression", [None, "sparse"])
def test_the_survivors_train_evaluate_log_and_save_without_the_main_worker(
    tmp_path: Path, compression: str | None
) -> None:
    survivors = run_workers(4, lose_the_main_worker, str(tmp_path), compression, lost={0})
    assert [worker["lost"] for worker in survivors] == [(0,)] * 3
    assert sorted(worker["rank"] for worker in survivors) == [0, 1, 2]
    assert len(set.union(*(worker["validated"] for worker in survivors))) == 16, "all samples, also the lost worker's"
    for worker in survivors:
        assert worker["steps"] >= 20
        assert worker["val_loss"] == survivors[0]["val_loss"]
        assert torch.equal(worker["weight"], survivors[0]["weight"]), "fit ends with the survivors' average"
        assert worker["workers of the second fit"] == 3
        assert torch.equal(worker["second weight"], survivors[0]["second weight"])
        assert not torch.equal(worker["second weight"], worker["weight"])
    for epoch in range(2):
        checkpoint = torch.load(tmp_path / f"epoch={epoch}.ckpt", weights_only=True)
        assert checkpoint["decentralized_gossip"]["workers"] == 3
    with (tmp_path / "log" / "metrics.csv").open(newline="") as file:
        logged = [int(row["step"]) for row in csv.DictReader(file) if row["loss"]]
    assert set(range(3)) | set(range(10, 20)) <= set(logged), "the next worker goes on in the same file"


def go_bad(step: int) -> tuple[str, bool]:
    """Worker 1's parameters turn to NaN."""
    seed_everything(1, verbose=False)
    model, strategy = Logged(), DecentralizedGossipStrategy("complete")
    bad = FaultInjector(BadParameters(1, step=step))
    trainer = make_trainer(strategy, 3, max_epochs=2, limit_train_batches=5, callbacks=[bad])
    try:
        trainer.fit(model)
    except RuntimeError as error:
        return str(error), False
    return str(strategy.lost_workers), bool(torch.isfinite(model.net.weight).all())


def test_a_worker_whose_parameters_are_not_finite_ends_and_the_others_go_on() -> None:
    first, bad, last = run_workers(3, go_bad, 5)
    assert first == last == ("(1,)", True)
    assert "evicted" in bad[0]


def test_parameters_that_turn_bad_just_before_an_average_are_left_out_of_it() -> None:
    assert run_workers(3, go_bad, 10) == [("()", True)] * 3


class EndsFrozen(Logged):
    """Its weights are frozen between batches, as much GAN code leaves a discriminator; worker 1's turn to NaN there."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.requires_grad_(True)
        return super().training_step(batch, batch_idx)

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.requires_grad_(False)
        if self.global_rank == batch_idx == 1:
            self.net.weight.data[0, 0] = float("nan")


def end_frozen() -> bool:
    model = EndsFrozen()
    make_trainer("decentralized_gossip", 3, max_epochs=1, limit_train_batches=2).fit(model)
    return bool(torch.isfinite(model.net.weight).all())


def test_bad_parameters_are_left_out_of_an_average_also_while_they_are_frozen() -> None:
    assert run_workers(3, end_frozen) == [True] * 3


def be_strict(settings: dict[str, Any]) -> str:
    """Worker 1 is killed, and the user would rather stop."""
    strategy = DecentralizedGossipStrategy(**settings)
    trainer = make_trainer(strategy, 3, max_epochs=1, callbacks=[FaultInjector(Kill(1, step=5))])
    with pytest.raises(RuntimeError) as caught:
        trainer.fit(Logged())
    return str(caught.value)


def test_a_loss_is_an_error_that_names_the_worker_if_the_user_says_so() -> None:
    for message in run_workers(3, be_strict, {"on_failure": "raise"}, lost={1}):
        assert message.startswith("worker 1 was lost: its process has ended")


def test_fewer_workers_than_the_user_demands_are_an_error() -> None:
    for message in run_workers(3, be_strict, {"min_workers": 3}, lost={1}):
        assert "workers are left, fewer than min_workers=3" in message


class Measured(users.Regression):
    """Worker 0 is killed in the validation."""

    def __init__(self) -> None:
        super().__init__()
        self.workers = SumMetric()

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        if self.trainer.strategy.worker == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if batch_idx == 0:
            self.workers.update(1)
        self.log("workers", self.workers)


def measure() -> float:
    trainer = make_trainer("decentralized_gossip", 3, max_epochs=1, limit_train_batches=1)
    trainer.fit(Measured())
    return float(trainer.callback_metrics["workers"])


def test_torchmetrics_are_of_those_who_are_left() -> None:
    assert run_workers(3, measure, lost={0}) == [2.0, 2.0]


def _until_none() -> str:
    seed_everything(1, verbose=False)
    strategy = DecentralizedGossipStrategy(timeout=timedelta(hours=1))
    try:
        make_trainer(strategy, 2, max_epochs=1).fit(users.SometimesNone())
    except BaseException as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


def test_an_error_on_one_worker_ends_all_and_is_told_once() -> None:
    """Lightning forbids `None` from an automatic training_step among several workers."""
    first, second = run_workers(2, _until_none)
    assert first.startswith("WorkerFailed: worker 1 has failed:\n\nTraceback")
    assert "returning None in distributed training is not supported" in first
    assert "returning None in distributed training is not supported" in second


def _fit_alone() -> list[int]:
    model = users.Regression()
    trainer = make_trainer("decentralized_gossip", 1, max_epochs=1)
    trainer.fit(model)
    return [trainer.strategy.totals.steps, trainer.strategy.totals.swaps]


def test_a_worker_alone_trains_and_gossips_with_nobody() -> None:
    assert run_workers(1, _fit_alone) == [[12, 0]]
