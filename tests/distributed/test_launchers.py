"""One user's script, started in every way that Lightning knows: both players change on every worker."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.distributed.workers import free_port

pytestmark = pytest.mark.processes

BATCHES = 6

# A plain script: it does not know how it is started.
SCRIPT = '''
import json
import multiprocessing
import os
import signal
import sys
import time

import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.plugins.environments import LightningEnvironment

sys.path.insert(0, os.environ["REPOSITORY"])
from lightning_decgan.callbacks import BadParameters, FaultInjector
from tests.distributed.models import UsersGAN


class Note(Callback):
    """Writes a file per worker, from within the worker: a spawned one returns nothing."""

    def on_fit_start(self, trainer, module):
        with open(os.path.join(os.environ["FOLDER"], f"pid-{trainer.global_rank}.txt"), "w") as file:
            file.write(str(os.getpid()))
        torch.ones(1 << 20).sum()
        self.start = {name: p.detach().clone() for name, p in module.named_parameters()}

    def on_fit_end(self, trainer, module):
        if trainer.strategy.worker == 1:
            time.sleep(float(os.environ.get("SECONDS_AFTER", "0")))
        changed = [name for name, p in module.named_parameters() if not torch.equal(p, self.start[name])]
        with open(os.path.join(os.environ["FOLDER"], f"worker-{trainer.global_rank}.json"), "w") as file:
            json.dump({
                "changed": changed,
                "swaps": trainer.strategy.totals.swaps,
                "world_size": trainer.world_size,
                "node": trainer.node_rank,
                "local_rank": trainer.local_rank,
                "strategy": type(trainer.strategy).__name__,
                "norm": float(sum(p.detach().double().square().sum() for p in module.parameters())),
            }, file)


class LikeRays(LightningEnvironment):
    """Ray Train's environment: it knows of more workers than the Trainer."""

    def world_size(self):
        return int(os.environ["WORLD_SIZE"])

    def global_rank(self):
        return int(os.environ["RANK"])

    def set_world_size(self, size):
        pass

    def set_global_rank(self, rank):
        pass


if __name__ == "__main__":
    if "IN_BACKGROUND" in os.environ:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the workers inherit this
    with open(os.path.join(os.environ["FOLDER"], f"started-{os.environ.get('LOCAL_RANK', 0)}.txt"), "w") as file:
        file.write(str(os.getpid()))
    seed_everything(1)
    arguments = json.loads(os.environ["TRAINER"])
    if "LIKE_RAY" in os.environ:
        torch.distributed.init_process_group("gloo")  # as its workers do before they call the user's function
        arguments["plugins"] = [LikeRays()]
    faults = [BadParameters(0, step=1)] if "FAULT" in os.environ else []
    trainer = Trainer(**{
        "accelerator": "cpu", "max_epochs": 1, "limit_train_batches": 6, "logger": False, "enable_checkpointing": False,
        "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0, "limit_val_batches": 0,
        "callbacks": [Note(), FaultInjector(*faults)], **arguments,
    })
    gan = UsersGAN()
    torch.ones(1 << 20).sum()  # by several threads, which do not come along where workers are forked
    if "spawn" in arguments["strategy"]:
        gan.discriminator[0] = torch.nn.Linear(16, 24)  # torch refuses to pickle parametrized layers
    if "SLOW" in os.environ and "LOCAL_RANK" not in os.environ:
        gan.configure_callbacks = lambda: time.sleep(600)  # before the workers meet
    if "IN_A_PROCESS" in os.environ:  # as some do to get all memory back
        process = multiprocessing.get_context("fork").Process(target=trainer.fit, args=(gan,))
        process.start()
        process.join()
    else:
        trainer.fit(gan)
    if "LIKE_RAY" in os.environ:
        torch.distributed.destroy_process_group()
