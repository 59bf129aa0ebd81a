"""`decgan train data=FOLDER`: a recipe made from the images in a folder and the machine. `choose` decides."""

from __future__ import annotations

import math
import os
import shlex
import textwrap
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra.core.config_store import ConfigStore
from omegaconf import OmegaConf

from lightning_decgan.cli.arguments import UsageError, one_line, usable_cores

RECIPE = "own_images"
LEAST_IMAGES, LEAST_IMAGES_A_CLASS = 64, 20
MOST_GROUPS, LEAST_IMAGES_A_GROUP = 32, 100
PARTS = {"train", "training", "val", "valid", "validation", "test", "testing"}
LOOKED_AT = 64
"""Images that are opened to learn what all are like."""


@dataclass(frozen=True)
class Folder:
    """What a recipe depends on.

    Args:
        images: about how many can be read.
        side_pixels: the shorter side of a typical image.
        is_grey: whether no image has colours.
        classes: how many; None without classes.
    """

    images: int
    side_pixels: int
    is_grey: bool
    classes: int | None


def choose(
    folder: Folder, cores: int, gpus: int, image_size: int | None = None, workers: int | None = None, model: str = ""
) -> dict[str, Any]:
    """The options that suit a folder and a machine, by their names on the command line.

    Args:
        folder: what is trained on.
        cores: of this machine.
        gpus: of this machine.
        image_size: if the user has set it.
        workers: if the user has set them.
        model: if the user has set it.

    Example:
        >>> options = choose(Folder(images=1448, side_pixels=64, is_grey=False, classes=None), cores=2, gpus=0)
        >>> options["image_size"], options["model"], options["workers"], options["batch_size"]
        (64, 'dcgan_spectral', 2, 32)
    """
    from lightning_decgan.data.image_folder import MOST_PREPARED_BYTES

    image_size = image_size or min(max(folder.side_pixels, 8), 64)
    workers = workers or gpus or min(cores, 4)
    channels = 1 if folder.is_grey else 3
    # Above 64 pixels R3GAN is ahead after the same time: benchmarks/equal_time.py. It needs smaller batches.
    is_r3gan = image_size > 64 and (not model or model.startswith("r3gan"))
    batch_size = max(1, (2048 // image_size if is_r3gan else 64) // (1 if gpus else workers))
    width = (64 if gpus else 16) // (1 if image_size <= 64 else 2)
    loaders = max(2, min(cores // workers, 8)) if gpus else 2  # a GPU would wait while photographs are decoded
    groups = min(MOST_GROUPS, folder.images // LEAST_IMAGES_A_GROUP)
    r3gan = {
        "model": "r3gan_small",
        "loss": "relativistic_pairing",
        "model.penalty_weight": round(image_size**2 / 2048),  # the squared slope falls with the number of pixels
        "lr": 1e-3,
    }
    return {
        "image_size": image_size,
        "channels": channels,
        "num_classes": folder.classes or (groups if groups > 1 else None),
        "model": "dcgan_spectral",
        "model.generator.width": width,
        "model.discriminator.width": width,
        "model.augment": "translation" if folder.images < 1000 else None,  # it slows learning
        "model.ema_decay": 0.998 if gpus else 0.995,
        # Hinge loss and a higher rate learn clothes faster, but drew nearly the same picture of a letter every time.
        "loss": "r1",
        "model.penalty_every_steps": 4,
        "lr": 5e-4,
        "lr_schedule": "linear",
        "data.num_workers": loaders if folder.images * channels * image_size**2 > MOST_PREPARED_BYTES else 0,
        "data.validation_fraction": 0.1 if folder.images < 100_000 else 0.01,  # each validation reads all of them
        "trainer": "gpu" if gpus else "cpu",
        "workers": workers,
        "batch_size": min(batch_size, folder.images * 4 // 5 // workers),
        "steps": 20_000 if gpus else 4000,
    } | (r3gan if is_r3gan else {})


def with_recipe(words: Sequence[str]) -> tuple[list[str], str]:
    """Puts a recipe in the place of `data=FOLDER`.

    Args:
        words: of the command line.

    Returns:
        The words for Hydra, and what to tell the user: what was found and what was chosen.

    Raises:
        UsageError: if `data` is neither a folder with enough images nor a data set.
    """
    from lightning_decgan.cli.config import config_dir, nearest

    typed = dict(word.lstrip("+").partition("=")[::2] for word in words)
    value = typed.get("data", "")
    known = sorted(path.stem for path in (config_dir() / "data").glob("*.yaml"))
    root = Path(os.path.expanduser(value)).absolute()  # Path's own minds ~photos, where no user has that name
    if not value or "resume" in typed or typed.keys() & {"--config-dir", "-cd"} or ("," in value and not root.is_dir()):
        return list(words), ""
    if value in known:
        hint = f"data={value} comes with the package; the folder is data=./{value}"
        return list(words), hint if root.is_dir() else ""
    if not root.is_dir():
        raise UsageError(
            f"data must be a folder of images or one of {', '.join(known)}, found {value}{nearest(value, known)}"
        )
    if "experiment" in typed:
        raise UsageError(
            f"data={value} brings a recipe of its own, found experiment={typed['experiment']} as well; to combine them:"
            f" data=image_folder {shlex.quote(f'data.root={value}')}"
        )
    folder, lines = look_at(root)
    import torch

    gpus = 0 if typed.get("trainer") == "cpu" else torch.cuda.device_count()
    given = {name: int(typed[name]) for name in ("image_size", "workers") if typed.get(name, "").isdecimal()}
    if typed.get("strategy") == "single" or "DECGAN_INVITATIONS" in os.environ:  # `decgan run` starts the others
        given["workers"] = 1
    share = os.environ.get("OMP_NUM_THREADS", "") if "DECGAN_INVITATIONS" in os.environ else ""  # of the cores
    cores = int(share) if share.isdecimal() else usable_cores()
    options = choose(folder, cores, gpus, model=typed.get("model", ""), **given)
    if "loss" in typed:  # the penalty's settings belong to the loss that was chosen
        options = {name: option for name, option in options.items() if not name.startswith("model.penalty")}
    groups = "${num_classes}" if folder.classes is None else None
    wanted = typed.get("num_classes", options["num_classes"])
    if groups and wanted not in (None, "null"):
        lines.append(f"{wanted} groups of similar images take the place of classes")
    values = OmegaConf.create({"data": {"root": str(root), "labels": groups is None, "groups": groups}})
    overrides = [{"override /data": "image_folder"}, {"override /callbacks": "no_scores"}]
    for name, option in options.items():
        if (config_dir() / name).is_dir():
            overrides.append({f"override /{name}": option})
        else:
            OmegaConf.update(values, name, option, force_add=True)
    node = OmegaConf.merge({"defaults": overrides}, values)
    ConfigStore.instance().store(RECIPE, node, "experiment", "_global_")
    chosen = [f"{name}={'null' if option is None else option}" for name, option in options.items() if name not in typed]
    lines += textwrap.wrap(f"chosen, and yours to set: {' '.join(chosen)}", 110, subsequent_indent="  ")
    return [f"experiment={RECIPE}" if word.startswith("data=") else word for word in words], "\n".join(lines)


def look_at(root: Path) -> tuple[Folder, list[str]]:
    """What is in a folder, also in words for the user."""
    from PIL import Image

    from lightning_decgan.data.image_folder import list_images
    from lightning_decgan.data.images import read_image

    names = [path.name for path in root.rglob("*.*")]
    others = [name for name in names if name.lower().endswith((".heic", ".heif", ".avif")) and name[0] != "."]
    advice = f"; {len(others)} images such as {others[0]} cannot be read: convert them to JPEG" if others else ""
    absent = [name for name in names if name.lower().endswith((".nextcloud", ".owncloud", ".icloud"))]
    advice += f"; {len(absent)} files such as {absent[0]} are yet to be downloaded from the cloud" if absent else ""
    try:
        paths = list_images(root)
    except FileNotFoundError as error:
        raise UsageError(f"data: {one_line(error)}{advice}") from error
    if len(paths) < LEAST_IMAGES:
        raise UsageError(
            f"data must have at least {LEAST_IMAGES} images, better thousands, found {len(paths)} in {root}{advice}"
        )
    sides, coloured, transparent = [], 0, False
    looked_at = paths[:: math.ceil(len(paths) / LOOKED_AT)]
    for path in looked_at:
        try:
            pixels = read_image(root / path, 16, 3)
        except ValueError:  # is told when all are read
            continue
        with Image.open(root / path) as image:
            sides.append(min(image.size))
            transparent |= image.has_transparency_data
        coloured += bool((pixels.amax(0) - pixels.amin(0)).max() > 0.1)
    if not sides:
        raise UsageError(f"data must have images that can be read, found none among {LOOKED_AT} of {root}")
    kind = "grey" if not coloured else "colour" if coloured == len(sides) else "colour and grey"
    size = " to ".join(map(str, sorted({min(sides), max(sides)})))
    lines = [f"{root.name}: {len(paths):,} {kind} images of {size} pixels, cut to squares"]
    if advice:
        lines.append(advice.removeprefix("; "))
    if transparent:
        lines.append("transparent pixels become white")
    sizes = Counter(path.partition("/")[0] if "/" in path else "" for path in paths)
    classes = None
    if len(sizes) > 1 and {name.lower() for name in sizes} <= PARTS:
        (largest, _), *_ = sizes.most_common()
        one = shlex.quote(f"data={root / largest}")
        lines.append(f"no classes: the folders are parts of a data set; to train on one: {one}")
    elif len(sizes) > 1 and "" in sizes:
        lines.append(f"no classes: {sizes['']} images lie beside the folders, not in the folder of a class")
    elif len(sizes) == 1 and len({path.split("/")[1] for path in paths if path.count("/") > 1}) > 1:
        inner = shlex.quote(f"data={root / next(iter(sizes))}")
        lines.append(f"no classes: there is one folder; for the folders in it as classes: {inner}")
    elif len(paths) < len(sizes) * LEAST_IMAGES_A_CLASS:
        lines.append(f"no classes: {len(sizes)} folders have {len(paths) / len(sizes):.0f} images each on average")
    elif len(sizes) > 1:
        classes = len(sizes)
        lines.append(textwrap.shorten(f"{classes} classes: {', '.join(sorted(sizes))}", 110, placeholder=" ..."))
        lines += [
            f"class {name} has only {count} images: the GAN will learn little of it"
            for name, count in sorted(sizes.items())
            if count < LEAST_IMAGES_A_CLASS
        ]
    images = len(paths) * len(sides) // len(looked_at)
    return Folder(images, sorted(sides)[len(sides) // 2], not coloured, classes), lines
