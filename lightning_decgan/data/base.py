"""What all DataModules of images share: the split into training and validation, each worker's part, the loaders."""

from __future__ import annotations

import hashlib
import os
import unicodedata
import warnings
from abc import ABC, abstractmethod
from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, RandomSampler, Sampler, Subset

from lightning_decgan.compat.lightning_api import EVAL_DATALOADERS, LightningDataModule
from lightning_decgan.data.groups import Grouping, learn_groups
from lightning_decgan.data.on_device import DeviceBatches, LazySubset, fits_on
from lightning_decgan.data.partition import (
    Partition,
    Shard,
    ShardSampler,
    check_partition,
    dirichlet_shards,
    shards_by_label,
)
from lightning_decgan.data.processes import start_loader_process
from lightning_decgan.data.split import hold_back
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.checks import check_integer, check_number

_ON_THE_HOST = "on_before_batch_transfer", "transfer_batch_to_device"


class ImageDataModule(LightningDataModule, ABC):
    """A LightningDataModule with batches of ``(images, labels)``: NCHW ``float32`` in [-1, 1], and ``int64``.

    Attributes:
        name: Names the data in tables and cached files.
        channels: 1 (grey) or 3 (RGB).
        num_classes: None when there are no labels (they are then all 0).
        class_names: One name for each class, or None.

    Args:
        batch_size: Images in a batch of one worker.
        image_size: The side of the square images, in pixels.
        validation_fraction: The share of images that is held back.
        num_workers: Loader processes of each worker. With 0, images that are in memory are copied to an NVIDIA GPU
            once, if they take at most a tenth of its free memory.
        seed: Seeds the split.
        partition: ``"iid"`` splits all images among the workers anew every epoch, and is the only choice under
            ``decgan run``. With ``"by_label"`` each worker keeps some classes
            (:func:`~lightning_decgan.data.shards_by_label`), and with ``"dirichlet"`` a random share of each
            (:func:`~lightning_decgan.data.dirichlet_shards`). These two need labels, and turn on the strategy's
            ``site_correction``. All workers get equally many batches.
        alpha: Of "dirichlet", from 1e-6 (workers differ as much as possible) to 1e6 (all alike); None: 0.5.
        partition_seed: Of the partition; None: ``seed``.
        groups: Replace the labels by this many clusters of similar images, for a GAN with ``num_classes=groups``.
            Machines that have the same images find the same ones.
    """

    name: str
    channels: int
    num_classes: int | None
    class_names: tuple[str, ...] | None

    def __init__(
        self,
        batch_size: int = 64,
        image_size: int = 64,
        validation_fraction: float = 0.1,
        num_workers: int = 0,
        seed: int = 0,
        partition: Partition = "iid",
        alpha: float | None = None,
        partition_seed: int | None = None,
        groups: int | None = None,
    ) -> None:
        super().__init__()
        self.batch_size = check_integer("batch_size", batch_size, 1)
        self.image_size = check_integer("image_size", image_size, 8, 1024)
        self.num_workers = check_integer("num_workers", num_workers, 0)
        self.seed = check_integer("seed", seed, 0, 2**63 - 1)
        self.validation_fraction = check_number("validation_fraction", validation_fraction, "(0, 1)")
        check_partition(partition, alpha)
        self.partition: Partition = partition
        self.alpha = 0.5 if alpha is None else float(alpha)
        self.partition_seed = (
            self.seed if partition_seed is None else check_integer("partition_seed", partition_seed, 0)
        )
        self.groups = None if groups is None else check_integer("groups", groups, 2, 1024)
        self._grouping: Grouping | None = None
        self._images: Any = None
        self._fingerprint: str | None = None
        self._place: tuple[int, int] | None = None

    @abstractmethod
    def load(self) -> Any:
        """Return the images of training and validation, in the same order everywhere.

        Returns:
            A data set of ``(image, label)`` with an attribute ``labels``, one integer for each image.
        """

    def load_test(self) -> Any:
        """Return the images of a test set of its own, or None."""
        return None

    def setup(self, stage: str | None = None) -> None:
        """Load and split the images when it is called for the first time.

        Raises:
            ValueError: If there are too few images for the split.
        """
        if stage == "fit":
            self._place = None
        if self._images is None:
            check_partition_labels(self)
            images = self.load()
            count = len(images)
            held_back = max(1, round(count * self.validation_fraction))
            if held_back == count:
                raise ValueError(
                    f"validation_fraction={self.validation_fraction} of {count} images leaves none to train on"
                )
            is_held_back = hold_back(images, held_back, self.seed)
            self.val_dataset = Subset(images, np.flatnonzero(is_held_back).tolist())
            self.train_dataset = Subset(images, np.flatnonzero(~is_held_back).tolist())
            self._images = images
            if self.groups is not None:
                self._grouping = learn_groups(self.train_dataset, self.groups)

    def state_dict(self) -> dict[str, Any]:
        """The groups: a resumed GAN is told the same ones, also if there are more images now."""
        return {} if self._grouping is None else dict(vars(self._grouping))

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the groups of a checkpoint."""
        if self._grouping is not None:
            for name, tensor in state_dict.items():
                own = vars(self._grouping)[name]
                if own.shape == tensor.shape:  # else the networks differ too, which the strategy explains
                    own.copy_(tensor)  # in place, where loader processes see it

    def part(self, name: str) -> Any:
        """Return the images of a part, "train", "validation", "all" for both, or "test", after :meth:`setup`.

        Raises:
            ValueError: If the data has no such part.
        """
        if name == "test":
            images = self.load_test()
            if images is None:
                raise ValueError(f"part must be train, validation or all: {self.name} has no test images")
            return images
        return {"train": self.train_dataset, "validation": self.val_dataset, "all": self._images}[name]

    def labels(self, name: str) -> Tensor:
        """The labels of the images of a part in order, ``(n,)``, after :meth:`setup`."""
        images = self.part(name)
        if name in ("all", "test"):
            return torch.as_tensor(images.labels, device="cpu")
        return torch.as_tensor(self._images.labels, device="cpu")[images.indices]

    def shards(self, workers: int) -> list[Shard]:
        """Which images of ``train_dataset`` each of N workers trains on; with ``partition="iid"`` it is all of them.

        Raises:
            ValueError: If the images cannot be divided among so many workers.
        """
        if self.partition == "iid":
            return [np.arange(len(self.train_dataset))] * workers
        labels = self.labels("train").numpy()
        if self.partition == "by_label":
            return shards_by_label(labels, workers, self.partition_seed)
        return dirichlet_shards(labels, workers, self.partition_seed, self.alpha)

    def class_histograms(self, workers: int) -> list[list[int]]:
        """How many images of each class each of N workers trains on."""
        labels = self.labels("train").numpy()
        return [np.bincount(labels[shard], minlength=self.num_classes or 1).tolist() for shard in self.shards(workers)]

    def check_workers(self, workers: int) -> None:
        """Raise a ValueError if there is not at least one full batch for each of N workers, after :meth:`setup`."""
        count, needed = len(self.train_dataset), self.batch_size * workers
        if count < needed:
            raise ValueError(
                f"batch_size={self.batch_size} on {workers} workers needs at least {needed} training images, found"
                f" {count} in {self.name!r}"
            )
        self.shards(workers)

    def split_digest(self) -> str:
        """Digest of what decides which images are held back: their labels, names and twins, fraction and seed."""
        digest = hashlib.sha256(repr((len(self._images), self.validation_fraction, self.seed)).encode())
        digest.update(torch.as_tensor(self._images.labels, device="cpu").numpy().data)
        digest.update("\0".join(getattr(self._images, "paths", ())).encode(errors="surrogateescape"))
        if (twins := getattr(self._images, "twins", None)) is not None:
            digest.update(twins.data)
        return digest.hexdigest()

    def partition_digest(self) -> int:
        """A number of 53 bits that workers have in common if they split the same images in the same way."""
        parts = (self.split_digest(), self.partition, self.alpha, self.partition_seed)
        return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:8]) >> 11  # exact in floating point

    def fingerprint(self) -> str:
        """Digest of the split and of up to 256 images, spread evenly: tells other data, sizes and preprocessing."""
        if self._fingerprint is None:
            digest = hashlib.sha256(self.split_digest().encode())
            for row in np.linspace(0, len(self._images) - 1, min(len(self._images), 256)).astype(int).tolist():
                digest.update(self._images[row][0].contiguous().numpy().data)
            self._fingerprint = digest.hexdigest()
        return self._fingerprint

    def _place_key(self) -> str:
        """What tells this data from other data on the same machine, with no hash of any image or name."""
        root = os.path.expanduser(getattr(self, "root", None) or "")
        return f"{os.stat(root).st_ino if os.path.exists(root) else 0} {len(self.train_dataset)}"

    @property
    def same_for_all(self) -> list[str]:
        """What the gossip strategy compares between workers whose model has classes.

        Folders are numbered in the order of their names: if one has another name somewhere, others move there.
        """
        module = getattr(self.trainer, "lightning_module", None)
        names = () if getattr(module, "num_classes", None) is None or self._may_differ else names_of_classes(self)
        return [f"class {number}: {unicodedata.normalize('NFC', str(name))!r}" for number, name in enumerate(names)]

    @property
    def _may_differ(self) -> bool:
        """Whether the model has a table of classes, by which sites with other images train together."""
        return getattr(getattr(self.trainer, "lightning_module", None), "class_table", None) is not None

    def _loader(self, images: Any, *, train: bool = False, sampler: Sampler[int] | None = None) -> DataLoader:
        rank = 0 if self.trainer is None else int(self.trainer.global_rank)
        if train and sampler is None:
            sampler = _RandomOrder(images)
        collate: Any = None if self._grouping is None else self._grouping.collate
        device = None if self.trainer is None else self.trainer.strategy.root_device
        # Pinned memory belongs to a GPU, which a run on the CPU must not touch.
        pins = device is not None and device.type == "cuda"
        if train and device is not None and self._only_trainer_sees_batches() and fits_on(device, images):
            images = LazySubset(images.dataset, images.indices)
            collate, pins = DeviceBatches(images.dataset, device, self._grouping), False
        return DataLoader(
            images,
            batch_size=self.batch_size,
            sampler=sampler,
            drop_last=train,
            num_workers=self.num_workers,
            collate_fn=collate,
            persistent_workers=self.num_workers > 0,
            worker_init_fn=partial(start_loader_process, rank=rank) if self.num_workers else None,
            pin_memory=pins,
        )

    def _only_trainer_sees_batches(self) -> bool:
        """Whether a training batch goes to the device without passing a loader process or the user's code."""
        owners = self, getattr(self.trainer, "lightning_module", self)
        methods = [self.train_dataloader, *(getattr(each, name, None) for each in owners for name in _ON_THE_HOST)]
        packages = {str(getattr(method, "__module__", "")).partition(".")[0] for method in methods}
        return not self.num_workers and packages <= {"lightning_decgan", "lightning", "pytorch_lightning"}

    def train_dataloader(self) -> DataLoader:
        """Shuffled batches of exactly ``batch_size`` training images."""
        if self._place is None:
            # Kept for one fit: when workers are lost, those left must go on with the same number of batches.
            trainer = self.trainer
            self._place = (0, 1) if trainer is None else (trainer.global_rank, trainer.world_size)
        worker, workers = self._place
        self.check_workers(workers)
        if self.partition == "iid":  # Lightning adds its DistributedSampler
            return self._loader(self.train_dataset, train=True)
        if self.trainer is None:
            warnings.warn(
                f"partition={self.partition!r} has no effect on a loader that is given to the Trainer: give it the"
                " DataModule itself (datamodule=...)",
                stacklevel=2,
            )
        if is_open_run():
            raise ValueError(
                f"partition must be 'iid' under decgan run, whose workers change, found {self.partition!r}"
            )
        if self.trainer is not None and getattr(self.trainer.strategy, "pace", None) == "own":
            raise ValueError(
                f"partition must be 'iid' with pace='own', where the images of fast workers would count more, found"
                f" {self.partition!r}"
            )
        shards = self.shards(workers)
        if len(shards[worker]) < self.batch_size:
            warnings.warn(
                f"partition={self.partition!r} gives worker {worker} only {len(shards[worker])} training images: they"
                f" are repeated within a batch of {self.batch_size}",
                stacklevel=2,
            )
        seed = int(os.environ.get("PL_GLOBAL_SEED", "0"))  # as for Lightning's own samplers
        return self._loader(self.train_dataset, train=True, sampler=ShardSampler(shards, worker, seed))

    def val_dataloader(self) -> EVAL_DATALOADERS:
        """The validation images in order, or in one fixed random order if ``limit_val_batches`` takes only a part."""
        return self._evaluation_loader(self.val_dataset, getattr(self.trainer, "limit_val_batches", 1.0))

    def test_dataloader(self) -> EVAL_DATALOADERS:
        """The test images, or the validation images if there are none, ordered as in :meth:`val_dataloader`."""
        images = self.load_test() or self.val_dataset
        return self._evaluation_loader(images, getattr(self.trainer, "limit_test_batches", 1.0))

    def _evaluation_loader(self, images: Any, limit: float) -> DataLoader:
        """Folders are read class by class, so the first batches would lack most classes if they were in order."""
        if isinstance(limit, int) or limit < 1:  # for Lightning, 1 is one batch and 1.0 is all of them
            order = torch.randperm(len(images), generator=torch.Generator().manual_seed(self.seed), device="cpu")
            images = Subset(images, order.tolist())
        return self._loader(images)


class _RandomOrder(RandomSampler):
    """Shuffles on the CPU. torch's own sampler fails if a GPU is the default device."""

    def __iter__(self) -> Iterator[int]:
        with torch.device("cpu"):
            order = [*super().__iter__()]
        yield from order


def names_of_classes(datamodule: object) -> tuple[str, ...]:
    """What the classes in the batches of any DataModule are called; none where it does not say."""
    names = getattr(datamodule, "class_names", None)
    return () if names is None or getattr(datamodule, "groups", None) else tuple(map(str, names))


def check_channels(channels: int) -> int:
    """Return ``channels`` if it is 1 or 3."""
    if channels not in (1, 3):
        raise ValueError(f"channels must be 1 (grey) or 3 (RGB), found {channels!r}")
    return channels


def check_partition_labels(data: ImageDataModule) -> None:
    """Raise a ValueError if images without labels are to be divided by label."""
    if data.partition != "iid" and data.num_classes is None:
        raise ValueError(f"partition must be 'iid' for {data.name!r}, which has no labels, found {data.partition!r}")
