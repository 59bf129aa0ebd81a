"""A run on a folder of images goes on with the reader that it began with.

Today's reader finds more files, other classes and twins, and so holds other images back: an old run would be scored on
images that it has trained on. `ImageFolderDataModule(reader=1)` is that of version 0.1.0, `reader=2` that of
version 0.2.0. `split.py` tells from a checkpoint which it needs.
"""

from __future__ import annotations

import hashlib
import io
import os
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from lightning_decgan.compat.lightning_api import rank_zero_warn
from lightning_decgan.data import ImageFolderDataModule, InMemoryImages, image_folder
from lightning_decgan.data.folder import cache
from lightning_decgan.data.folder.survey import in_threads
from lightning_decgan.data.images import image_to_tensor, one_thread
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.restore import Function
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.files import cache_folder, write_bytes_atomically

FIRST, SECOND, TODAY = 1, 2, 3

_ENDINGS: dict[int, tuple[str, ...]] = {FIRST: (".png", ".jpg", ".jpeg", ".webp", ".bmp")}
_ENDINGS[SECOND] = (*_ENDINGS[FIRST], ".jfif", ".gif", ".tif", ".tiff")
_NO_DATA = {"$RECYCLE.BIN", "System Volume Information", "@eaDir", "lost+found"}


def read_image(path: str | os.PathLike[str], image_size: int, channels: int) -> Tensor:
    """Read an image file: upright, center-cropped, resized, in [-1, 1]. A ValueError names what cannot be read."""
    try:
        with Image.open(path, formats=("PNG", "JPEG", "WEBP", "BMP", "GIF", "TIFF")) as file:
            file.draft(None, (2 * image_size, 2 * image_size))
            file.load()
            with suppress(Exception):  # a good picture may have damaged metadata
                file.getexif()  # is remembered; written anew with the turned image, odd values would be an error
            file.info.pop("exif", None)
            return image_to_tensor(ImageOps.exif_transpose(file), image_size, channels)
    except Exception as error:  # damaged files raise anything
        raise ValueError(f"image {os.fspath(path)} cannot be read: {error}") from error


class FolderImages(image_folder.FolderImages):
    """Image files, read when they are asked for; their paths are relative to the folder."""

    def __init__(self, root: Path, paths: list[str], labels: list[int], image_size: int, channels: int) -> None:
        self.root, self.paths, self.labels, self.image_size, self.channels = root, paths, labels, image_size, channels

    def read(self, index: int) -> Tensor:
        """An image; raises a ValueError that names its file if it cannot be read."""
        return read_image(self.root / self.paths[index], self.image_size, self.channels)


def reader_of(data: object) -> int:
    """Which reader a DataModule has."""
    return getattr(data, "_reader", TODAY)


def switch(data: ImageFolderDataModule, reader: int, stage: str | None = None) -> None:
    """Give data an old reader. If it was set up, it is set up again, with the same groups."""
    if reader_of(data) != TODAY or reader == TODAY or not list_images(data.root, reader):
        return
    vars(data)["_reader"] = reader
    data._read_folder()
    if data._images is not None:
        groups, data.groups, data._images, data._fingerprint = data.groups, None, None, None
        data.setup(stage)
        data.groups = groups


def list_images(root: Path, reader: int) -> list[str]:
    """The files that a release took for images, as sorted relative paths."""
    paths: list[str] = []
    seen = {root.resolve(), *root.resolve().parents}
    for folder, subfolders, files in os.walk(root, followlinks=reader == SECOND):
        subfolders[:] = [name for name in sorted(subfolders) if not name.startswith(".")]
        if reader == SECOND:
            inner = {name: Path(folder, name) for name in subfolders if name not in _NO_DATA}
            subfolders[:] = [
                name
                for name, path in inner.items()
                if not (path / "config.yaml").exists() and path.resolve() not in seen
            ]
            seen.update(inner[name].resolve() for name in subfolders)
        prefix = Path(folder).relative_to(root)
        wanted = (name for name in files if name.lower().endswith(_ENDINGS[reader]) and not name.startswith("."))
        paths += [(prefix / name).as_posix() for name in wanted]
    return sorted(paths)


def class_folders(paths: Sequence[str], reader: int) -> list[str]:
    """The folders at the top in the order of their numbers; "" stands for images beside them."""
    form: Any = (lambda name: unicodedata.normalize("NFC", name)) if reader == SECOND else str
    return sorted(set(map(_top, paths)), key=lambda name: (form(name), name))


