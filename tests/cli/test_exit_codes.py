"""A script that ends by `SystemExit(1)` has failed, like one that raises an error. One that exits with 0 has not."""

import os
import subprocess
import sys

import pytest
import torch

from tests.distributed.workers import free_port

pytestmark = pytest.mark.processes

FOR_TORCHRUN = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(30):
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    if step == 3 and dist.get_rank() == 1:
        exec(sys.argv[1])
print("all steps are trained")
"""
FOR_FABRIC = """
import sys, torch
from lightning.fabric import Fabric
fabric = Fabric(accelerator="cpu")
fabric.launch()
model = torch.nn.Linear(2, 1)
model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.01))
fabric.backward(model(torch.ones(1, 2)).sum())
optimizer.step()
sys.exit(1)
"""
ON_TWO_NODES = """
import sys, torch
from lightning.fabric import Fabric
fabric = Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=1, num_nodes=2)
fabric.launch()
model = torch.nn.Linear(2, 1)
model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.01))
while fabric.world_size == 2:
    optimizer.step()
    if fabric.node_rank == 1:
        sys.exit(1)
"""
CATCHES_ITS_EXIT = """
import contextlib, sys, torch, threading
threading._register_atexit(lambda: print("failed:", hasattr(sys, "last_value")))
with contextlib.suppress(SystemExit):
    sys.exit(1)
"""
SAVES_AFTER_ITS_EXIT = """
import sys, torch
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel
class Exits(BoringModel):
    def on_train_batch_end(self, *_):
        if self.global_step == 3:
            sys.exit(0)
trainer = Trainer(strategy="decentralized_gossip", accelerator="cpu", max_steps=9, logger=False)
try:
    trainer.fit(Exits())
finally:
    trainer.save_checkpoint("exited.ckpt")
    print(f"the workers are {trainer.strategy.reduce(torch.ones(()), reduce_op='sum'):g}")
"""


def run(folder, source, *arguments, workers=1):
    (folder / "train.py").write_text(source)
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", "--address", "127.0.0.1"]
    command += ["--port", str(free_port()), "--workers", str(workers), "--restarts", "1", "train.py", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize(("line", "code"), [("raise SystemExit(0)", 0), ("sys.exit(1)", 1), ("raise SystemExit(1)", 1)])
def test_the_other_workers_of_a_script_for_torchrun_go_on_only_after_exit_code_0(tmp_path, line, code):
    ended = run(tmp_path, FOR_TORCHRUN, line, workers=2)
    assert (ended.returncode, "all steps are trained" in ended.stdout) == (code, not code), ended.stderr
    assert ("its script has failed with SystemExit" in ended.stderr) == bool(code)


def test_a_fabric_loop_that_exits_with_an_error_is_started_again(tmp_path):
    assert "ended with exit code 1; it is started again" in run(tmp_path, FOR_FABRIC).stderr


def test_a_fabric_loop_that_exits_with_an_error_has_failed_under_other_launchers_too(tmp_path):
    (tmp_path / "train.py").write_text(ON_TWO_NODES)
    shared = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "DECGAN_KEY": "secret"}
    options = {"cwd": tmp_path, "stderr": subprocess.PIPE, "text": True}
    nodes = [subprocess.Popen([sys.executable, "train.py"], env=shared | {"NODE_RANK": n}, **options) for n in "01"]
    first, _ = (node.communicate(timeout=100)[1] for node in nodes)
    assert "its script has failed with SystemExit" in first


def test_an_exit_that_the_script_catches_is_no_failure(tmp_path):
    assert "failed: False" in run(tmp_path, CATCHES_ITS_EXIT).stdout


def test_workers_that_all_exit_from_their_fit_meet_again_in_a_finally_block(tmp_path):
    ended = run(tmp_path, SAVES_AFTER_ITS_EXIT, workers=2)
    assert (ended.returncode, ended.stdout.count("the workers are 2")) == (0, 2), ended.stdout + ended.stderr
    assert torch.load(tmp_path / "exited.ckpt", weights_only=True)["global_step"] == 3
