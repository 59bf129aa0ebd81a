"""What macOS and Windows need, as far as one process on Linux can show it."""

import asyncio
import sys
import time
from datetime import timedelta

import pytest
from lightning.fabric import Fabric
from lightning.fabric.accelerators import MPSAccelerator
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from torch.utils.data import DataLoader

from lightning_decgan.cli.commands import status
from lightning_decgan.launch.invitation import Invitation
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from lightning_decgan.strategy import internals
from tests.distributed.workers import free_port, run_workers

TICK_SECONDS = 1 / 64  # of `time.monotonic` on Windows
QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}


@pytest.fixture
def mac(monkeypatch):
    monkeypatch.setattr(MPSAccelerator, "is_available", staticmethod(lambda: True))


@pytest.mark.usefixtures("mac")
def test_a_notebook_on_a_mac_is_told_what_to_do_in_the_place_of_a_fork(monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    with pytest.raises(ValueError, match=r"accelerator must not be 'mps' .* notebook.* accelerator='cpu'"):
        Trainer(strategy="decentralized_gossip", **QUIET)
    Trainer(strategy="decentralized_gossip", accelerator="cpu", devices=2, **QUIET)


@pytest.mark.usefixtures("mac")
@pytest.mark.parametrize("front", [Trainer, Fabric])
def test_a_worker_on_apples_gpu_is_not_forked(front):
    with pytest.raises(ValueError, match="accelerator must not be 'mps'"):
        front(strategy="decentralized_gossip_notebook")


def test_a_worker_and_decgan_status_do_not_use_the_default_event_loop(monkeypatch):
    """That of Windows closes a listener when one caller resets its connection."""
    monkeypatch.setattr(asyncio, "new_event_loop", lambda: pytest.fail("the default loop"))
    monkeypatch.setattr(asyncio.events, "new_event_loop", asyncio.new_event_loop)
    run = Invitation("127.0.0.1", free_port(), "secret")
    mesh = Mesh(Place(-1, 0, [], {Key.SECRET: run.key}, run.port, run.address))
    try:
        table, _ = status.look(run)
    finally:
        mesh.close()
    assert len(table) == 1


def test_a_checkpoint_by_time_goes_by_lightnings_clock(monkeypatch):
    """`monotonic` and `perf_counter` begin at the same moment only on Linux."""
    monkeypatch.setattr(time, "monotonic", lambda: 100.0)
    saver = ModelCheckpoint(train_time_interval=timedelta(seconds=60))
    trainer = Trainer(accelerator="cpu", callbacks=[saver], logger=False)
    saver.on_train_start(trainer, BoringModel())
    monkeypatch.setattr(time, "monotonic", lambda: 120.0)
    assert internals.seconds_left(trainer) == 40


class CoarseClock(Callback):
    """Ticks after every fourth batch, so most batches take no time."""

    seconds = 1.0

    def on_train_batch_start(self, trainer, *_):
        self.seconds += TICK_SECONDS * (trainer.global_step % 4 == 3)


def train_with_a_coarse_clock():
    clock = CoarseClock()
    time.perf_counter = time.monotonic = lambda: clock.seconds
    trainer = Trainer(
        strategy="decentralized_gossip", accelerator="cpu", max_time={"seconds": 0.5}, max_steps=2000,
        callbacks=[clock], **QUIET,
    )  # fmt: skip
    trainer.fit(BoringModel(), DataLoader(RandomDataset(32, 2000)))
    return trainer.global_step


@pytest.mark.processes
def test_a_time_limit_ends_the_training_though_batches_seem_to_take_no_time():
    (steps,) = run_workers(1, train_with_a_coarse_clock)
    assert 128 <= steps < 500