def _top(path: str) -> str:
    return path.rpartition("/")[0].partition("/")[0]


def construct(
    today: Function, self: ImageFolderDataModule, *args: Any, reader: int | None = None, **kwargs: Any
) -> None:
    """`ImageFolderDataModule` with the argument `reader`."""
    if reader is not None:
        vars(self)["_reader"] = check_integer("reader", reader, FIRST, TODAY)
    today(self, *args, **kwargs)


@restore.around(ImageFolderDataModule, "_read_folder")
def _read_folder(today: Function, self: Any) -> None:
    if (reader := reader_of(self)) == TODAY:
        return today(self)
    labels, value_range, background = self._choices
    if value_range is not None or background is not None or isinstance(labels, str):
        raise ValueError(
            "value_range, background and a name for labels need a new run, found one that an earlier release has begun:"
            " it reads its images as that release did"
        )
    if not (paths := list_images(self.root, reader)):
        raise FileNotFoundError(f"root must be a folder with images ({', '.join(_ENDINGS[reader])}), found {self.root}")
    names = class_folders(paths, reader) if labels else [""]
    if "" in names and len(names) > 1:
        raise ValueError(f"root must have its images in sub-folders or beside them, found both in {self.root}")
    numbers = {name: number for number, name in enumerate(names)}
    self.class_names = None if names == [""] else tuple(os.fsencode(name).decode(errors="replace") for name in names)
    self._value_range = None
    self.num_classes = None if names == [""] else len(names)
    self._files = FolderImages(
        self.root, paths, [numbers.get(_top(path), 0) for path in paths], self.image_size, self.channels
    )
    return None


@restore.around(ImageFolderDataModule, "load")
def _load(today: Function, self: Any) -> Any:
    if reader_of(self) == TODAY:
        return today(self)
    files = self._files
    return _prepared(files) if len(files) * self.channels * self.image_size**2 <= cache.MOST_PREPARED_BYTES else files


@restore.around(ImageFolderDataModule, "describe")
def _describe(today: Function, self: Any) -> list[str]:
    if reader_of(self) == TODAY:
        return today(self)
    return [f"{self.root.name}: {len(self._files):,} files, read as an earlier release did"]


def _prepared(files: FolderImages) -> InMemoryImages:
    """Those that can be read, from the file in the cache folder that version 0.2.0 has written too."""
    place = hashlib.sha256(repr((str(files.root), files.image_size, files.channels)).encode()).hexdigest()
    digest = hashlib.sha256(repr([(path, *_stamp(files.root / path)) for path in files.paths]).encode()).hexdigest()
    path = cache_folder("images") / f"{files.root.name}-{place[:16]}.pt"
    content: dict[str, Any] = {}
    with suppress(Exception):  # there is none yet, or it is damaged
        content = torch.load(path, mmap=True, weights_only=True)
    if content.get("digest") != digest:
        content = _read_all(files) | {"digest": digest}
        buffer = io.BytesIO()
        torch.save(content, buffer)
        with suppress(OSError):
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
            write_bytes_atomically(path, buffer.getbuffer())
    kept = content["kept"].tolist()
    images = InMemoryImages(content["images"], torch.tensor(files.labels)[kept])
    vars(images)["paths"] = [files.paths[index] for index in kept]
    if unread := sorted(set(files.paths).difference(vars(images)["paths"])):
        rank_zero_warn(f"left out {len(unread)} of {len(files)} images, as when the run began: {', '.join(unread[:5])}")
    return images


def _stamp(path: Path) -> tuple[int, int]:
    with suppress(OSError):
        found = path.stat()
        return found.st_size, found.st_mtime_ns
    return 0, 0


def _read_all(files: FolderImages) -> dict[str, Any]:
    images = torch.empty(len(files), files.channels, files.image_size, files.image_size, dtype=torch.uint8)

    def read(index: int) -> bool:
        with suppress(ValueError):
            images[index] = files.read(index).add(1).mul(127.5).round()
            return True
        return False

    with one_thread():
        kept = torch.tensor(list(in_threads(read, np.arange(len(files)), files.root))).nonzero()[:, 0]
    if not len(kept):
        raise ValueError(f"root must have images that can be read, found none among {len(files)} in {files.root}")
    return {"images": images[kept], "kept": kept}
