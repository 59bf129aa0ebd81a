"""A run on a folder of images keeps the validation images that it began with.

Version 0.1.0 drew them by a permutation; now the files' names choose them. And each release has listed other
files, which `folders.py` brings back. Otherwise an old run would be scored on images that it has trained on.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch.utils.data import Subset

from lightning_decgan.data import ImageDataModule, ImageFolderDataModule
from lightning_decgan.legacy import folders, restore
from lightning_decgan.legacy.restore import Function

KEY = "folder_reader"
"""In checkpoints: the reader that their run began with."""

MERGES_KEY = "merges_spellings"
"""In the checkpoints of releases that take "Cat" and "cat" in a table for one class."""

_PERMUTED = "permuted_split"


def reader_in(checkpoint: Mapping[str, Any]) -> int:
    """The reader of a checkpoint's run. `given_as_objects` came with version 0.2.0."""
    if KEY in checkpoint:
        return checkpoint[KEY]
    if _PERMUTED in checkpoint or ("batches_seen" in checkpoint and "given_as_objects" not in checkpoint):
        return folders.FIRST
    return folders.SECOND if "batches_seen" in checkpoint or "decgan" in checkpoint else folders.TODAY


def options_with(reader: int, options: Mapping[str, Any]) -> dict[str, int]:
    """What to add to the options of a DataModule, so that it never reads the folder in today's way."""
    is_folder = str(options.get("_target_")).endswith(".data.ImageFolderDataModule")
    return {"reader": reader} if is_folder and reader != folders.TODAY else {}


def spelling_of(checkpoint: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, bool]:
    """What to add to the options of a DataModule, so that "Cat" and "cat" stay two classes if they were."""
    is_folder = str(options.get("_target_")).endswith(".data.ImageFolderDataModule")
    is_older = checkpoint.get(KEY) == folders.TODAY and not checkpoint.get(MERGES_KEY)
    return {"ignore_case": False} if is_folder and is_older and options.get("ignore_case") is None else {}


def keep_spellings_apart(data: ImageFolderDataModule, classes: int, stage: str | None) -> bool:
    """Let "Cat" and "cat" be two classes if the data then has so many; returns whether it has."""
    encoding, ignore_case = data._spelling
    if ignore_case is not None or folders.reader_of(data) != folders.TODAY or not data._contents.table:
        return False
    apart = copy.copy(data)
    apart._spelling = encoding, False
    apart._read_folder()
    if apart.num_classes != classes:
        return False
    vars(data).update(vars(apart), _images=None, _fingerprint=None)
    if apart._images is not None:
        data.setup(stage)
    return True


def keep(data: ImageDataModule, reader: int, stage: str | None = None) -> None:
    """Give data that is set up the files and the split of a release."""
    if isinstance(data, ImageFolderDataModule):
        folders.switch(data, reader, stage)
    elif reader == folders.FIRST:
        _permute(data)


def save(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Note the reader of the Trainer's data."""
    data = getattr(trainer, "datamodule", None)
    checkpoint[KEY] = folders.FIRST if hasattr(data, _PERMUTED) else folders.reader_of(data)
    checkpoint[MERGES_KEY] = True
    strategy = getattr(trainer, "strategy", None)
    if getattr(strategy, "is_open", False) or getattr(strategy, "may_have_sites", False):  # each site has its reader
        from lightning_decgan.strategy.data.own_data import FOR_OTHER_SITES

        checkpoint.setdefault(FOR_OTHER_SITES, {}).update({KEY: None, MERGES_KEY: None})


def load(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Give the Trainer's data what the checkpoint's run had."""
    data = getattr(trainer, "datamodule", None)
    if isinstance(data, ImageDataModule):
        keep(data, reader_in(checkpoint), trainer.state.fn)


def _permute(data: ImageDataModule) -> None:
    if hasattr(images := data._images, "paths"):  # other data is split as it always was
        order = torch.randperm(len(images), generator=torch.Generator().manual_seed(data.seed)).tolist()
        held_back = len(data.val_dataset)
        data.val_dataset = Subset(images, sorted(order[:held_back]))
        data.train_dataset = Subset(images, sorted(order[held_back:]))
        vars(data)[_PERMUTED] = True


@restore.around(ImageDataModule, "setup")
def _setup(setup: Function, self: ImageDataModule, stage: str | None = None) -> None:
    setup(self, stage)
    if folders.reader_of(self) == folders.FIRST and not hasattr(self, _PERMUTED):
        _permute(self)


@restore.around(ImageDataModule, "fingerprint")
def _fingerprint(find: Function, self: ImageDataModule) -> str:
    """Another one for the old split: features of real images are cached by it."""
    return find(self)[::-1] if hasattr(self, _PERMUTED) else find(self)
