"""The built wheel works in environments of uv 0.10 and virtualenv 20, which have an import hook of their own.

`make test-environments` installs those two tools and runs this file.
"""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.distributed.workers import free_port

TOOLS = {
    "uv": ["uv", "venv", "--offline", "--no-config", "--no-project", "--python", sys.executable],
    "virtualenv": ["virtualenv", "--no-seed"],
}
NAMES_THE_STRATEGY = """
import sys
import lightning as L

assert any(type(finder).__module__ == "_virtualenv" for finder in sys.meta_path), "the tool's hook is missing"
for front_end in (L.Trainer, L.Fabric):
    strategy = front_end(strategy="decentralized_gossip", accelerator="cpu", devices=2).strategy
    print(sys.modules[type(strategy).__module__].__file__)
"""
WRITTEN_FOR_DDP = """
import lightning as L
from lightning.pytorch.demos.boring_classes import BoringModel

trainer = L.Trainer(strategy="ddp", accelerator="cpu", devices=2, max_steps=3, barebones=True)
trainer.fit(BoringModel())
print(trainer.global_step, "steps with", type(trainer.strategy).__name__)
"""


def output_of(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=200, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    output_of(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", folder, Path(__file__).parents[2])
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module", params=TOOLS)
def environment(request, wheel, tmp_path_factory):
    """A new environment that holds the wheel. It reads torch and all other libraries from the present one."""
    folder = tmp_path_factory.mktemp(request.param) / "environment"
    output_of(sys.executable, "-m", *TOOLS[request.param], folder)
    options = ["--offline", "--no-config", "--no-deps", "--python", folder]
    output_of(sys.executable, "-m", "uv", "pip", "install", *options, wheel)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))
    return folder


def run_in(environment, program, *arguments):
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return output_of(environment / "bin" / program, *arguments, cwd=environment.parent, env=variables)


def test_a_trainer_and_fabric_know_the_name_without_an_import(environment):
    files = run_in(environment, "python", "-c", NAMES_THE_STRATEGY).splitlines()
    assert [Path(file).name for file in files] == ["gossip_strategy.py", "fabric.py"]
    assert all(Path(file).is_relative_to(environment) for file in files)


def test_decgan_run_takes_a_script_over(environment):
    (environment.parent / "train.py").write_text(WRITTEN_FOR_DDP)
    options = ["--address", "127.0.0.1", "--port", str(free_port()), "--workers", "1"]
    assert "3 steps with DecentralizedGossipStrategy" in run_in(environment, "decgan", "run", *options, "train.py")
