"""`decgan sample`: images from a run, as a grid, class by class, worker by worker, or as files for a scorer."""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_decgan.cli.arguments import announce_torch, file, integer
from lightning_decgan.gan_trainer.arguments import RunParser
from lightning_decgan.gan_trainer.runs.folder import run_folder
from lightning_decgan.utils.errors import UsageError

if TYPE_CHECKING:
    from torch import Tensor

    from lightning_decgan.gan_trainer.runs.trained import TrainedModel

_MOST_SAMPLES, _MOST_IN_GRID = 100_000_000, 10_000


def main(argv: Sequence[str]) -> int:
    """Runs `decgan sample`."""
    arguments = _parse(argv)
    announce_torch("sample")
    from lightning_decgan.gan_trainer.runs.trained import load_trained

    trained = load_trained(arguments.run, trust_targets=arguments.trust_targets)
    how = {"seed": arguments.seed, "ema": not arguments.no_ema, "truncation": arguments.truncation}
    how["labels"] = trained.label(arguments.label)
    if arguments.site is not None:
        how["labels"] = trained.labels_of_site(arguments.site, arguments.samples)
    if not _is_grid(arguments):
        draw, name = _files, ""
    elif arguments.by_site:
        draw, name = _by_site, "sites.png"
    elif arguments.by_class:
        draw, name = _by_class, "classes.png"
    elif arguments.per_worker:
        draw, name = _per_worker, "workers.png"
    else:
        draw, name = _grid, "samples.png"
    path = arguments.output or run_folder(arguments.run) / name
    draw(trained, arguments, path, how)
    print(path)
    return 0


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = RunParser("sample", "Draw images from the averaged generator of a run, into its folder.")
    parser.add_model()
    what = parser.add_mutually_exclusive_group()
    what.add_argument(
        "-n", "--samples", type=integer(1, _MOST_SAMPLES), default=64, metavar="N", help="images (default: 64)"
    )
    what.add_argument("--by-class", action="store_true", help="a row for each class of a conditional GAN")
    what.add_argument("--by-site", action="store_true", help="a row for each site that had images of its own")
    what.add_argument(
        "--per-worker",
        action="store_true",
        help="a row for each worker's own generator, below the average of all workers",
    )
    parser.add_drawing()
    parser.add_argument("--site", metavar="NAME", help="draw only what this site has; it is named after its machine")
    parser.add_argument("--columns", type=integer(1, 1000), default=8, metavar="N", help="images in a row (default: 8)")
    parser.add_argument(
        "-o",
        "--output",
        type=_output,
        metavar="FILE",
        help="a .png for a grid (default: samples.png, classes.png, sites.png or workers.png in the run's folder);"
        " FOLDER/ for single PNG files; or a .npz for one array",
    )
    arguments = parser.parse_args(argv)
    is_grid = _is_grid(arguments)
    if not is_grid and (arguments.by_class or arguments.by_site or arguments.per_worker):
        parser.error("--by-class, --by-site and --per-worker draw a grid, so --output must end in .png")
    if is_grid and arguments.samples > _MOST_IN_GRID:
        parser.error(
            f"--samples must be at most {_MOST_IN_GRID} for a grid, found {arguments.samples}; write more with"
            " -o FOLDER/ or -o FILE.npz"
        )
    if arguments.by_class and arguments.label is not None:
        parser.error("--by-class draws all classes, --class one: use one of them")
    if (arguments.site is not None) + arguments.by_site + (arguments.label is not None) > 1:
        parser.error("--site, --by-site and --class each say what to draw: use one of them")
    return arguments


def _is_grid(arguments: argparse.Namespace) -> bool:
    return arguments.output is None or arguments.output.suffix.lower() == ".png"


def _output(text: str) -> Path:
    """The type of `--output`. A folder has no ending, and a slash tells it from a picture whose ending is missing."""
    path = file(text)
    is_folder = text.endswith(("/", os.sep)) or path.is_dir()
    if is_folder == (path.suffix.lower() in (".png", ".npz")):
        raise argparse.ArgumentTypeError(f"must end in .png, in .npz, or for a folder in a slash, found {text}")
    return path


def _grid(trained: TrainedModel, arguments: argparse.Namespace, path: Path, how: dict[str, Any]) -> None:
    from lightning_decgan.callbacks.sample_grid import image_grid, save_png
    from lightning_decgan.gan_trainer.drawn import check_picture_size, draw

    check_picture_size(trained.model, arguments.samples, "--samples, or write them with -o FOLDER/")
    save_png(image_grid(draw(trained.model, arguments.samples, **how), arguments.columns), path)


