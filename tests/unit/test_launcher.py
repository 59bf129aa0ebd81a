"""Layers that torch refuses to pickle reach spawned workers all the same, and workers outlive one that dies."""

from __future__ import annotations

import logging
from multiprocessing.reduction import ForkingPickler
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm
from torch.nn.utils.parametrize import register_parametrization

from lightning_decgan.compat.lightning_api import LightningEnvironment
from lightning_decgan.gan.networks import DCGANDiscriminator
from lightning_decgan.strategy.startup import start
from lightning_decgan.strategy.startup.devices import own_device
from lightning_decgan.strategy.worker_processes import _end, let_parametrized_layers_travel


def _through_a_process_boundary(module: nn.Module) -> nn.Module:
    let_parametrized_layers_travel(module)
    return ForkingPickler.loads(ForkingPickler.dumps(module))


class Twice(nn.Module):
    """A parametrization of a user's own."""

    def forward(self, weight: torch.Tensor) -> torch.Tensor:
        return 2 * weight


def _own(layer: nn.Module) -> nn.Module:
    register_parametrization(layer, "weight", Twice())
    return layer


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Sequential(spectral_norm(nn.Linear(4, 3)), nn.ReLU(), _own(nn.Linear(3, 2))),
        lambda: nn.Sequential(nn.Flatten(), spectral_norm(_own(nn.Linear(4, 3)))),
    ],
    ids=["two layers", "two on one layer"],
)
def test_a_parametrized_module_computes_and_learns_as_before(make) -> None:
    module = make()
    there = _through_a_process_boundary(module)
    x = torch.randn(5, 4)
    assert torch.equal(module.eval()(x), there.eval()(x))
    assert [name for name, _ in there.named_parameters()] == [name for name, _ in module.named_parameters()]
    there.train()(x).sum().backward()
    assert all(parameter.grad is not None for parameter in there.parameters())
    there.load_state_dict(module.state_dict())


def test_the_spectrally_normalized_dcgan_travels() -> None:
    discriminator = DCGANDiscriminator(spectral_norm=True).eval()
    images = torch.randn(2, 1, 8, 8)
    assert torch.equal(_through_a_process_boundary(discriminator)(images), discriminator(images))


def test_the_port_that_kubernetes_names_after_a_service_is_not_taken_for_a_setting(monkeypatch) -> None:
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", "29400")
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)  # an earlier test may have left a group
    monkeypatch.setenv("DECGAN_KEY", "secret")
    for value, port in (("tcp://10.96.0.12:7117", 29400), ("7118", 7118)):
        monkeypatch.setenv("DECGAN_PORT", value)
        assert start.find_place(LightningEnvironment(), machines=2, run="").port == port


@pytest.mark.parametrize(("first", "gpus"), [(0, [0, 1, 2, 0]), (1, [1, 2, 0, 1])])
def test_workers_of_decgan_run_take_the_gpus_in_turn(monkeypatch, first, gpus) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 3)
    for local_rank, gpu in enumerate(gpus):
        monkeypatch.setenv("LOCAL_RANK", str(local_rank))
        assert own_device(torch.device("cuda", first)) == torch.device("cuda", gpu)
        assert own_device(torch.device("mps", 0)) == torch.device("mps", 0)


def test_all_workers_are_killed_also_if_ctrl_c_is_pressed_twice() -> None:
    workers = [Mock(join=Mock(side_effect=KeyboardInterrupt)), Mock()]
    with pytest.raises(KeyboardInterrupt):
        _end(workers)
    assert all(worker.kill.called for worker in workers)


def test_several_machines_need_a_key(monkeypatch, tmp_path) -> None:
    (tmp_path / ".lightning_decgan").mkdir(0o755)  # others could read a key in it
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("DECGAN_KEY", raising=False)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    with pytest.raises(RuntimeError, match="set DECGAN_KEY"):
        start.find_place(LightningEnvironment(), machines=2, run="")


def test_worker_0_on_a_machine_without_the_main_address_is_told_of_node_rank(monkeypatch, caplog) -> None:
    monkeypatch.setenv("DECGAN_KEY", "secret")
    for address, is_told in (("127.0.0.1", False), ("198.51.100.1", True)):
        monkeypatch.setenv("MASTER_ADDR", address)
        with caplog.at_level(logging.WARNING):
            start.find_place(LightningEnvironment(), machines=2, run="")
        assert ("set NODE_RANK here" in caplog.text) == is_told
