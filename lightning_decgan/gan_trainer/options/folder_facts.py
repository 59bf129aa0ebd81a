"""Looks at a folder of images, for the facts that a recipe depends on and the lines that describe it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from lightning_decgan.gan_trainer.options.parse import CommandLine
from lightning_decgan.gan_trainer.options.recipe import Folder, size_for
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.errors import UsageError, as_usage_error

if TYPE_CHECKING:
    from lightning_decgan.data.folder.contents import Contents

LEAST_IMAGES, LEAST_IMAGES_A_CLASS = 64, 20


def look_at(
    root: Path, shape: Mapping[str, str], line: CommandLine, run_classes: Sequence[str]
) -> tuple[Folder, list[str]]:
    """Return what is in a folder, also in words. `shape` may fix `image_size` and `channels`, and `line` the rest."""
    from lightning_decgan.data.base import check_channels
    from lightning_decgan.data.folder.contents import Contents
    from lightning_decgan.data.folder.sources import open_source
    from lightning_decgan.data.folder.survey import glance

    given = {name: int(shape[name]) for name in ("image_size", "channels") if shape.get(name, "").isdecimal()}
    known = ("labels", "value_range", "background", "encoding", "ignore_case")
    choices = {name: line.value(f"data.{name}") for name in known if f"data.{name}" in line.typed}
    with as_usage_error(ValueError, OSError, prefix="data: "):
        source = open_source(root)
        # The pixels are kept while all files are looked at, so that they are read once: guess how they are wanted.
        side_pixels, is_colour = glance(source)
        image_size = check_integer("image_size", given.get("image_size", size_for(side_pixels)), 8, 1024)
        contents = Contents(source, image_size, check_channels(given.get("channels", 3 if is_colour else 1)), **choices)
    if len(contents) < LEAST_IMAGES:
        reasons = "".join(f"; {text}" for text in contents.describe() if text.startswith("left out"))
        raise UsageError(
            f"data must have at least {LEAST_IMAGES} images, better thousands, found {len(contents)} in {root}{reasons}"
        )
    classes, lines = _classes(contents, is_asked_for="labels" in choices)
    names = [*(contents.class_names or ())]
    is_wanted = is_open_run() and choices.get("labels")
    if classes is None and names and (is_wanted or not {*names}.isdisjoint(run_classes)):
        # A single class, or classes of few images, are worth keeping where other sites have more.
        classes, lines = len(names), [*contents.describe(), *[f"1 class: {names[0]}"] * (len(names) == 1)]
    return Folder(len(contents), contents.side_pixels, contents.is_grey, classes), lines


def _classes(contents: Contents, is_asked_for: bool) -> tuple[int | None, list[str]]:
    """How many classes the GAN gets, and all lines about the folder."""
    import numpy as np

    from lightning_decgan.callbacks.sample_grid import MOST_NAMED_ROWS, row_names

    names = contents.class_names or ()
    if len(names) < 2:
        return None, contents.describe()
    if len(contents) < len(names) * LEAST_IMAGES_A_CLASS and not is_asked_for and not contents.table:
        first, *others = contents.describe(with_classes=False)
        few = f"{len(names):,} classes would have {len(contents) / len(names):.0f} images each on average"
        return None, [first, f"no classes: {few}; to keep them: data.labels=true", *others]
    sizes = zip(names, np.bincount(contents.labels).tolist(), strict=True)
    small = [
        f"class {name} has only {count} images: the GAN will learn little of it"
        for name, count in sizes
        if count < LEAST_IMAGES_A_CLASS
    ]
    more = [f"and so have {len(small) - 5} more classes"] * (len(small) > 5)
    legend = row_names(names)[1] if len(names) <= MOST_NAMED_ROWS else []
    return len(names), [*contents.describe(), *small[:5], *more, *legend]
