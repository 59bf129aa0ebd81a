"""Training outlives its workers. `faults.py` has the scenarios and the checks."""

from __future__ import annotations

from typing import Any

import pytest
from lightning.pytorch import Callback, LightningModule, Trainer
from support.harness import make_trainer, run_workers

from lightning_decgan import DecentralizedGossipStrategy, FaultInjector
from lightning_decgan.callbacks import Kill
from tests.distributed import faults

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("name", faults.SCENARIOS)
def test_the_survivors_of_a_fault_train_to_the_end(name: str) -> None:
    assert faults.problems(faults.SCENARIOS[name], seed=1) == []


class Witness(Callback):
    """Who took part until the end; after it, some may have left already."""

    def __init__(self) -> None:
        self.found: list[list[Any]] = []

    def on_train_end(self, trainer: Trainer, module: LightningModule) -> None:
        self.found.append([trainer.world_size, trainer.strategy.totals.swaps > 0])  # type: ignore[attr-defined]


def train_twice(victim: int) -> dict[str, Any]:
    """A worker is lost, the run ends, and the same trainer trains on with those who are left."""
    strategy, witness = DecentralizedGossipStrategy(topology=faults.GRAPH), Witness()
    trainer = make_trainer(strategy, max_epochs=1, callbacks=[witness, FaultInjector(Kill(victim, step=10))])
    module = faults.RandomWalk()
    for epochs in (1, 2):
        trainer.fit_loop.max_epochs = epochs
        trainer.fit(module)
    return {"found": witness.found, "sum": module.x.sum().item()}


def test_the_survivors_of_a_run_may_train_again() -> None:
    answers = run_workers(faults.WORKERS, train_twice, 0, survivors=True)
    assert sorted(answers) == list(range(1, faults.WORKERS))
    assert all(answer.get("found") == [[7, True], [7, True]] for answer in answers.values()), answers
    assert len({answer["sum"] for answer in answers.values()}) == 1, "the second run too ends with one consensus"
