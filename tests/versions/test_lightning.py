"""Whole runs under the Lightning that Python finds. `make test-all` repeats them under older ones."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.distributed.lab import Lab, lab  # noqa: F401

pytestmark = pytest.mark.processes
SCRIPT = str(Path(__file__).with_name("script.py"))


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("runs")
    done = subprocess.run([sys.executable, SCRIPT, folder, "fixed"], capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stderr
    return json.loads((folder / "fixed.json").read_text())


def test_workers_validate_their_mean_on_all_data(runs: dict[str, Any]) -> None:
    assert runs["whole"]["val_loss"] == pytest.approx(runs["whole"]["true_loss"])


@pytest.mark.parametrize("saved_after", ["epoch", "step", "last step"])
def test_a_resumed_run_repeats_the_whole_one(runs: dict[str, Any], saved_after: str) -> None:
    assert runs[saved_after]["weights"] == runs["whole"]["weights"]


def test_a_checkpoint_runs_code_only_if_the_user_says_so(runs: dict[str, Any]) -> None:
    assert "loading that can run code" in runs["refusal"]
    assert not runs["has_sprung"]
    assert runs["trusted"]["weights"] == runs["whole"]["weights"]


def test_a_script_loads_its_own_checkpoint_with_objects_where_ddp_does(runs: dict[str, Any]) -> None:
    is_refused_under_ddp = runs["has weights_only"]  # by the script's Lightning, which may not be this process's
    assert "weights_only=False" in runs["own file"] if is_refused_under_ddp else runs["own file"] == ""


def test_a_slower_mac_joins_and_keeps_its_own_pace(lab: Lab) -> None:  # noqa: F811
    """One names the strategy and one passes an object, which Lightning would refuse with Apple's GPU."""
    lab.start(
        "--address",
        "127.0.0.1",
        "--port",
        str(lab.port),
        "--pace",
        "own",
        script=SCRIPT,
        arguments=(lab.folder, "name"),
    )
    lab.wait_until((lab.folder / "begun").exists)
    lab.start("--join", lab.invitation, script=SCRIPT, arguments=(lab.folder, "object"))
    lab.wait_until(lambda: all(machine.poll() is not None for machine in lab.machines))
    first, second = (json.loads((lab.folder / f"{way}.json").read_text()) for way in ("name", "object"))
    assert first["accelerator"] == second["accelerator"] == "MPSAccelerator"
    assert first["steps"] == second["steps"] == 300
    assert first["weights"] == second["weights"]
    assert first["true_loss"] < 0.1
    assert 0 < second["batches"] < first["batches"]
    assert list(lab.folder.rglob("*.ckpt"))


def test_a_fabric_loop_learns_from_both_workers_and_loads_what_it_has_saved(tmp_path: Path) -> None:
    script = Path(SCRIPT).with_name("fabric_script.py")
    done = subprocess.run([sys.executable, script, tmp_path], capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stderr
    first, second = json.loads((tmp_path / "fabric.json").read_text())
    assert first == second == pytest.approx([1.0, 1.0, -2.0, -2.0], abs=1e-3)
