"""Writes the files of a release into `files/RELEASE.zip`, with what that release makes of them in `expected.pt`.

    mkdir /tmp/release && git archive RELEASE | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release OMP_NUM_THREADS=1 python tests/promises/write_files.py RELEASE

Run it once for each new release. Files that are there are never written again. The tests import the programs from here.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGossipStrategy, OptimisticAdam, OuterNesterov, PowerGossip

FILES = Path(__file__).with_name("files")
WORK = Path("/tmp/decgan")  # checkpoints name the folder that they were written to
MID_EPOCH, END_OF_EPOCH, LAST_STEP = 6, 8, 12

CHECKPOINTS = {
    "epoch_end": (END_OF_EPOCH, {"outer": OuterNesterov(), "gossip_every": 2}),
    "int8": (MID_EPOCH, {"compression": "int8"}),
    "power_gossip": (MID_EPOCH, {"compression": PowerGossip(), "topology": "ring", "rounds": 2}),
    "sparse": (MID_EPOCH, {"compression": "sparse"}),
}
"""The step after which each is saved, and the settings of its strategy."""

RUN = (
    "data=image_folder", "data.root=images", "data.validation_fraction=0.25", "image_size=8", "channels=1",
    "num_classes=2", "workers=2", "batch_size=4", "validate_every_steps=4", "logger=csv", "optim=osgd",
    "model.generator_lr=0.05", "model.discriminator_lr=0.1", "model.generator.latent_dim=4", "model.generator.width=2",
    "model.discriminator.width=2", "strategy.start_method=fork", "trainer.log_every_n_steps=1",
    "callbacks.fidelity.features.epochs=1", "callbacks.fidelity.samples=16", "callbacks.fidelity.kernel_subset_size=8",
    "~callbacks.progress_bar",
)  # fmt: skip
"""A conditional GAN on a folder of images. The stored run has 4 steps, and an uninterrupted one 8."""


class Regression(LightningModule):
    """Four shuffled batches an epoch, with noise. In double precision, so that all processors agree."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)).double()
        self.seen: dict[int, dict[str, torch.Tensor]] = {}  # before each step: this worker's own values

    def on_train_batch_start(self, batch, batch_idx) -> None:
        states = self.trainer.optimizers[0].state.values()
        self.seen[self.global_step] = {
            "parameters": self.flat(),
            "moments": torch.cat([torch.zeros(0), *(state["exp_avg"].flatten() for state in states)]),
        }

    def flat(self) -> torch.Tensor:
        return nn.utils.parameters_to_vector(self.parameters()).detach().clone()

    def training_step(self, batch, batch_idx):
        (inputs,) = batch
        return (self.layers(inputs + torch.rand_like(inputs)) - inputs.sum(1, keepdim=True).sin()).square().mean()

    def validation_step(self, batch, batch_idx) -> None:
        self.training_step(batch, batch_idx)

    def configure_optimizers(self):
        return OptimisticAdam(self.parameters(), lr=0.02)


class Recorded(Regression):
    def on_fit_end(self) -> None:
        torch.save({"seen": self.seen, "final": self.flat()}, f"worker-{self.global_rank}.pt")


def fit(module: Regression, strategy: DecentralizedGossipStrategy, ckpt_path=None, callbacks=()) -> Trainer:
    data = TensorDataset(torch.arange(32 * 6, dtype=torch.float64).view(32, 6).cos())
    trainer = Trainer(
        strategy=strategy, accelerator="cpu", devices=2, max_epochs=LAST_STEP // 4, callbacks=list(callbacks),
        logger=False, enable_checkpointing=bool(callbacks), enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, DataLoader(data, 4, shuffle=True), DataLoader(data, 16), ckpt_path=ckpt_path)
    return trainer


def write_images(folder: Path) -> None:
    """Two classes of 24 images each, the same everywhere."""
    for number in range(48):
        (folder / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        pixels = (np.arange(64).reshape(8, 8) * (number + 3) + 100 * (number % 2)) % 256
        Image.fromarray(pixels.astype(np.uint8)).save(folder / "ab"[number % 2] / f"{number}.png")


def images_of(generator: nn.Module) -> torch.Tensor:
    with torch.no_grad():
        return generator.eval()(torch.arange(16.0).view(4, 4).sin(), torch.tensor([0, 1, 0, 1]))


def _write_checkpoint(name: str) -> list[dict]:
    step, settings = CHECKPOINTS[name]
    when = {"every_n_epochs": 2} if step == END_OF_EPOCH else {"every_n_train_steps": step}
    seed_everything(0)
    saver = ModelCheckpoint("all", "{step}", save_top_k=-1, enable_version_counter=False, **when)
    fit(Recorded(), DecentralizedGossipStrategy(start_method="fork", **settings), callbacks=[saver])
    Path("stored", name).mkdir(parents=True)
    for path in Path("all").glob(f"*step={step}.ckpt*"):
        path.rename(Path("stored", name, path.name))
    shutil.rmtree("all")
    workers = [torch.load(f"worker-{worker}.pt") for worker in range(2)]
    return [{"first": own["seen"][step], "last": own["seen"][LAST_STEP - 1], "final": own["final"]} for own in workers]


def _write_run() -> dict:
    from hydra.utils import instantiate

    from lightning_decgan.cli.main import COMMANDS, main
    from lightning_decgan.gan_trainer.runs.trained import load_trained

    write_images(Path("images"))
    for folder, steps in (("run", 4), ("uninterrupted", 8)):
        assert main(["train", *RUN, f"steps={steps}", f"hydra.run.dir={folder}"]) == 0
    trained = load_trained(Path("run/checkpoints/last.ckpt"))
    data = instantiate(trained.config["data"])
    data.setup("fit")
    weights = load_trained(Path("uninterrupted/checkpoints/last.ckpt")).model.parameters()
    expected = {
        "images": images_of(trained.model.ema_generator),
        "validation": list(data.val_dataset.indices),
        "final": nn.utils.parameters_to_vector(weights).detach(),
    }
    assert main(["sample", "run/checkpoints/last.ckpt", "-n", "4", "-o", "stored/samples.png"]) == 0
    if "export" in COMMANDS:
        assert main(["export", "run", "-o", "stored/generator.ckpt"]) == 0
    # Left out: what nothing reads again, and is large or names this machine's folders.
    unread = shutil.ignore_patterns(".hydra", "*best.ckpt*", "curves.png", "report.html", "train.log")
    shutil.copytree("run", "stored/run", ignore=unread)
    return expected


def main(release: str) -> None:
    from lightning_decgan.gossip import compression

    names = ("epoch_end", "sparse") if "Sparse" in compression.__all__ else ("epoch_end", "int8", "power_gossip")
    target = (FILES / release).absolute()
    assert not target.with_suffix(".zip").exists()
    WORK.mkdir()
    try:
        with contextlib.chdir(WORK):
            os.environ["DECGAN_CACHE_DIR"] = "cache"
            expected: dict = {name: _write_checkpoint(name) for name in names}
            torch.save(expected | {"run": _write_run()}, "stored/expected.pt")
            shutil.make_archive(str(target), "zip", "stored")
    finally:
        shutil.rmtree(WORK)


if __name__ == "__main__":
    main(sys.argv[1])
