"""The jobs of `sizes.py`, and the process that measures them in its forks.

That process may have the package of an older checkout, so this file imports the package only inside its functions.
It makes the inputs in its current folder, outside the measurement.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import resource
import shutil
import signal
import socket
import sys
import tempfile
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from lightning.pytorch import LightningModule, Trainer
from PIL import Image
from torch.utils.data import DataLoader

PRELOADED = [
    *(
        f"lightning_decgan.{name}"
        for name in ("gan_trainer.commands.train", "strategy.gossip_strategy", "gan", "callbacks")
    ),
    *("lightning_decgan.gan_trainer.drawing.pictures", "torch._dynamo", "networkx", "cryptography.x509", "spake2"),
]
ONE_STEP = "data.labels=true workers=1 steps=1 strategy=single callbacks=no_scores logger=csv"
QUIET = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False, "enable_model_summary": False}
OUT_OF_MEMORY = 99  # an exit code
MOST_WORKER_SECONDS = 420  # on the wall clock: workers that cannot start may wait for half an hour


# ---- inputs ----


def made_once(make: Callable[..., None]) -> Callable[..., Path]:
    """Turn a function that fills a new folder into one that returns this folder, and fills it only the first time."""

    def folder_of(*arguments: Any) -> Path:
        folder = Path("-".join([make.__name__, *map(str, arguments)])).absolute()
        if not folder.exists():
            folder.mkdir()
            if code := wait_for(fork(partial(make, folder, *arguments)))[0]:
                raise RuntimeError(f"{folder.name} could not be made: exit code {code}")
        return folder

    return folder_of


@made_once
def photos(folder: Path, count: int, classes: int) -> None:
    """Write images of 16 pixels into a folder for each class."""
    random = np.random.default_rng(0)
    for number in range(count):
        path = folder / f"class{number % classes}" / f"{number}.png"
        path.parent.mkdir(exist_ok=True)
        Image.fromarray(random.integers(0, 255, (16, 16, 3), dtype=np.uint8)).save(path)


@made_once
def labelled(folder: Path, count: int) -> None:
    """Put images into one folder, with a table of their labels."""
    lines = ["file,label\n"]
    for path in sorted(photos(count, 10).glob("*/*.png")):
        os.link(path, folder / path.name)
        lines.append(f"{path.name},{path.parent.name}\n")
    (folder / "labels.csv").write_text("".join(lines))


@made_once
def packed(folder: Path, count: int, kind: str) -> None:
    """Write an archive of images."""
    shutil.make_archive(str(folder / "photos"), kind, photos(count, 10))


@made_once
def trained(folder: Path, count: int = 1000, classes: int = 10, width: int = 32) -> None:
    """Train a GAN for one step."""
    widths = f"model.generator.width={width} model.discriminator.width={width}"
    decgan(f"train {photos(count, classes)} {ONE_STEP} {widths} hydra.run.dir={folder}")


@made_once
def long_run(folder: Path, rows: int) -> None:
    """Write a run with so many rows of curves, and a grid of samples for every hundred of them."""
    shutil.copytree(trained(), folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("checkpoints"))
    values = np.random.default_rng(0).random((rows, 4))
    lines = [f"{step},{','.join(map(str, row))}\n" for step, row in enumerate(values)]
    (folder / "csv").mkdir(exist_ok=True)
    (folder / "csv/metrics.csv").write_text("step,d_loss,g_loss,d_real,d_fake\n" + "".join(lines))
    first, *_ = sorted(folder.glob("samples/step-*.png"))
    for step in range(100, rows + 1, 100):
        shutil.copy(first, folder / f"samples/step-{step:06d}-model.png")


@made_once
def sweep(folder: Path, runs: int) -> None:
    """Write the runs of a sweep over one option."""
    for number in range(runs):
        options = shutil.copytree(long_run(200), folder / str(number)) / "config.yaml"
        options.write_text(options.read_text().replace("\nsteps: 1\n", f"\nsteps: {number + 1}\n"))


@made_once
def saved(folder: Path, tensors: int) -> None:
    """Write a checkpoint after three steps."""
    trainer = Trainer(max_steps=3, enable_checkpointing=False, **QUIET)
    trainer.fit(ManyTensors(tensors, workers=1), DataLoader(torch.zeros(1000)))
    trainer.save_checkpoint(folder / "last.ckpt")


# ---- what is measured ----


def decgan(words: str) -> None:
    """Run a command in this process."""
    from lightning_decgan.cli.main import main

    sys.argv = ["decgan", *words.split()]
    sys.exit(main())


def read_images(root: Path) -> None:
    """Read a folder or an archive, and go through one epoch."""
    from lightning_decgan.data import ImageFolderDataModule

    data = ImageFolderDataModule(root, batch_size=64, image_size=16)
    data.prepare_data()
    data.setup()
    assert sum(len(images) for images, _ in data.train_dataloader())
    assert data.num_classes == 10


def show_status(workers: int) -> None:
    """Print what `decgan status` does for a run with one reachable machine, given that machine's answer."""
    from lightning_decgan.cli.commands.status import describe
    from lightning_decgan.peers.membership.members import Endpoint, Row, State

    table = []
    for number in range(workers):
        apart = tuple(range(2, workers + 1)) if number else ()
        endpoint = Endpoint(machine=str(number), host=str(number))
        table.append((Row(number + 1, number, State.ACTIVE, endpoint=endpoint, apart=apart), 0.0))
    print("\n".join(describe(table)))