def _by_site(trained: TrainedModel, arguments: argparse.Namespace, path: Path, how: dict[str, Any]) -> None:
    sites = trained.table("--by-site").trained()
    rows = [(site.name, trained.labels_of_site(site.name, arguments.columns)) for site in sites]
    _draw_rows(trained, rows, arguments.columns, path, how)
    for site in sites:
        print(f"{site.name}: {site.weight / sum(each.weight for each in sites):.0%} of the samples")


def _by_class(trained: TrainedModel, arguments: argparse.Namespace, path: Path, how: dict[str, Any]) -> None:
    if trained.model.num_classes is None:
        raise UsageError(f"--by-class needs a conditional GAN, found one without classes in {trained.path}")
    names = dict(zip(trained.classes, trained.class_names, strict=False))
    labels = names if arguments.site is None else trained.table("--site").shares(arguments.site)
    rows = [(names[label], label) for label in labels]
    for line in _draw_rows(trained, rows, arguments.columns, path, how):
        print(line)


def _draw_rows(
    trained: TrainedModel, rows: Sequence[tuple[str, Any]], columns: int, path: Path, how: dict[str, Any]
) -> list[str]:
    """Draw rows with these names and labels, all from the same latents. Return the legend, if names need one."""
    from lightning_decgan.gan_trainer.drawn import check_picture_size, draw

    check_picture_size(trained.model, len(rows) * columns, "--columns, or choose one --class or --site")
    drawn = (draw(trained.model, columns, **how | {"labels": labels}) for _, labels in rows)
    first = next(drawn)
    # One tensor for all rows: a thousand small ones would keep the freed memory between them from being used again.
    images = first.repeat(len(rows), 1, 1, 1, 1)
    for number, row in enumerate(drawn, start=1):
        images[number] = row
    return _save_rows([*images], [name for name, _ in rows], path)


def _save_rows(rows: list[Tensor], names: Sequence[str], path: Path) -> list[str]:
    """Write rows of images with a name beside each. Return the legend, if names need one."""
    import torch

    from lightning_decgan.callbacks.sample_grid import image_grid, row_names, save_png, with_row_names

    save_png(with_row_names(image_grid(torch.cat(rows), len(rows[0])), names), path)
    _, legend = row_names(names)
    return legend


def _per_worker(trained: TrainedModel, arguments: argparse.Namespace, path: Path, how: dict[str, Any]) -> None:
    from lightning_decgan.gan_trainer.drawn import check_picture_size, draw

    check_picture_size(trained.model, (1 + len(trained.shards)) * arguments.columns, "--columns")
    consensus = draw(trained.model, arguments.columns, **how)
    own = {worker: draw(model, arguments.columns, **how) for worker, model in trained.worker_models()}
    names = ["consensus", *(f"worker {worker}" for worker in own)]
    _save_rows([consensus, *own.values()], names, path)
    for worker, images in own.items():
        distance = distance_from(consensus, images)
        print(f"worker {worker}: differs from the consensus {distance:.3f} times as much as two samples do")


def _files(trained: TrainedModel, arguments: argparse.Namespace, path: Path, how: dict[str, Any]) -> None:
    """Write single files or one array, with the class of each sample."""
    from lightning_decgan.gan_trainer.commands.sample_files import Classes, write_folder, write_npz
    from lightning_decgan.gan_trainer.drawn import BATCH_SIZE, drawn_batches
    from lightning_decgan.utils.terminal import with_progress

    count = arguments.samples
    batches = drawn_batches(trained.model, count, **how)
    write = write_npz if path.suffix.lower() == ".npz" else write_folder
    labels = trained.model.classes_in_turn(count) if how["labels"] is None else how["labels"]
    classes = None if labels is None else Classes.of(labels, count, trained.classes, trained.class_names)
    write(with_progress(batches, math.ceil(count / BATCH_SIZE), "batches of samples"), count, path, classes)


def distance_from(consensus: Tensor, own: Tensor) -> float:
    """How far a worker's images are from the consensus's of the same latents: 1 is as far as images of other latents.

    Example:
        >>> import torch
        >>> images = torch.randn(8, 1, 4, 4)
        >>> distance_from(images, images), round(distance_from(images, images.roll(1, 0)), 6)
        (0.0, 1.0)
    """
    between = float((consensus - consensus.roll(1, 0)).double().square().mean())
    return math.sqrt(float((consensus - own).double().square().mean()) / between) if between else math.nan
