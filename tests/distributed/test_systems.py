"""macOS and Windows, as far as Linux can stand in for them: `tests/systems.py` takes away the names that they lack."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.distributed.workers import free_port

pytestmark = [pytest.mark.processes, pytest.mark.new_interpreters]

SCRIPT = """
import importlib, pkgutil, sys
from pathlib import Path
from tests.systems import pretend

pretend(sys.argv[1], "lightning torch._dynamo torch.distributed.nn sklearn.datasets matplotlib.pyplot hydra spake2")
import lightning_decgan
from lightning.pytorch.trainer.connectors import signal_connector
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning_decgan.gan_trainer.callbacks.stopping import SaveAndStop, StopOnSignals

for module in pkgutil.walk_packages(lightning_decgan.__path__, "lightning_decgan."):
    importlib.import_module(module.name)

if sys.platform == "win32":  # Lightning has chosen its way at its import, and asks the real system for its signals
    signal_connector._IS_WINDOWS, signal_connector._SignalConnector._get_current_signal_handlers = True, dict
model, stopper = BoringModel(), SaveAndStop(Path("stopped.ckpt"))
trainer = Trainer(strategy="decentralized_gossip", accelerator="cpu", devices=2, max_steps=20, callbacks=[stopper])
with StopOnSignals(stopper, None):
    trainer.fit(model)
trainer.save_checkpoint("end.ckpt")
Path(f"end-{trainer.global_rank}").write_text(f"{trainer.world_size} {model.layer.weight.tolist()}")
"""


@pytest.mark.parametrize(("platform", "is_open"), [("darwin", False), ("win32", True)])
def test_the_package_is_imported_and_two_workers_train(tmp_path, platform, is_open):
    (tmp_path / "script.py").write_text(SCRIPT)
    run = f"-m tests.systems {platform} lightning_decgan.cli.main run --address 127.0.0.1 --restarts 0 --workers 2"
    run += f" --port {free_port()}"  # it does not see which ports the commands of other tests have reserved on Linux
    command = [sys.executable, *run.split() * is_open, "script.py", platform]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stderr
    first, second = (file.read_text() for file in tmp_path.glob("end-*"))
    assert (first, first[0]) == (second, "2")
    assert (tmp_path / "end.ckpt").is_file()
