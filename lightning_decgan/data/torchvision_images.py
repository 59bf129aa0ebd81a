"""Any data set of images in torchvision, by the name of its class."""

from __future__ import annotations

import difflib
import functools
import importlib
import inspect
import json
import os
import pickle
import sys
import urllib.request
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import ImageOps
from torch import Tensor
from torch.utils.data import Dataset

from lightning_decgan.data import cifar
from lightning_decgan.data.base import ImageDataModule, check_channels, check_partition_labels
from lightning_decgan.data.images import InMemoryImages
from lightning_decgan.utils.locks import lock
from lightning_decgan.utils.temporary import changed


class TorchvisionImages(Dataset[tuple[Tensor, Tensor]]):
    """The images of one of torchvision's data sets, read when they are asked for."""

    is_random = False
    """So a resumed run need not read again what it has trained on."""

    def __init__(self, name: str, arguments: dict[str, Any], labels: Tensor, image_size: int, channels: int) -> None:
        self.name = name
        self.arguments = arguments
        self.labels = labels
        self.image_size = image_size
        self.channels = channels

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        image = open_dataset(self.name, self.arguments)[index][0].convert("L" if self.channels == 1 else "RGB")
        square = ImageOps.fit(image, (self.image_size, self.image_size))
        pixels = torch.from_numpy(np.atleast_3d(np.array(square))).permute(2, 0, 1).contiguous()
        return pixels / 127.5 - 1, self.labels[index]


