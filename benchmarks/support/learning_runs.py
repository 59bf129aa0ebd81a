"""Measures a case of `learning.py` with the package's own commands, on an emulated network."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from support.harness import Result, WorkerFailed

SINGLE, DDP, GOSSIP = "single", "ddp", "gossip"
_SUPPORT = Path(__file__).parent.resolve()


class Task(NamedTuple):
    """A training: a script for `decgan compare`, or else `decgan train experiment=cifar10`, with some options."""

    weights: float
    step_ms: float
    latency_ms: float
    options: str
    script: str = ""
    score: str = "frechet_distance"


TASKS = {
    "GAN with SOAP": Task(0.56e6, 250, 12.5, ""),
    "GAN with Adam": Task(0.56e6, 250, 12.5, "optim=oadam"),
    "tutorial's GAN": Task(0.48e6, 250, 12.5, "", "tutorial_script.py"),
    "fine-tuning": Task(11.2e6, 400, 25, "", "fine_tuning_script.py", "score"),
}


def measure(case: Result, cifar: Path) -> Result:
    """Return the run's `curve` of steps, emulated seconds and scores, and the bits `sent` for each weight and step."""
    task = TASKS[case["task"]]
    with tempfile.TemporaryDirectory() as folder:
        words = _compare(task, case) if task.script else _train(task, case, cifar)
        command = [sys.executable, "-m", "lightning_decgan.cli.main", *words]
        paths = os.pathsep.join([str(_SUPPORT.parent), str(_SUPPORT.parents[1])])
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": paths, "CUDA_VISIBLE_DEVICES": ""}
        ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        if ended.returncode:
            raise WorkerFailed(ended.stderr[-2000:])
        summary = json.loads(Path(folder, "run", case["method"] if task.script else "", "summary.json").read_text())
    validations = [each for each in summary["validations"] if each["step"]]
    curve = [[each["step"], round(each["seconds"], 1), round(each["values"][task.score], 4)] for each in validations]
    sent = 8 * validations[-1]["bytes_sent"] / task.weights / validations[-1]["step"]
    return {"curve": curve, "sent": round(sent, 3)}


def _mbit(task: Task, case: Result) -> str:
    return f"{case['bits'] * task.weights / task.step_ms / 1e3:.3g}"


def _train(task: Task, case: Result, cifar: Path) -> list[str]:
    words = (
        f"train experiment=cifar10 strategy={case['method']} lr={case['rate']} steps={case['steps']}"
        f" seed={case['seed']} network=home network.mbit={_mbit(task, case)} network.latency_ms={task.latency_ms}"
        f" network.step_ms={task.step_ms} network.all_means=false logger=none hydra.run.dir=run {task.options}"
        f" {case['options']} "
    )
    if case["method"] != SINGLE:  # forked workers share the images
        words += f" workers={case['workers']} strategy.start_method=fork"
    return [*words.split(), f"data.root={cifar.resolve()}"]


def _compare(task: Task, case: Result) -> list[str]:
    flags = (
        f"compare --methods {case['method']} --workers {max(case['workers'], 2)} --mbit {_mbit(task, case)}"
        f" --latency-ms {task.latency_ms} --step-ms {task.step_ms} --steps {case['steps']} --score {task.score}"
        " --mode min -o run"
    )
    arguments = f"--rate {case['rate']} --steps {case['steps']} --seed {case['seed']} {task.options} {case['options']}"
    return [*flags.split(), str(_SUPPORT / task.script), *arguments.split()]
