"""A `CheckpointIO` that is written for DDP, where only rank 0 calls it and every file is a checkpoint, can resume."""

import os

import pytest
import torch
from lightning.pytorch.plugins.io import TorchCheckpointIO
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated
from tests.simulation.test_kept_models import Apart


class WritesOnFirst(TorchCheckpointIO):
    def save_checkpoint(self, *arguments, **options):
        if os.environ["RANK"] == "0":
            super().save_checkpoint(*arguments, **options)


class LowersRate(TorchCheckpointIO):
    def load_checkpoint(self, path, weights_only=True):
        checkpoint = super().load_checkpoint(path, weights_only=weights_only)
        checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 0.01
        return checkpoint


class ResetsWeight(TorchCheckpointIO):
    def load_checkpoint(self, path, weights_only=True):
        checkpoint = super().load_checkpoint(path, weights_only=weights_only)
        checkpoint["state_dict"]["weight"] = torch.tensor(-1.0)
        return checkpoint


class DropsSecret(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, *arguments, **options):
        del checkpoint["notes"]["secret"]
        super().save_checkpoint(checkpoint, *arguments, **options)


class ReadsOneFile(TorchCheckpointIO):
    def load_checkpoint(self, path, weights_only=True):
        self.first_path = getattr(self, "first_path", path)
        return super().load_checkpoint(self.first_path, weights_only=weights_only)


class NotesStart(Apart):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["notes"] = {"secret": 1}

    def on_train_start(self):
        self.start = self.weight.item(), self.optimizers().param_groups[0]["lr"]


@pytest.mark.filterwarnings("ignore:your CheckpointIO")
@pytest.mark.parametrize("plugin", [WritesOnFirst, LowersRate, ResetsWeight, DropsSecret, ReadsOneFile])
@simulated
def test_a_run_resumes_with_what_the_plugin_returns(lab, plugin):
    path = lab.folder / "saved.ckpt"

    def script():
        for epochs, resumed in ((1, None), (2, path)):
            settings = {"max_epochs": epochs, "limit_val_batches": 0, "plugins": [plugin()]}
            trainer = make_trainer(DecentralizedGossipStrategy(evaluate="local"), 1, num_nodes=2, **settings)
            trainer.fit(module := NotesStart(), DataLoader(range(8)), ckpt_path=resumed)
            if resumed is None:
                trainer.save_checkpoint(path)
        return trainer.global_step, *module.start

    workers = lab.torchrun(script, [lab.network.add()] * 2)
    lab.finish(120)
    steps, weights, rates = zip(*(worker.result for worker in workers), strict=True)
    average = torch.load(path)["state_dict"]["weight"].item()
    assert (steps, rates) == ((8, 8), (0.01 if plugin is LowersRate else 0.1,) * 2)
    if plugin in (LowersRate, DropsSecret):
        assert weights[0] < average < weights[1], "each worker goes on from its own weights"
    else:
        assert weights == (-1.0 if plugin is ResetsWeight else average,) * 2
