"""A worker that takes over the state of another kind of machine keeps its own `fused`, `capturable` and `foreach`."""

import pytest
import torch
from lightning.fabric import Fabric

from lightning_decgan.engine.plain_loop import PlainLoop

OWN = {"fused": None, "capturable": False, "foreach": True}


def step(layer, optimizer):
    layer(torch.ones(2)).sum().backward()
    optimizer.step()


@pytest.fixture
def saved():
    """The state of a loop on a GPU. No CPU can step with `capturable`."""
    layer = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(layer.parameters(), lr=0.5, fused=True)
    step(layer, optimizer)
    optimizer.param_groups[0]["capturable"] = True
    return PlainLoop(layer, [optimizer], []).copy()


def join(layer, optimizer, saved, file):
    PlainLoop(layer, [optimizer], []).take_over(saved, is_new=True)


def load_in_fabric(layer, optimizer, saved, file):
    torch.save({"optimizer": saved["optimizers"][0], "epoch": 3}, file)
    state = {"optimizer": optimizer, "epoch": 0}
    Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=1).strategy.load_checkpoint(file, state)
    assert state == {"optimizer": optimizer, "epoch": 3}


def load_raw_in_fabric(layer, optimizer, saved, file):
    torch.save(saved["optimizers"][0], file)
    Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=1).load_raw(file, optimizer)


@pytest.mark.parametrize("load", [join, load_in_fabric, load_raw_in_fabric])
def test_an_optimizer_takes_the_state_and_keeps_its_kernels(saved, load, tmp_path):
    layer = torch.nn.Linear(2, 1)
    optimizer = torch.optim.Adam(layer.parameters(), foreach=True)
    load(layer, optimizer, saved, tmp_path / "saved.ckpt")
    step(layer, optimizer)
    assert optimizer.param_groups[0].items() >= (OWN | {"lr": 0.5}).items()
    assert optimizer.state[layer.weight]["step"] == 2
    assert saved["optimizers"][0]["param_groups"][0]["fused"], "the caller's state is not changed"
