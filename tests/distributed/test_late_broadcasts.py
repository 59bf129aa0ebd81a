"""A worker that joins a run misses the broadcasts with which the script begins."""

import pytest

from tests.distributed.lab import lab  # noqa: F401

pytestmark = pytest.mark.processes

SCRIPT = """
import os, time, torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel

class Model(BoringModel):
    def setup(self, stage):
        small, large = torch.tensor([os.getpid()]), torch.full([50 * 1024], float(os.environ.get("LARGE", 0)))
        for tensor in (small, large):
            dist.broadcast(tensor, 0)
        print("the small one is", small.item(), flush=True)

    def on_train_batch_end(self, *_):
        print("training", flush=True)
        time.sleep(0.1)

Trainer(
    strategy="decentralized_gossip", accelerator="cpu", max_epochs=-1, limit_val_batches=0, barebones=True
).fit(Model())
"""


def test_a_newcomer_gets_small_broadcasts_and_is_refused_for_a_large_one_that_differs(lab, monkeypatch):  # noqa: F811
    (script := lab.folder / "script.py").write_text(SCRIPT)
    logs = []
    for number, options in enumerate([("--address", "127.0.0.1", "--port", str(lab.port)), ("--join", lab.invitation)]):
        lab.start(*options, script=str(script))
        lab.wait_until(lambda number=number: "training\n" in lab.log(number).read_text())
        logs.append(lab.log(number).read_text())
    first, late = ([line for line in log.splitlines() if "the small one is" in line] for log in logs)
    assert len(first) == 1
    assert late == first
    monkeypatch.setenv("LARGE", "1")
    assert lab.start("--join", lab.invitation, script=str(script)).wait(200) == 2
    assert "broadcast a tensor of shape [51200] before the training" in lab.log(2).read_text()