class ManyTensors(LightningModule):
    """A model of small tensors, which checks that all workers take part in its steps."""

    def __init__(self, tensors: int, workers: int) -> None:
        super().__init__()
        self.workers = workers
        self.weights = torch.nn.ParameterList(torch.zeros(200) for _ in range(tensors))

    def training_step(self, batch: torch.Tensor, number: int) -> torch.Tensor:
        assert self.trainer.world_size == self.workers
        weights = torch.cat([*self.weights])
        return (weights * torch.randn_like(weights)).sum()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters())


def train_together(workers: int, tensors: int, has_checkpoint: bool = False, resumed: Path | None = None) -> None:
    """Train three steps in the workers of one `decgan run`."""
    from lightning_decgan.launch.description import Launch
    from lightning_decgan.launch.invitation import Invitation

    with socket.create_server(("127.0.0.1", 0)) as probe:
        Path("invitations").write_text(f"{Invitation(*probe.getsockname(), 'the-key-of-a-benchmark')}\n")

    def train(rank: int) -> None:
        from lightning_decgan.peers.rendezvous.meeting import disconnect

        options = {"min_workers": workers}  # or the run would begin after a minute, and late workers would join it
        launch = Launch(os.path.abspath("invitations"), "127.0.0.1", options, wait=600, may_begin=rank == 0)
        os.environ.update(launch.variables(), RANK=str(rank), LOCAL_RANK=str(rank))
        os.environ.update(WORLD_SIZE=str(workers), LOCAL_WORLD_SIZE=str(workers))
        signal.alarm(MOST_WORKER_SECONDS)
        torch.manual_seed(rank)
        steps = 6 if resumed else 3
        trainer = Trainer(
            strategy="decentralized_gossip", max_steps=steps, enable_checkpointing=has_checkpoint, **QUIET
        )
        trainer.fit(ManyTensors(tensors, workers), DataLoader(torch.zeros(1000)), ckpt_path=resumed)
        assert trainer.global_step == steps
        disconnect()

    children = [fork(partial(train, rank)) for rank in range(workers)]
    codes = [wait_for(child)[0] for child in children]
    sys.exit(max(codes))


class Job(NamedTuple):
    """`prepare(size)` makes the input, and returns a command or a function to measure. `unit` names the sizes."""

    sizes: tuple[int, int]
    unit: str
    prepare: Callable[[int], str | Callable[[], None]]


def archive_job(kind: str) -> Job:
    """Return the job that reads an archive of this kind."""
    return Job((1000, 10_000), "images", lambda size: partial(read_images, *packed(size, kind).iterdir()))