class TorchvisionDataModule(ImageDataModule):
    """A data set of ``torchvision.datasets``. Its training part is split into training and validation images.

    CIFAR-10 needs no torchvision. Its ``root`` has the Python batches, their archive, or folders ``train/`` and
    ``test/`` with a folder for each class.

    Args:
        name: The class, such as SVHN, CelebA or LSUN.
        root: The folder with its files.
        channels: 1 for grey, 3 for RGB.
        labels: Whether to use its classes. For CelebA, an attribute's name gives two classes: without it and with it.
        arguments: More arguments of the class, as ``{"classes": ["bedroom_train"]}`` for LSUN.
        test_arguments: Those that open the test set; None: ``train=False`` or ``split="test"``.
        download: Download missing files before training.
        **settings: See :class:`ImageDataModule`.

    Example:
        >>> TorchvisionDataModule("CIFAR10", "data", download=True)  # doctest: +SKIP
    """

    def __init__(
        self,
        name: str,
        root: str | os.PathLike[str],
        *,
        channels: int = 3,
        labels: bool | str = True,
        arguments: Mapping[str, Any] | None = None,
        test_arguments: Mapping[str, Any] | None = None,
        download: bool = False,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        self.name = name.lower()
        self.channels = check_channels(channels)
        self.download = download
        self._class_name = name
        self._label_choice = labels
        self._arguments = {"root": str(Path(root).expanduser().absolute()), **(arguments or {})}
        test = test_arguments or _test_arguments(name, self._arguments)
        self._test_arguments = {**self._arguments, **test} if test else None
        self._labels: Tensor | None = None
        self.num_classes, self.class_names = None, None
        if not download:
            self._read_labels()  # so that missing files are an error before any worker starts

    def prepare_data(self) -> None:
        """Download missing files; Lightning calls this on one worker of each machine."""
        if self.download and not Path(self._arguments["root"]).is_file():  # the root may be an archive
            with _turn_in(Path(self._arguments["root"])):
                for arguments in filter(None, (self._arguments, self._test_arguments)):
                    # torchvision would wait for ever for a network that has gone, and other runs for this one.
                    impatient = functools.partial(urllib.request.urlopen, timeout=30)
                    with changed(urllib.request, urlopen=impatient):
                        open_dataset(self._class_name, arguments | {"download": True})

    def setup(self, stage: str | None = None) -> None:
        """See :meth:`ImageDataModule.setup`."""
        if self._labels is None:
            self._read_labels()
        super().setup(stage)

    def _read_labels(self) -> None:
        """Number the classes that occur from 0."""
        dataset = open_dataset(self._class_name, self._arguments)
        self._classes, self._labels = read_labels(dataset, self._label_choice).unique(return_inverse=True)
        if self._label_choice:
            names = getattr(dataset, "classes", None)
            if isinstance(self._label_choice, str):
                names = [f"not_{self._label_choice}", self._label_choice]
            self.class_names = tuple(_class_name(names[label] if names else label) for label in self._classes.tolist())
            self.num_classes = len(self.class_names)
        check_partition_labels(self)

    def load(self) -> TorchvisionImages | InMemoryImages:
        """Return the images of the part for training."""
        assert self._labels is not None
        return self._images_of(self._arguments, self._labels)

    def load_test(self) -> TorchvisionImages | InMemoryImages | None:
        """Return the images of the part for testing, if there is one."""
        if self._test_arguments is None:
            return None
        found = read_labels(open_dataset(self._class_name, self._test_arguments), self._label_choice)
        labels = torch.searchsorted(self._classes, found)
        return self._images_of(self._test_arguments, labels)

    def _images_of(self, arguments: dict[str, Any], labels: Tensor) -> TorchvisionImages | InMemoryImages:
        dataset = open_dataset(self._class_name, arguments)
        if isinstance(dataset, cifar.CIFAR10) and (self.channels, self.image_size, self.image_size) == cifar.SHAPE:
            return InMemoryImages(torch.from_numpy(dataset.pixels), labels)  # no step has to wait for Pillow
        return TorchvisionImages(self._class_name, arguments, labels, self.image_size, self.channels)


@contextmanager
def _turn_in(folder: Path) -> Iterator[None]:
    """Within the block no other run downloads into this folder: both would write the same file."""
    folder.mkdir(parents=True, exist_ok=True)
    unfinished = folder / ".download-unfinished"
    waiting = f"waiting for another process that downloads into {folder}"
    with lock(folder / ".downloading", on_wait=lambda: print(waiting, file=sys.stderr)):
        if unfinished.exists():
            warnings.warn(
                f"a download into {folder} was interrupted: if images or classes are missing, remove the folder"
                " that it was unpacking there, which torchvision takes for whole, and start again",
                stacklevel=2,
            )
        with suppress(OSError):  # a read-only folder may have all files already
            unfinished.touch()
        yield
        with suppress(OSError):
            unfinished.unlink()


def dataset_class(name: str) -> Any:
    """A class of ``torchvision.datasets``, or for CIFAR-10 this package's own."""
    if name == "CIFAR10":
        return cifar.CIFAR10
    try:
        datasets = importlib.import_module("torchvision.datasets")
    except (ImportError, RuntimeError) as error:  # the latter beside a torch that it was not built for
        raise ImportError(
            f"{name} needs torchvision, which cannot be imported ({error}): pip install"
            f" 'lightning-decgan[torchvision]', the version that was built for torch {torch.__version__}"
        ) from error
    if name not in datasets.__all__:
        near = ", ".join(difflib.get_close_matches(name, datasets.__all__, cutoff=0))
        raise ValueError(f"name must be a data set of torchvision, such as {near}, found {name!r}")
    return getattr(datasets, name)


class _Keys(pickle.Unpickler):
    """Loads plain values, and nothing that could run code."""

    def find_class(self, module: str, name: str) -> Any:
        """Refuse whatever is no plain value."""
        raise pickle.UnpicklingError(f"a list of keys would call {module}.{name}")


def open_dataset(name: str, arguments: dict[str, Any]) -> Any:
    """One of torchvision's data sets; the last two are kept open in each process."""
    return _open(name, json.dumps(arguments))


@functools.lru_cache(maxsize=2)  # lmdb, which LSUN uses, refuses to open a file twice
def _open(name: str, arguments: str) -> Any:
    cls = dataset_class(name)
    try:
        # torchvision unpickles LSUN's lists of keys, whoever has put them into the current folder.
        for keys in Path().glob("_cache_*") if name.startswith("LSUN") else ():
            with keys.open("rb") as file:
                _Keys(file).load()
        return cls(**json.loads(arguments))
    except ImportError:  # some need another package
        raise
    except Exception as error:  # each has errors of its own for missing and damaged files
        whose = "" if cls is cifar.CIFAR10 else "torchvision's "
        raise ValueError(f"{whose}{name} cannot be opened with {arguments}: {error}") from error


def read_labels(dataset: Any, choice: bool | str) -> Tensor:
    """The labels of all images, ``(n,)`` ``int64``; images are read only if the data set keeps its labels nowhere."""
    if not choice:
        return torch.zeros(len(dataset), dtype=torch.int64, device="cpu")
    names = list(getattr(dataset, "attr_names", []))
    if isinstance(choice, str) or names:
        if choice not in names:
            valid = f"False or an attribute of the images ({', '.join(names)})" if names else "True or False"
            raise ValueError(f"labels must be {valid} for this data set, found {choice!r}")
        return dataset.attr[:, names.index(choice)]
    if hasattr(dataset, "dbs"):  # LSUN has a database for each category
        return torch.repeat_interleave(torch.tensor([len(database) for database in dataset.dbs], device="cpu"))
    for attribute in ("targets", "labels", "_labels", "y"):
        if hasattr(dataset, attribute):
            labels = np.asarray(getattr(dataset, attribute))
            break
    else:
        pairs = getattr(dataset, "_samples", None) or (dataset[index] for index in range(len(dataset)))
        labels = np.array([int(label) for _, label in pairs])
    if labels.ndim == 2:  # QMNIST says more of each image; the class comes first
        labels = labels[:, 0]
    if (labels < 0).any():  # STL10's
        raise ValueError("labels must be False for a data set of which some images have no class")
    return torch.from_numpy(labels.astype(np.int64))


def _class_name(name: Any) -> str:
    """ImageNet has several names for each class; LSUN's tell the part of the data."""
    return str(name[0] if isinstance(name, tuple) else name).removesuffix("_train")


def _test_arguments(name: str, arguments: Mapping[str, Any]) -> dict[str, Any] | None:
    """What opens the part for testing, if ``arguments`` open the one for training."""
    parameters, *others = (inspect.signature(cls.__init__).parameters for cls in dataset_class(name).__mro__)
    if arguments.get("train", True) and any("train" in each for each in (parameters, *others)):  # EMNIST hands it on
        return {"train": False}
    if "split" in parameters and str(arguments.get("split", parameters["split"].default)).startswith("train"):
        only_validation = ("CLEVRClassification", "ImageNet", "Imagenette", "Places365")
        return {"split": "val" if name in only_validation else "test"}
    return None
