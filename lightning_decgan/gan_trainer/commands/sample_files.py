"""Writes generated images for other programs to score: as single PNG files, or as one .npz. Memory stays flat."""

from __future__ import annotations

import csv
import itertools
import os
import shutil
import sys
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from torch import Tensor

from lightning_decgan.utils import label_table
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.files import replaced


class Classes(NamedTuple):
    """The class of each sample as a number from 0, and the name of each number."""

    numbers: np.ndarray
    names: Sequence[str]

    @classmethod
    def of(cls, labels: Tensor | int, count: int, all_labels: Sequence[int], names: Sequence[str]) -> Classes:
        """Number the labels that a model was given. `all_labels` has the label of each name, in ascending order."""
        return cls(np.broadcast_to(np.searchsorted(all_labels, np.asarray(labels)), count).astype(np.int64), names)


def write_folder(batches: Iterable[Tensor], count: int, folder: Path, classes: Classes | None = None) -> None:
    """Write `count` images as numbered PNG files. The folder must be empty, as a scorer reads all its files."""
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"--output must be a new or empty folder, found files in {folder}")
    folder.mkdir(parents=True, exist_ok=True)
    digits = len(str(count - 1))
    for number, pixels in enumerate(itertools.chain.from_iterable(_as_pixels(batches, count, folder))):
        Image.fromarray(pixels.squeeze(2) if pixels.shape[2] == 1 else pixels).save(folder / f"{number:0{digits}}.png")
    if classes is not None:
        rows = ((f"{number:0{digits}}.png", classes.names[its]) for number, its in enumerate(classes.numbers))
        _write_table(Path(f"{os.path.abspath(folder)}.labels.csv"), rows)


def _write_table(path: Path, rows: Iterable[tuple[str, str]]) -> None:
    """Write each file's class beside the folder, where no scorer takes the table for an image."""
    try:
        with replaced(path) as unfinished, unfinished.open("w", newline="", encoding="utf-8") as file:
            file.write(label_table.HEADER)
            csv.writer(file).writerows((name, label_table.escape(label)) for name, label in rows)
    except OSError as error:
        print(f"the classes cannot be written to {path}: {error.strerror}; an .npz has them inside", file=sys.stderr)
    else:
        print(f"the class of each file: {path}", file=sys.stderr)


def write_npz(batches: Iterable[Tensor], count: int, path: Path, classes: Classes | None = None) -> None:
    """Write `count` images as the uint8 array `arr_0` of shape (n, height, width, channels), whole or not at all.

    Their classes are `arr_1`, as for the evaluator of ADM, and `class_names` has the name of each.
    """
    with replaced(path) as unfinished, zipfile.ZipFile(unfinished, "w") as archive:
        with archive.open("arr_0.npy", "w", force_zip64=True) as file:
            for number, pixels in enumerate(_as_pixels(batches, count, path.parent)):
                if number == 0:
                    header = {"descr": "|u1", "fortran_order": False, "shape": (count, *pixels.shape[1:])}
                    np.lib.format.write_array_header_1_0(file, header)
                file.write(pixels.tobytes())
        if classes is not None:
            for name, array in (("arr_1", classes.numbers), ("class_names", np.array(classes.names, str))):
                with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                    np.lib.format.write_array(file, array, allow_pickle=False)


def _as_pixels(batches: Iterable[Tensor], count: int, folder: Path) -> Iterator[np.ndarray]:
    """Yield batches as uint8 (n, height, width, channels), rounded as for torch-fidelity's extractors."""
    for number, images in enumerate(batches):
        if images.ndim != 4 or images.shape[1] not in (1, 3):
            raise UsageError(f"the generator must draw images (n, 1 or 3, height, width), found {tuple(images.shape)}")
        if not images.isfinite().all():
            raise UsageError("the generator must draw finite values, found NaN or infinity: its training has diverged")
        if number == 0:
            _check_room(count * images[0].numel(), folder)
        yield images.float().cpu().clamp(-1, 1).add(1).mul(127.5).round().byte().permute(0, 2, 3, 1).numpy()


def _check_room(size_bytes: int, folder: Path) -> None:
    if size_bytes > (free_bytes := shutil.disk_usage(folder).free):
        raise UsageError(
            f"--samples needs up to {size_bytes / 1e9:.1f} GB, found {free_bytes / 1e9:.1f} GB free in {folder}"
        )
