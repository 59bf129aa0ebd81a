"""Reads CIFAR-10 without torchvision: from its Python batches, from their archive, or from folders of images.

Source: A. Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009.
"""

from __future__ import annotations

import hashlib
import io
import pickle
import tarfile
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import numpy as np
from PIL import Image

from lightning_decgan.data.folder.contents import Contents
from lightning_decgan.data.folder.sources import open_source
from lightning_decgan.utils.files import replaced
from lightning_decgan.utils.terminal import with_progress

URL = "https://www.cs.toronto.edu/~kriz/cifar-10-python.tar.gz"
MD5 = "c58f30108f718f92721af3b95e74349a"
CLASSES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
SHAPE = (3, 32, 32)

_BATCHES = "cifar-10-batches-py"
_TRAINING_FILES, _TEST_FILES = tuple(f"data_batch_{number}" for number in range(1, 6)), ("test_batch",)
_LARGEST_FILE_BYTES = 64 * 2**20  # a batch has 31 MB
_LAYOUTS = (
    f"the files data_batch_1 to data_batch_5 and test_batch, also in a folder {_BATCHES}; their archive"
    f" {Path(URL).name}; or folders train/ and test/ with a folder of images for each of the 10 classes"
)


class CIFAR10:
    """The training or the test images, with the arguments and the attributes of torchvision's class.

    Attributes:
        pixels: ``(n, 3, 32, 32)`` of ``uint8``.
        targets: the class of each image.
        classes: their names.
    """

    classes: Sequence[str] = CLASSES

    def __init__(self, root: str, train: bool = True, download: bool = False) -> None:
        place, names = Path(root), _TRAINING_FILES if train else _TEST_FILES
        folder = place / ("train" if train else "test")
        archive = place if place.is_file() else place / Path(URL).name
        if batches := next((each for each in (place / _BATCHES, place) if (each / names[0]).is_file()), None):
            self.pixels, self.targets = _join([_read_file(batches / name) for name in names])
        elif folder.is_dir() and not archive.is_file() and (not download or _has_class_folders(place)):
            self.pixels, self.targets, self.classes = _read_folder(folder)
        else:
            if download and not archive.exists():
                _download(archive)
            if not archive.is_file():
                raise FileNotFoundError(
                    f"root must have {_LAYOUTS}, found none of these. data.download=true fetches it"
                )
            self.pixels, self.targets = _join(_read_archive(archive, names))

    def __len__(self) -> int:
        return len(self.pixels)

    def __getitem__(self, index: int) -> tuple[Image.Image, int]:
        return Image.fromarray(self.pixels[index].transpose(1, 2, 0)), int(self.targets[index])


def _has_class_folders(root: Path) -> bool:
    """Whether `train` and `test` have ten folders each. Other data sets use these two names too."""
    return all(len([*root.glob(f"{part}/[!.]*/")]) == len(CLASSES) for part in ("train", "test"))


def _read_folder(folder: Path) -> tuple[np.ndarray, np.ndarray, Sequence[str]]:
    contents = Contents(open_source(folder), image_size=SHAPE[1], channels=SHAPE[0], labels="folders")
    names, pixels = contents.class_names or (), contents.pixels()
    if len(names) != len(CLASSES) or contents.side_pixels != SHAPE[1] or pixels is None or contents.warnings:
        found = f"{len(contents):,} images of {contents.side_pixels} pixels in {len(names)} classes in {folder}"
        raise ValueError("; ".join([f"root must have {_LAYOUTS}, found {found}", *contents.warnings]))
    return pixels, contents.labels, names


def _read_file(path: Path) -> tuple[np.ndarray, np.ndarray]:
    with path.open("rb") as file:
        return _read_batch(file, str(path))


def _read_archive(path: Path, names: Sequence[str]) -> list[tuple[np.ndarray, np.ndarray]]:
    """Read the named batches of a tar archive. Nothing is unpacked to the disk."""
    batches = {}
    try:
        with tarfile.open(path, "r|*") as archive:
            for member in archive:
                name = member.name.rpartition("/")[2]
                if name in names and member.isfile() and (file := archive.extractfile(member)):
                    batches[name] = _read_batch(file, f"{name} in {path}")
    except (tarfile.TarError, EOFError, OSError) as error:
        raise ValueError(f"root must have {_LAYOUTS}, found {path}, which is no whole archive ({error})") from error
    if missing := [name for name in names if name not in batches]:
        raise ValueError(f"root must have {_LAYOUTS}, found no {missing[0]} in {path}")
    return [batches[name] for name in names]


def _join(batches: Sequence[tuple[np.ndarray, np.ndarray]]) -> tuple[np.ndarray, np.ndarray]:
    pixels, labels = zip(*batches, strict=True)
    return np.concatenate(pixels), np.concatenate(labels)


class _Inert:
    """Stands in for one of NumPy's objects in a pickle, and only keeps what it is given."""

    def __init__(self, *arguments: Any) -> None:
        self.parts = arguments

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.parts = state


class _BatchReader(pickle._Unpickler):  # the one in C takes as much memory as a damaged file asks for
    """Reads plain values and the bytes of arrays. It calls none of the functions that a file names."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] == "numpy" and name in ("_reconstruct", "_frombuffer", "ndarray", "dtype"):
            return _Inert
        if (module, name) == ("_codecs", "encode"):  # Python 3 writes bytes this way for Python 2
            return lambda text, _: text.encode("latin-1")
        raise pickle.UnpicklingError(f"it would call {module}.{name}")


def _read_batch(file: IO[bytes], name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the pixels and the labels of one batch."""
    try:
        entries = _BatchReader(io.BytesIO(file.read(_LARGEST_FILE_BYTES)), encoding="bytes").load()
        batch = {key.decode() if isinstance(key, bytes) else key: value for key, value in entries.items()}
        labels, parts = np.array(batch["labels"], np.int64), batch["data"].parts
        if any(part is True or (isinstance(part, str) and part == "F") for part in parts):
            raise ValueError("its pixels are in Fortran's order")
        if labels.ndim != 1 or not ((labels >= 0) & (labels < len(CLASSES))).all():
            raise ValueError("its labels are not from 0 to 9")
        (content,) = (part for part in parts if isinstance(part, bytes | bytearray))
        return np.frombuffer(content, np.uint8).reshape(len(labels), *SHAPE), labels
    except Exception as error:  # damaged files raise anything
        raise ValueError(f"{name} is no batch of CIFAR-10: {type(error).__name__}: {error}") from error


def _download(path: Path) -> None:
    """Fetch the archive, whole or not at all."""
    digest = hashlib.md5(usedforsecurity=False)  # the authors publish no other checksum
    with replaced(path) as unfinished, unfinished.open("wb") as file:
        for piece in with_progress(_pieces(), None, "megabytes of CIFAR-10"):
            digest.update(piece)
            file.write(piece)
        if digest.hexdigest() != MD5:
            raise ValueError(f"{URL} must have the MD5 checksum {MD5}, found {digest.hexdigest()}")


def _pieces() -> Iterator[bytes]:
    with urllib.request.urlopen(URL, timeout=30) as answer:  # a fixed address
        while piece := answer.read(1_000_000):
            yield piece
