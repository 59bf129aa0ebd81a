"""What is said about a version that does not fit, or is not safe."""

from __future__ import annotations

import runpy
import signal
import warnings
from pathlib import Path

import lightning
import pytest
import torch
from lightning.pytorch import Trainer
from torch.torch_version import TorchVersion

from lightning_decgan import load_generator
from lightning_decgan.callbacks.fault_injector import Freeze
from lightning_decgan.compat import lightning_api
from lightning_decgan.peers.protocols.objects import warn_of_old_torch

RANGE = ">=2.1,!=2.6.2,!=2.6.3,<2.7"


@pytest.mark.parametrize(
    ("package", "version", "valid"),
    [(lightning, "2.0.9.post0", RANGE), (lightning, "2.6.3", RANGE), (torch, "2.5.1+cu121", ">=2.6")],
    ids=["old", "malicious", "old torch"],
)
def test_a_version_that_does_not_fit_is_named_with_the_line_that_mends_it(
    package: object, version: str, valid: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(package, "__version__", version)
    with pytest.raises(ImportError) as caught:
        runpy.run_path(lightning_api.__file__)  # what a Trainer imports first for the strategy's name
    assert str(caught.value).endswith(f'found {version}: pip install "{package.__name__}{valid}"')


@pytest.mark.parametrize(("version", "count"), [("2.9.1+cu128", 1), ("2.10.0", 0)])
def test_an_old_torch_is_warned_of_once_when_a_checkpoint_is_loaded(
    version: str, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    strategy = Trainer(strategy="decentralized_gossip", accelerator="cpu", devices=1, barebones=True).strategy
    torch.save({"state_dict": {}}, tmp_path / "x.ckpt")
    monkeypatch.setattr(torch, "__version__", TorchVersion(version))
    warn_of_old_torch.cache_clear()
    with warnings.catch_warnings(record=True, action="always") as caught:
        load_generator()  # the package's own file
        assert not [each for each in caught if "CVE" in str(each.message)]
        for _ in range(2):
            strategy.load_checkpoint(tmp_path / "x.ckpt")
    assert sum("CVE-2026-24747" in str(each.message) for each in caught) == count


def test_a_system_that_cannot_freeze_a_process_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(signal, "SIGSTOP")
    with pytest.raises(ValueError, match="Freeze needs the signal SIGSTOP"):
        Freeze(worker=1, step=5, seconds=3)
