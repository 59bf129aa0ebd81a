"""Ordinary programs for a GPU learn with two workers that share one, and end with the same weights on both.

`pytest -n 8 tests/gpu/test_programs.py` runs them side by side. With `REHEARSE_ON_CPU=1` they also run without a GPU.
"""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from tests.accelerators import needs_gpu
from tests.cli import scripts

pytestmark = [pytest.mark.processes] if "REHEARSE_ON_CPU" in os.environ else [pytest.mark.processes, needs_gpu]

# Each of pytest's workers begins with two neighbours of this list, so the slow programs come early and stand apart.
PROGRAMS = [
    "compile",
    "sgd",
    "compiled_graphs",
    "fused",
    "lora",
    "capturable",
    "resume",
    "deterministic",
    "loader_processes",
    "default_device",
    "lstm+swa",
    "captured_graph",
    "fp16+clipping+accumulation",
    "bf16+ema",
    "sites",
    "group",
    "muon",
]


def run_lightning_script(folder, *habits):
    """Return the exit code, and all that the workers have printed."""
    command = [sys.executable, str(Path(__file__).with_name("lightning_script.py")), *habits]
    log = folder / "output.txt"
    with log.open("w") as output:
        code = subprocess.call(command, cwd=folder, stdout=output, stderr=output, timeout=240)
    return code, log.read_text()


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_lightning_script_learns(program, tmp_path):
    if program == "lora" and not find_spec("peft"):
        pytest.skip("needs peft")
    code, output = run_lightning_script(tmp_path, *program.split("+"))
    assert code == 0, output
    first, second = (json.loads((tmp_path / f"worker-{rank}.json").read_text()) for rank in range(2))
    assert min(first["accuracy"], second["accuracy"]) > 0.7
    assert first["weights"] == second["weights"]
    if program != "group":  # a single group has no neighbour
        assert min(first["bytes_sent"], second["bytes_sent"]) > 0


def test_an_assertion_on_the_device_ends_the_run_with_its_cause(tmp_path):
    code, output = run_lightning_script(tmp_path, "wrong_index")
    assert code != 0
    assert ("device-side assert" if torch.cuda.is_available() else "index 5 is out of bounds") in output


def test_a_script_for_torchrun_and_nccl_learns_under_decgan_run(tmp_path):
    done = scripts.run(tmp_path, Path(__file__).with_name("torchrun_script.py").read_text(), 2)
    assert done.returncode == 0, done.stdout + done.stderr
    saved = torch.load(tmp_path / "model.pt", map_location="cpu")
    assert (saved["step"], saved["workers"]) == (300, 2)
    assert saved["loss"] < 2  # it begins at about 64
