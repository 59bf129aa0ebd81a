"""What `lightning_decgan.data` once offered, and what it asked of a user's own DataModule."""

from __future__ import annotations

import gzip
import hashlib
import inspect
import math
import os
import zlib
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lightning_decgan import data
from lightning_decgan.data import ImageDataModule, InMemoryImages, TorchvisionDataModule
from lightning_decgan.data.image_folder import FolderImages
from lightning_decgan.legacy import folders, restore, split  # noqa: F401  # the last adds to ImageDataModule
from lightning_decgan.legacy.restore import Function
from lightning_decgan.utils.checks import check_integer

_IDX_TYPES = {0x08: ">u1", 0x09: ">i1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_SPLIT, _PARTITION = ("validation_fraction", "num_workers", "seed"), ("partition", "alpha", "partition_seed")
_ORDERS: dict[type, tuple[str, ...]] = {
    data.DigitsDataModule: ("batch_size", "image_size", *_SPLIT, *_PARTITION),
    data.FashionMNISTDataModule: ("root", "batch_size", "image_size", *_SPLIT, *_PARTITION),
    data.ImageFolderDataModule: (
        "root", "batch_size", "image_size", "channels", *_SPLIT, "labels", "name", *_PARTITION,
    ),
    TorchvisionDataModule: (
        "name", "root", "batch_size", "image_size", "channels", *_SPLIT, *_PARTITION, "labels", "arguments",
        "test_arguments", "download",
    ),
}  # fmt: skip


def read_idx(path: str | os.PathLike[str], *, maximum_bytes: int = 2**30) -> np.ndarray:
    """Read an idx file, plain or gzipped; a ValueError if it is damaged or its values take more than so many bytes."""
    with open(path, "rb") as raw:
        file = gzip.GzipFile(fileobj=raw) if raw.peek(2)[:2] == b"\x1f\x8b" else raw
        try:
            first, second, kind, dimensions = file.read(4)
            if first or second or kind not in _IDX_TYPES or not dimensions:
                raise ValueError("it does not begin with 00 00, a type and a number of dimensions")
            shape = np.frombuffer(file.read(4 * dimensions), ">u4", dimensions).tolist()
            dtype = np.dtype(_IDX_TYPES[kind])
            if (size := math.prod(shape) * dtype.itemsize) > maximum_bytes:
                raise ValueError(f"it announces {size} bytes, and {maximum_bytes} are allowed")
            return np.frombuffer(file.read(size + 1), dtype).reshape(shape).astype(dtype.newbyteorder("="))
        except (ValueError, EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise ValueError(f"{path} cannot be read as an idx file: {error}") from error


def _construct_in_order(cls: type, construct: Function, self: Any, *args: Any, **kwargs: Any) -> None:
    today = inspect.signature(construct).parameters.values()
    if len(args) >= sum(parameter.kind is parameter.POSITIONAL_OR_KEYWORD for parameter in today):  # with `self`
        args, kwargs = (), restore.by_name(cls.__name__, _ORDERS[cls], args, kwargs)
    construct(self, *args, **kwargs)


for _cls, _order in _ORDERS.items():
    restore.around(_cls, "__init__", order=_order)(partial(_construct_in_order, _cls))
_FOLDER = data.ImageFolderDataModule
restore.around(_FOLDER, "__init__", ["reader"], _ORDERS[_FOLDER])(folders.construct)


@restore.around(ImageDataModule, "__init__", ["maximum_image_size"])
def _construct(construct: Function, *args: Any, maximum_image_size: int | None = None, **kwargs: Any) -> None:
    call = inspect.signature(construct).bind(*args, **kwargs)
    given = call.arguments
    if given.get("alpha") is not None and given.get("partition", "iid") in ("iid", "by_label"):
        restore.warn("alpha without partition='dirichlet'", "alpha=None: it has no effect here")
        given["alpha"] = None
    construct(*call.args, **call.kwargs)
    if maximum_image_size is not None:
        restore.warn("ImageDataModule(maximum_image_size=...)", "a check of image_size in your subclass")
        check_integer("image_size", given["self"].image_size, 8, maximum_image_size)


def _with_labels(ask: Function, self: ImageDataModule, *args: Any, **kwargs: Any) -> Any:
    """The images of `load` once needed no attribute `labels`."""
    images: Any = self._images
    if images is not None and getattr(images, "labels", None) is None:
        restore.warn(f"{type(images).__name__} without the attribute labels", "a data set that has it")
        images.labels = [int(images[index][1]) for index in range(len(images))]
    return ask(self, *args, **kwargs)


for _name in ("labels", "split_digest"):
    restore.around(ImageDataModule, _name)(_with_labels)


@restore.method(FolderImages, "ImageDataModule.fingerprint")
@restore.method(InMemoryImages, "ImageDataModule.fingerprint")
def fingerprint(self: Any) -> str:
    """SHA-256 of all images and labels."""
    digest = hashlib.sha256(torch.as_tensor(self.labels).contiguous().numpy().data)
    if isinstance(self, InMemoryImages):
        digest.update(f"{tuple(self.images.shape)} {self.images.dtype}".encode())
        digest.update(self.images.contiguous().numpy().data)
    else:
        for path in self.paths:
            digest.update(os.fsencode(path) + hashlib.sha256((self.root / path).read_bytes()).digest())
    return digest.hexdigest()


restore.attribute(ImageDataModule, "test_dataset", "load_test()", lambda self: self.load_test())
restore.attribute(ImageDataModule, "train_labels", 'labels("train")', lambda self: self.labels("train"))
restore.attribute(TorchvisionDataModule, "dataset_name", "name", lambda self: self._class_name)
restore.attribute(TorchvisionDataModule, "root", "the folder that you gave", lambda self: Path(self._arguments["root"]))
restore.names(
    data,
    {
        "FolderImages": (folders.FolderImages, "ImageFolderDataModule(...).load()"),
        "IdxError": (ValueError, "ValueError"),
        "read_idx": (read_idx, "FashionMNISTDataModule"),
        "read_image": (folders.read_image, "ImageFolderDataModule"),
    },
)
