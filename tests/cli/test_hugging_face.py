"""Scripts for Accelerate and for Hugging Face's Trainer gossip under `decgan run`."""

import pytest
import torch

from tests.cli.scripts import run

pytestmark = pytest.mark.processes

# Each worker's loss depends on one of the two weights. So it can learn the other only from its neighbour.
MODEL = """
import os, time, torch
rank = int(os.environ["RANK"])

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(2))

    def forward(self, labels):
        time.sleep(0.01)
        return {"loss": (self.weight[rank] - labels).square().mean()}

model, rows = Model(), [{"labels": torch.tensor(3.0)}] * 1600
"""
ACCELERATE = """
from accelerate import Accelerator
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
loader = torch.utils.data.DataLoader(rows, 4)
wrapped, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.2), loader)
for batch in loader:
    with accelerator.accumulate(wrapped):
        accelerator.backward(wrapped(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
accelerator.wait_for_everyone()
"""
TRAINER = """
from transformers import Trainer, TrainingArguments
settings = dict(optim="sgd", learning_rate=0.2, lr_scheduler_type="constant", max_grad_norm=0, use_cpu=True)
Trainer(model, TrainingArguments("output", num_train_epochs=1, **settings), train_dataset=rows).train()
"""


@pytest.mark.parametrize("training", [ACCELERATE, TRAINER], ids=["Accelerate", "Trainer"])
def test_each_worker_learns_what_only_the_other_sees(tmp_path, monkeypatch, training):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    done = run(tmp_path, MODEL + training + "torch.save(model.weight.data, f'weight-{rank}')", 2)
    assert done.returncode == 0, done.stderr
    for rank in range(2):
        assert torch.load(tmp_path / f"weight-{rank}").tolist() == pytest.approx([3.0, 3.0], abs=0.01)
