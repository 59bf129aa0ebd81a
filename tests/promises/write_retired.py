"""Writes `files/retired/RELEASE.zip`: runs with options that are gone, and on folders that are read otherwise today.

    mkdir /tmp/release && git archive RELEASE | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release OMP_NUM_THREADS=1 python tests/promises/write_retired.py RELEASE

Run it for the releases in the order of `RUNS`. Files that are there are never written again. Beside each run's options
and checkpoint, `expected.pt` has the class that the release gave each image, and what its generator drew.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image

RETIRED = Path(__file__).with_name("files") / "retired"
WORK = Path("/tmp/decgan")  # checkpoints name the folder that they were written to

_SMALL = (
    "data=image_folder", "data.validation_fraction=0.25", "image_size=8", "channels=1", "batch_size=2", "steps=2",
    "validate_every_steps=2", "logger=csv", "optim=osgd", "model.generator.latent_dim=4", "model.generator.width=2",
    "model.discriminator.width=2", "~callbacks.progress_bar",
)  # fmt: skip
_GOSSIP = "workers=2", "strategy.start_method=fork"
_ALONE = "strategy=single", "callbacks=no_scores"
_KILL = "{_target_:lightning_decgan.callbacks.Kill,worker:1,step:1000,delay_seconds:0}"

RUNS = {
    "830b7e6": {
        "umlauts": (
            *_SMALL, *_GOSSIP, "data.root=umlauts", "num_classes=2", "loss=relativistic_average",
            "model.generated_labels=batch", "strategy/compression=random_subset", "strategy.on_loss=raise",
            "strategy.rounds=2", "strategy.merge_rounds=true", "strategy.edges=gloo", "topology=ring",
            "callbacks.fidelity.features.epochs=1", "callbacks.fidelity.features.progress=false",
            "callbacks.fidelity.samples=16", "callbacks.fidelity.kernel_subset_size=4",
        ),
        "shards": (
            *_SMALL, *_GOSSIP, "data.root=shards", "num_classes=2", "callbacks=no_scores",
            "loss=relativistic_average_hinge", "model.generated_labels=uniform", "strategy/compression=power_gossip",
            "strategy.compression.iterations=2",
            f"callbacks.faults={{_target_:lightning_decgan.FaultInjector,_args_:[{_KILL}]}}",
        ),
    },
    "eadcbcb": {
        "parts": (
            *_SMALL, *_ALONE, "data.root=parts", "num_classes=2", "model=r3gan_small", "model.generator.max_width=2",
            "model.discriminator.max_width=2",
        ),
    },
    "01ea6f9": {
        "spelled": (
            *_SMALL, *_ALONE, "data.root=spelled", "num_classes=3", "~model.loss",
            "model.loss={_target_:lightning_decgan.gan.RelativisticAverage,base:hinge}",
        ),
    },
    "782cf10d": {
        "umlauts_resumed": ("resume=umlauts-run", "steps=+2"),
        "parts_resumed": ("resume=parts-run", "steps=+2"),
    },
}  # fmt: skip
"""The name of each run begins with that of its folder of images."""

EXPORTS = {"eadcbcb": ("parts",), "01ea6f9": ("spelled",), "782cf10d": ("umlauts", "parts", "spelled")}


def write_folders(root: Path) -> None:
    """Four folders of 24 images, the same everywhere."""
    folders = {
        "umlauts": ("A\N{COMBINING DIAERESIS}pfel", "Birnen"),  # as a Mac packs it; 0.1.0 sorted this one first
        "shards": ("00000", "00001"),
        "parts": ("train/cat", "train/dog", "val/cat", "val/dog"),
        "spelled": ("images",),
    }
    for name, subfolders in folders.items():
        for number in range(24):
            folder = root / name / subfolders[number % len(subfolders)]
            folder.mkdir(parents=True, exist_ok=True)
            pixels = (np.arange(64).reshape(8, 8) * (number + 3)) % 256
            Image.fromarray(pixels.astype(np.uint8)).save(folder / f"{number}.png")
    shutil.copy(root / "shards/00000/0.png", root / "shards/00000/0 (1).png")
    rows = [f"images/{number}.png,{('Cat', 'cat', 'dog')[number % 3]}" for number in range(24)]
    (root / "spelled/labels.csv").write_text("\n".join(["file,label", *rows]))


def facts_of(checkpoint: Path) -> dict:
    """The number of each image's class in a checkpoint's data, and images of its generator."""
    from hydra.utils import instantiate

    try:
        from lightning_decgan.gan_trainer.runs.trained import load_trained
    except ModuleNotFoundError:  # the releases that write these files had it elsewhere
        from lightning_decgan.runs.trained import load_trained

    trained = load_trained(checkpoint)
    data = instantiate(trained.config["data"])
    data.setup("fit")
    images = data.train_dataset.dataset
    generator = trained.model.ema_generator or trained.model.generator
    with torch.no_grad():
        drawn = generator(torch.arange(16.0).view(4, 4).sin(), torch.tensor([0, 1, 0, 1]))
    return {"classes": dict(zip(images.paths, map(int, images.labels), strict=True)), "images": drawn}


def _write(release: str) -> None:
    from lightning_decgan.cli.main import main

    write_folders(Path())
    for archive in RETIRED.glob("*.zip"):
        shutil.unpack_archive(archive, ".")
    Path("stored").mkdir()
    for name, words in RUNS[release].items():
        run = Path(f"{name}-run")
        assert main(["train", *words, f"hydra.run.dir={run}"]) == 0
        torch.save(facts_of(run / "checkpoints/last.ckpt"), run / "expected.pt")
        # Left out: what nothing reads again, and is large or names this machine's folders.
        unread = shutil.ignore_patterns(".hydra", "*best.ckpt*", "*.png", "*.gif", "report.html", "train.log")
        shutil.copytree(run, "stored" / run, ignore=unread)
    for name in EXPORTS.get(release, ()):
        assert main(["export", f"{name}-run", "-o", f"stored/{name}-{release}.ckpt"]) == 0
    shutil.make_archive(str(RETIRED / release), "zip", "stored")


if __name__ == "__main__":
    assert not (RETIRED / f"{sys.argv[1]}.zip").exists()
    WORK.mkdir()
    try:
        with contextlib.chdir(WORK):
            os.environ["DECGAN_CACHE_DIR"] = "cache"
            _write(sys.argv[1])
    finally:
        shutil.rmtree(WORK)
