"""The average of the workers, where an exchange is still under way or something else moves the parameters."""

from __future__ import annotations

import os
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.gossip import OuterNesterov
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_workers


class Climbs(LightningModule):
    """A weight that grows by `slope` in each batch, from what a hook sets."""

    def __init__(self, slope: float, start: float) -> None:
        super().__init__()
        self.weight, self.slope, self.start = torch.nn.Parameter(torch.zeros(())), slope, start

    def on_fit_start(self) -> None:
        self.weight.data.fill_(self.start)

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        return -self.slope * self.weight

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=1.0)


def climb(slopes: tuple[float, ...], batches: tuple[int, ...], start: float, settings: dict[str, Any]) -> float:
    rank = int(os.environ["RANK"])
    model, strategy = Climbs(slopes[rank], start), DecentralizedGossipStrategy(**settings)
    trainer = make_trainer(strategy, 2, max_epochs=1, use_distributed_sampler=False)
    trainer.fit(model, DataLoader(torch.zeros(batches[rank], 1)))
    return float(model.weight.detach())


def test_weights_that_a_hook_sets_get_no_outer_momentum() -> None:
    assert run_workers(2, climb, (0.0, 0.0), (8, 8), 1.0, {"outer": OuterNesterov()}) == [1.0, 1.0]


@pytest.mark.parametrize("overlap", [False, True])
def test_the_final_model_has_the_last_outer_step(overlap: bool) -> None:
    settings = {"outer": OuterNesterov(), "overlap": overlap}
    assert run_workers(2, climb, (1.0, 1.0), (2, 2), 0.0, settings) == pytest.approx([2.275] * 2)


def test_the_average_is_exact_where_some_workers_have_more_batches() -> None:
    assert run_workers(2, climb, (0.0, 1.0), (2, 1), 0.0, {}) == [1.0, 1.0]  # the short shard repeats


class TakesTurns(Climbs):
    """Freezes a parameter in every second batch; a large buffer never changes."""

    def __init__(self) -> None:
        super().__init__(slope=1.0, start=0.0)
        self.other = torch.nn.Parameter(torch.zeros(()))
        self.register_buffer("judge", torch.zeros(300_000))

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        self.other.requires_grad_(batch_idx % 2 == 0)
        return super().training_step(batch, batch_idx)


def take_turns() -> float:
    model = TakesTurns()
    trainer = make_trainer("decentralized_gossip", 2, max_epochs=1, use_distributed_sampler=False)
    trainer.fit(model, DataLoader(torch.zeros(2 + int(os.environ["RANK"]), 1)))
    return float(model.weight.detach())


def test_workers_with_shards_of_different_lengths_may_freeze_a_parameter_in_turns() -> None:
    assert run_workers(2, take_turns) == [3.0, 3.0]  # the short shard repeats
