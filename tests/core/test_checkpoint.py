"""A GAN resumes on two real workers. tests/distributed/test_resume.py has the other settings and loaders."""

import pytest
import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

from tests.distributed.models import UsersGAN, make_trainer
from tests.distributed.workers import run_workers


def train_whole_and_resumed(folder):
    def fit(name, checkpoint=None):
        seed_everything(0, verbose=False)
        saver = ModelCheckpoint(folder / name, "{epoch}", save_top_k=-1)
        options = {"max_epochs": 2, "limit_train_batches": 4, "enable_checkpointing": True, "callbacks": [saver]}
        gan = UsersGAN()
        make_trainer("decentralized_gossip", 2, **options).fit(gan, ckpt_path=checkpoint)
        return gan.state_dict()

    return fit("whole"), fit("resumed", folder / "whole" / "epoch=0.ckpt")


@pytest.mark.processes
def test_a_resumed_gan_ends_as_the_uninterrupted_one(tmp_path):
    for whole, resumed in run_workers(2, train_whole_and_resumed, tmp_path):
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    assert [file.name for file in (tmp_path / "resumed").glob("*.ckpt")] == ["epoch=1.ckpt"]