'''


class Run:
    """The script in a folder, and the processes started with it, none of which outlives the test."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.processes = folder, []
        (folder / "train.py").write_text(SCRIPT)

    def start(self, command: list[str], trainer: dict[str, Any], **variables: str) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM", "MASTER"))}
        environment |= {
            "REPOSITORY": str(Path(__file__).parents[2]), "FOLDER": str(self.folder), "OMP_NUM_THREADS": "1",
            "TRAINER": json.dumps(trainer),
        }  # fmt: skip
        output = (self.folder / f"output-{len(self.processes)}.txt").open("w")
        process = subprocess.Popen(
            [*command, str(self.folder / "train.py")],
            env=environment | variables,
            cwd=self.folder,
            stdout=output,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.processes.append(process)

    def finish(self, timeout_seconds: float = 600.0) -> dict[int, dict[str, Any]]:
        try:
            codes = [process.wait(timeout_seconds) for process in self.processes]
        finally:
            self.end()
        output = "\n".join(path.read_text() for path in sorted(self.folder.glob("output-*.txt")))
        assert codes == [0] * len(codes), output[-6000:]
        return {
            int(path.stem.removeprefix("worker-")): json.loads(path.read_text())
            for path in self.folder.glob("worker-*.json")
        }

    def end(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                os.killpg(process.pid, 9)
                process.wait()


def test_an_interactive_session_needs_no_other_name(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.start([sys.executable, "-i"], {"strategy": "decentralized_gossip", "devices": 2}, OMP_NUM_THREADS="4")
    _assert_trained(run.finish())


def _assert_trained(workers: dict[int, dict[str, Any]]) -> None:
    assert sorted(workers) == [0, 1]
    for worker in workers.values():
        assert worker["strategy"] == "DecentralizedGossipStrategy"
        assert worker["world_size"] == 2
        for player in ("generator.", "discriminator.", "ema."):
            changed = [name for name in worker["changed"] if name.startswith(player)]
            assert len(changed) >= 3, f"{player} {worker}"
        assert worker["swaps"] == BATCHES - 1, "overlapped, the last exchange is in flight when training ends"
    assert len({worker["norm"] for worker in workers.values()}) == 1, "fit ends with the average on every worker"


TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


@pytest.mark.parametrize(
    "name",
    [
        "decentralized_gossip",  # tests/cli/test_examples.py has it with new interpreters
        "decentralized_gossip_spawn",  # its workers are new interpreters in any case
        pytest.param("decentralized_gossip_fork", marks=pytest.mark.new_interpreters),
    ],
)
def test_lightning_starts_the_workers(tmp_path: Path, name: str) -> None:
    run = Run(tmp_path)
    # One of them has more to do than the other; whoever has spawned them waits for both.
    run.start([sys.executable], {"strategy": name, "devices": 2}, SECONDS_AFTER="7" if "_" in name[14:] else "0")
    _assert_trained(run.finish())


def test_a_script_may_train_in_a_process_of_its_own(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.start([sys.executable], {"strategy": "decentralized_gossip", "devices": 2}, IN_A_PROCESS="1")
    _assert_trained(run.finish())


def test_the_main_process_lets_the_others_finish_when_it_is_given_up(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.start([sys.executable], {"strategy": "decentralized_gossip", "devices": 3}, FAULT="1", SECONDS_AFTER="7")
    try:
        assert run.processes[0].wait(600) == 1
    finally:
        run.end()
    assert "evicted" in (tmp_path / "output-0.txt").read_text()
    assert [json.loads(path.read_text())["world_size"] for path in tmp_path.glob("worker-*.json")] == [2, 2]


def test_spawned_workers_do_not_outlive_the_process_that_started_them(tmp_path: Path) -> None:
    """A shell ignores SIGINT for what it starts in the background, and that is what torch sends to orphans."""
    run = Run(tmp_path)
    trainer = {"strategy": "decentralized_gossip_spawn", "devices": 2, "max_epochs": -1}
    run.start([sys.executable], trainer, IN_BACKGROUND="1")
    try:
        workers = [_read_number(tmp_path / f"pid-{worker}.txt") for worker in range(2)]
        assert all(map(_lives, workers))
        run.processes[0].kill()
        run.processes[0].wait()
        deadline = time.perf_counter() + 30.0
        while any(map(_lives, workers)) and time.perf_counter() < deadline:
            time.sleep(0.2)
        assert not any(map(_lives, workers))
        assert "The process that started this worker is gone" in (tmp_path / "output-0.txt").read_text()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(run.processes[0].pid, 9)


def test_a_worker_does_not_wait_for_a_first_one_that_is_gone_before_they_meet(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.start([sys.executable], {"strategy": "decentralized_gossip", "devices": 2}, SLOW="yes")
    try:
        deadline = time.perf_counter() + 500.0
        while "waits for worker 0 to gather" not in (tmp_path / "output-0.txt").read_text():
            assert time.perf_counter() < deadline
            time.sleep(0.2)
        waiting = _read_number(tmp_path / "started-1.txt")
        assert _lives(waiting)
        run.processes[0].kill()
        run.processes[0].wait()
        deadline = time.perf_counter() + 20.0
        while _lives(waiting) and time.perf_counter() < deadline:
            time.sleep(0.2)
        assert not _lives(waiting)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(run.processes[0].pid, 9)


def _read_number(path: Path) -> int:
    deadline = time.perf_counter() + 600.0
    while not (path.exists() and path.read_text()):
        assert time.perf_counter() < deadline, f"{path} was not written"
        time.sleep(0.1)
    return int(path.read_text())


def _lives(process: int) -> bool:
    try:
        return Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


@pytest.mark.new_interpreters
def test_torchrun_starts_the_workers(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.start([*TORCHRUN, "--standalone", "--nproc-per-node", "2"], {"strategy": "decentralized_gossip", "devices": 2})
    _assert_trained(run.finish())


def test_two_torchruns_are_two_nodes(tmp_path: Path) -> None:
    run, port, own_port = Run(tmp_path), free_port(), str(free_port())  # else next to a port that torch draws
    for node in range(2):
        run.start(
            [*TORCHRUN, "--nnodes", "2", "--nproc-per-node", "1", "--node-rank", str(node), "--rdzv-backend", "c10d",
             "--rdzv-endpoint", f"127.0.0.1:{port}", "--rdzv-id", "two-nodes"],
            {"strategy": "decentralized_gossip", "devices": 1, "num_nodes": 2}, DECGAN_PORT=own_port,
        )  # fmt: skip
    workers = run.finish()
    _assert_trained(workers)
    assert sorted(worker["node"] for worker in workers.values()) == [0, 1]
    assert [worker["local_rank"] for worker in workers.values()] == [0, 0]


def test_slurm_starts_the_workers(tmp_path: Path) -> None:
    run, port = Run(tmp_path), free_port()
    for task in range(2):
        run.start(
            [sys.executable],
            {"strategy": "decentralized_gossip", "devices": 1, "num_nodes": 2},
            SLURM_JOB_ID="4711", SLURM_JOB_NAME="gan", SLURM_NTASKS="2", SLURM_NTASKS_PER_NODE="1", SLURM_NNODES="2",
            SLURM_PROCID=str(task), SLURM_LOCALID="0", SLURM_NODEID=str(task), SLURM_NODELIST="127.0.0.1",
            MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port),
        )  # fmt: skip
    workers = run.finish()
    _assert_trained(workers)
    assert sorted(worker["node"] for worker in workers.values()) == [0, 1]


def test_ray_train_starts_the_workers(tmp_path: Path) -> None:
    run, port = Run(tmp_path), free_port()
    for worker in range(2):
        run.start(
            [sys.executable], {"strategy": "decentralized_gossip", "devices": 1},
            LIKE_RAY="1", RANK=str(worker), LOCAL_RANK=str(worker), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2",
            MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port),
        )  # fmt: skip
    _assert_trained(run.finish())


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
