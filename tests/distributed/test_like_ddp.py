"""Existing code runs unchanged: what DDP's users do works the same, whichever name Lightning is imported by."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SCRIPT = Path(__file__).with_name("behaviours.py")


@pytest.mark.parametrize(
    ("strategy", "package"),
    [
        pytest.param("decentralized_gossip", "pytorch_lightning", marks=pytest.mark.new_interpreters),
        ("decentralized_gossip", "lightning.pytorch"),
        ("ddp_find_unused_parameters_true", "lightning.pytorch"),
    ],
)
def test_what_users_of_ddp_do_works(strategy: str, package: str, tmp_path: Path) -> None:
    script = subprocess.run(
        [sys.executable, SCRIPT, strategy, package, tmp_path], capture_output=True, text=True, timeout=800
    )
    results = [json.loads(line) for line in script.stdout.splitlines() if line.startswith("{")]
    assert len(results) == 1, script.stderr[-3000:]
    assert len(results[0]) == 33
    assert set(results[0].values()) == {"works"}, results[0]


@pytest.mark.parametrize("evaluate", ["consensus", "local"])
def test_the_main_worker_may_save_alone_at_the_end_of_a_script(evaluate: str, tmp_path: Path) -> None:
    """Many scripts do so, though Lightning wants all to save."""
    (tmp_path / "train.py").write_text(
        "from lightning.pytorch import Trainer\n"
        "from lightning.pytorch.demos.boring_classes import BoringModel\n"
        "from lightning_decgan import DecentralizedGossipStrategy\n"
        f"strategy = DecentralizedGossipStrategy(evaluate='{evaluate}')\n"
        "trainer = Trainer(strategy=strategy, accelerator='cpu', devices=2, max_steps=3, logger=False,\n"
        "    enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, limit_val_batches=0)\n"
        "trainer.fit(BoringModel())\n"
        "if trainer.is_global_zero:\n"
        "    trainer.save_checkpoint('final.ckpt')\n"
    )
    ended = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert ended.returncode == 0, ended.stderr[-3000:]
    assert torch.load(tmp_path / "final.ckpt", weights_only=True)["global_step"] == 3
    assert [file.name for file in tmp_path.glob("*ckpt*")] == ["final.ckpt"]
