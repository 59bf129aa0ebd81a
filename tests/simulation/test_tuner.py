"""A Trainer for one device searches for its batch size alone, and gossips before and after that."""

import json
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.tuner import Tuner
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.strategy.startup.takeover import take_over
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer, self.batch_size, self.lr, self.seen = torch.nn.Linear(1, 1), 1, 0.01, []

    def train_dataloader(self):
        return DataLoader(range(128), self.batch_size)

    def training_step(self, batch, batch_idx):
        self.seen += batch.tolist()
        return self.layer(batch[:, None] / 128).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)


def tune_and_fit(searches, folder):
    arguments = {"strategy": "auto", "devices": 1, "num_nodes": 1, "accelerator": "cpu"}
    take_over(arguments, DecentralizedGossipStrategy)
    trainer, model = make_trainer(arguments["strategy"], 1, max_epochs=1, default_root_dir=folder), Model()
    for search in searches:
        if search == "size":
            Tuner(trainer).scale_batch_size(model, max_trials=2)
        else:
            Tuner(trainer).lr_find(model, num_training=20)
    model.seen.clear()
    trainer.fit(model)
    return model.seen, (model.batch_size, model.lr, model.layer.weight.item())


@pytest.mark.parametrize("searches", [["size"], ["size", "rate"], ["rate", "size"]], ids=" and ".join)
@simulated
def test_workers_share_out_the_data_after_a_search_for_the_batch_size(lab, searches, tmp_path):
    for rank in range(2):
        variables = {"RANK": str(rank), "WORLD_SIZE": "2", "DECGAN_OPTIONS": json.dumps({"min_workers": 2})}
        script = partial(tune_and_fit, searches, tmp_path)
        lab.run(script, join=lab.workers[0].machine if rank else None, variables=variables)
        lab.wait(0.5)
    lab.finish()
    (first_seen, first), (second_seen, second) = (worker.result for worker in lab.workers)
    assert sorted(first_seen + second_seen) == [*range(128)]
    assert first == second
    assert first[0] > 2
