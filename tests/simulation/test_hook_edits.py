"""All workers train with the buffers that the first worker's epoch hook has drawn, whichever of them is ahead."""

import time

import pytest
import torch
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.plain_module import Plain
from tests.simulation.runners import run_workers


def orders_by_epoch(slow):
    class Shuffles(Plain):
        def on_train_epoch_start(self):
            time.sleep(0.5 * (self.trainer.strategy.worker == slow))
            self.order.copy_(torch.randperm(9))

        def loss(self, batch):
            time.sleep(0.4 if self.trainer.strategy.worker == slow else 0.1)
            used.append((self.current_epoch, *self.order.tolist()))
            return super().loss(batch)

    used, model = [], Shuffles()
    model.register_buffer("order", torch.arange(9))
    trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 2, max_steps=100, limit_train_batches=20)
    trainer.fit(model, DataLoader(torch.ones(199, 4)))
    return sorted({*used})


@pytest.mark.parametrize("slow", [0, 1])
def test_each_epoch_has_one_order(slow):
    first, second = run_workers(2, orders_by_epoch, slow)
    assert first == second
    assert len(first) == 5
