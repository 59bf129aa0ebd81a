"""A slower worker trains the steps that read a rank or hide a change, and still skips those of ordinary programs."""

import itertools
import time

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint, Timer
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities import rank_zero_only
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.gan import DecentralizedGANModule
from tests.distributed.models import make_trainer
from tests.simulation.plain_module import Plain
from tests.simulation.runners import run_workers

STEPS = 80


def fit(make_module, slow, folder):
    """Return the batches that this worker has trained, and the run's messages."""

    class Takes(Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            time.sleep(0.4 if trainer.strategy.worker == slow else 0.1)
            trained.append(batch_idx)

    trained, callbacks = [], [Takes(), LearningRateMonitor(), ModelCheckpoint(folder), Timer()]
    settings = {"callbacks": callbacks, "logger": CSVLogger(folder), "enable_checkpointing": True, "max_epochs": 1}
    trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 2, limit_train_batches=STEPS, **settings)
    trainer.fit(make_module(), DataLoader(torch.linspace(-1, 1, 4000).view(-1, 4), 4))
    return trained, " ".join(event["detail"] for event in trainer.strategy.gather_events())


RANK_TESTS = {
    20: lambda self: self.global_rank < 1,
    27: lambda self: self.global_rank == self.trainer.world_size - 1,
    34: lambda self: not self.trainer.is_global_zero,
    41: lambda self: dist.get_rank() % 2,
    48: lambda self: int(self.local_rank) in {1},
    55: lambda self: self.trainer.node_rank > 0,
    62: lambda self: rank_zero_only.rank >= 1,
}


class ReadsRanks(Plain):
    def on_train_batch_end(self, outputs, batch, batch_idx):
        RANK_TESTS.get(batch_idx, id)(self)


@pytest.mark.parametrize("slow", [0, 1])
def test_any_worker_trains_the_steps_that_read_a_rank_in_any_way(slow, tmp_path):
    trained, _ = run_workers(2, fit, ReadsRanks, slow, tmp_path)[slow]
    assert RANK_TESTS.keys() <= {*trained}
    assert len(trained) < 0.6 * STEPS


class Counts(Plain):
    def on_fit_start(self):
        self.numbers, self.anchors = itertools.count(), [self.layer.weight.detach().clone()]


class UsesLogger(Plain):
    def on_train_batch_end(self, *_):
        assert self.logger.experiment is not None


class LanguageModel(Plain):
    def __init__(self):
        from transformers import BertTokenizer, GPT2Config, GPT2LMHeadModel

        super().__init__()
        self.tokenizer = BertTokenizer(vocab={f"word{number}": number for number in range(30_000)})
        self.layer = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1, num_labels=1000))

    def loss(self, batch):
        return self.layer(tokens := (batch > 0).long(), labels=tokens).loss


def make_gan():
    return DecentralizedGANModule(torch.nn.Linear(3, 4), torch.nn.Linear(4, 1), latent_dim=3, ema_decay=0.9)


@pytest.mark.parametrize("make_module", [UsesLogger, LanguageModel, make_gan])
def test_ordinary_programs_skip(make_module, tmp_path):
    if make_module is LanguageModel:
        pytest.importorskip("transformers.models.gpt2.modeling_gpt2")
    (_, said), (trained, _) = run_workers(2, fit, make_module, 1, tmp_path)
    assert len(trained) < 0.6 * STEPS, said
