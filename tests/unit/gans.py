"""Makes and trains a tiny `DecentralizedGANModule`."""

import logging
import warnings

import pytest
import torch
from lightning.pytorch import LightningDataModule, Trainer, seed_everything
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, DecentralizedGANModule


@pytest.fixture(autouse=True)
def quiet():
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*does not have many workers.*|.*no `val_dataloader`.*|.*LeafSpec.*")
        yield


def make(kind=DecentralizedGANModule, norm=False, **settings):
    torch.manual_seed(0)
    return kind(DCGANGenerator(latent_dim=4, width=2), DCGANDiscriminator(width=2, norm=norm), **settings)


def loader(batches, labels=None):
    images = torch.rand(batches * 4, 1, 8, 8, generator=torch.Generator().manual_seed(1)) * 2 - 1
    labels = torch.zeros(len(images), dtype=torch.int64) if labels is None else labels
    own = torch.Generator()  # or the loader draws a number from the global random state
    return DataLoader(TensorDataset(images, labels), batch_size=4, generator=own)


def fit(gan, folder=None, batches=2, data=None, ckpt_path=None, **settings):
    seed_everything(3, verbose=False)
    quiet = {
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "enable_checkpointing": False,
    }
    settings = {"accelerator": "cpu", "devices": 1, "max_epochs": 1, "default_root_dir": folder, **quiet, **settings}
    trainer = Trainer(**settings)
    data = loader(batches) if data is None else data
    if isinstance(data, LightningDataModule):
        trainer.fit(gan, datamodule=data)
    else:
        trainer.fit(gan, data, data if settings.get("limit_val_batches") else None, ckpt_path=ckpt_path)
    return trainer


def vector(network):
    return nn.utils.parameters_to_vector(network.parameters()).detach()
