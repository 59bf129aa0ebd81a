"""What a checkpoint remembers of a folder's images, and how its classes are found again after they were renamed."""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.data.folder.contents import Contents

IMAGES_KEY = "decgan_images"

_DIGESTS_A_CLASS, _FILES = 16, 3


@dataclass(frozen=True)
class ImageRecord:
    """A few facts about the images of a folder. They stay at their site, and are not exported.

    Attributes:
        count: the number of images.
        digest: of all their pixels.
        is_grey: whether none has colours.
        files: the paths of a few, relative to the folder.
        classes: for each class, the digests of a few of its images.
    """

    count: int
    digest: str
    is_grey: bool
    files: list[str]
    classes: list[list[str]]

    @classmethod
    def of(cls, data: object) -> ImageRecord | None:
        """Return the record of a DataModule; None unless it reads a folder."""
        if (contents := contents_of(data)) is None:
            return None
        order = np.argsort(contents.labels, kind="stable")
        starts = np.flatnonzero(np.diff(contents.labels[order])) + 1
        parts = np.split(contents.digests[order], starts)
        return cls(
            count=len(contents),
            digest=hashlib.sha256(contents.digests.tobytes() + repr(contents.look).encode()).hexdigest(),
            is_grey=bool(contents.is_grey),
            files=[str(contents.paths[part * len(contents) // _FILES]) for part in range(_FILES)],
            classes=[[f"{digest:x}" for digest in np.unique(part)[:_DIGESTS_A_CLASS].tolist()] for part in parts],
        )

    @classmethod
    def read(cls, checkpoint: Mapping[str, Any]) -> ImageRecord | None:
        """Return a checkpoint's record; None if it has none, as those of earlier releases and of other sites."""
        with suppress(KeyError, TypeError):
            return cls(**checkpoint[IMAGES_KEY])
        return None


def contents_of(data: object) -> Contents | None:
    """Return what a DataModule has found in its folder; None for other data."""
    return data._contents if isinstance(data, ImageFolderDataModule) else None


def match_classes(names: Sequence[str], record: ImageRecord | None, data: Any) -> list[int | None]:
    """Return for each class of a checkpoint its number in today's data, or None if that cannot be told.

    A class is where most of its images are. If they are gone or not known, it is the class of the same name.
    """
    numbers = {unicodedata.normalize("NFC", str(name)): number for number, name in enumerate(data.class_names)}
    by_names = [numbers.get(unicodedata.normalize("NFC", name)) for name in names]
    by_images: list[int | None] = [None] * len(names)
    if record and len(record.classes) == len(names) and (contents := contents_of(data)) is not None:
        by_images = _by_images(record, contents)
    found = [number if by_images.count(number) == 1 else None for number in by_images]
    for old, number in enumerate(by_names):
        if found[old] is None and number not in found:
            found[old] = number
    if None in found and None not in by_names:  # some images were filed anew, but no class was renamed
        return by_names
    unused = set(numbers.values()) - set(found)
    if len(unused) == found.count(None) == 1:
        found[found.index(None)] = unused.pop()
    return found


def _by_images(record: ImageRecord, contents: Contents) -> list[int | None]:
    """Return for each class the one that has most of its recorded images, if over a third of those are still there."""
    wanted = [np.array([int(digest, 16) for digest in digests], np.uint64) for digests in record.classes]
    is_known = np.isin(contents.digests, np.concatenate(wanted))
    digests, labels = np.unique([contents.digests[is_known], contents.labels[is_known].astype(np.uint64)], axis=1)
    found: list[int | None] = []
    for its in wanted:
        votes = np.bincount(labels[np.isin(digests, its)].astype(int), minlength=1)
        found.append(int(votes.argmax()) if votes.max() > max(votes.sum() / 2, len(its) / 3) else None)
    return found