JOBS = {
    "train on a folder": Job((1000, 10_000), "images", lambda size: f"train {photos(size, 10)} {ONE_STEP}"),
    "train with classes": Job((100, 1000), "classes", lambda size: f"train {photos(2 * size, size)} {ONE_STEP}"),
    "read a label table": Job((1000, 10_000), "images", lambda size: partial(read_images, labelled(size))),
    "read a zip": archive_job("zip"),
    "read a tar": archive_job("tar"),
    "read a tar.gz": archive_job("gztar"),
    "sample a grid": Job((1000, 10_000), "images", lambda size: f"sample {trained()} -n {size} -o grid.png"),
    "sample to files": Job((1000, 10_000), "images", lambda size: f"sample {trained()} -n {size} -o files/"),
    "sample by class": Job((100, 1000), "classes", lambda size: f"sample {trained(2 * size, size)} --by-class"),
    "interpolate": Job((8, 80), "walks", lambda size: f"interpolate {trained()} --walks {size} -o walks.gif"),
    "evaluate": Job((1000, 10_000), "samples", lambda size: f"evaluate {trained()} --samples {size} --memorization"),
    "export": Job((32, 320), "channels", lambda size: f"export {trained(1000, 10, size)} -o generator.pt2"),
    "report a run": Job((2000, 20_000), "rows", lambda size: f"report {long_run(size)}"),
    "report a sweep": Job((6, 60), "runs", lambda size: f"report {sweep(size)}"),
    "timeline": Job((20, 200), "grids", lambda size: f"timeline {long_run(100 * size)}"),
    "status": Job((25, 250), "workers", lambda size: partial(show_status, size)),
    "plan": Job((25, 250), "workers", lambda size: f"plan --mbit 20 --workers {size}"),
    "topology, fixed": Job((200, 2000), "workers", lambda size: f"topology complete --workers {size}"),
    "topology, changing": Job((200, 2000), "workers", lambda size: f"topology one_peer_exponential --workers {size}"),
    "fit and save a checkpoint": Job((300, 3000), "tensors", lambda size: partial(train_together, 2, size, True)),
    "load a checkpoint and fit": Job(
        (300, 3000), "tensors", lambda size: partial(train_together, 2, size, False, saved(size) / "last.ckpt")
    ),
    "run local workers": Job((3, 32), "workers", lambda size: partial(train_together, size, 1)),
}


# ---- measuring ----


def fork(function: Callable[[], None]) -> int:
    """Call a function in a new process, and return the ID of that process."""
    if child := os.fork():
        return child
    code = 0
    try:
        function()
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException as error:
        traceback.print_exc()
        code = OUT_OF_MEMORY if isinstance(error, MemoryError) or "alloc" in str(error) else 1
    sys.stdout.flush()
    os._exit(code)


def wait_for(child: int) -> tuple[int, resource.struct_rusage]:
    """Return the exit code of a process as a shell has it, and what it and its children have used."""
    _, status, usage = os.wait4(child, 0)
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code, usage


def measure(name: str, size: int, gigabytes: float, seconds: int) -> dict[str, Any]:
    """Run a job in an empty folder with an empty cache, and return its time, its memory and why it has failed."""
    job = JOBS[name].prepare(size)

    def run(folder: str) -> None:
        os.chdir(folder)
        os.environ["DECGAN_CACHE_DIR"] = f"{folder}/cache"
        resource.setrlimit(resource.RLIMIT_DATA, (int(gigabytes * 1e9),) * 2)
        resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds + 1))
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        if isinstance(job, str):
            decgan(job)
        else:
            job()

    with tempfile.TemporaryDirectory() as folder:
        code, usage = wait_for(fork(partial(run, folder)))
    failures = {0: "", 2: "refused", OUT_OF_MEMORY: "out of memory", 128 + signal.SIGXCPU: "out of time"}
    failures[128 + signal.SIGALRM] = "never done"
    return {
        "seconds": round(usage.ru_utime + usage.ru_stime, 2),
        "megabytes": round(usage.ru_maxrss * 1024e-6),
        "failure": failures.get(code, f"exit code {code}"),
    }


def serve() -> None:
    """Answer each line of the standard input, which holds the arguments of `measure`."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    os.environ["DECGAN_CACHE_DIR"] = os.path.abspath("cache")
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()  # or the collector of each fork would touch, and so copy, every page
    for line in sys.stdin:
        print(json.dumps(measure(*json.loads(line))), file=answers, flush=True)


if __name__ == "__main__":
    serve()
