"""What a checkpoint remembers of a folder's images, and how its classes are found again after they were renamed."""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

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
        if (contents := getattr(data, "_contents", None)) is None:
            return None
        order = np.lexsort((contents.digests, contents.labels))
        starts = np.flatnonzero(np.diff(contents.labels[order])) + 1
        parts = np.split(contents.digests[order], starts)
        return cls(
            count=len(contents),
            digest=hashlib.sha256(contents.digests.tobytes() + repr(contents.look).encode()).hexdigest(),
            is_grey=bool(contents.is_grey),
            files=[str(contents.paths[part * len(contents) // _FILES]) for part in range(_FILES)],
            classes=[[f"{digest:x}" for digest in part[:_DIGESTS_A_CLASS].tolist()] for part in parts],
        )

    @classmethod
    def read(cls, checkpoint: Mapping[str, Any]) -> ImageRecord | None:
        """Return a checkpoint's record; None if it has none, as those of earlier releases and of other sites."""
        with suppress(KeyError, TypeError):
            return cls(**checkpoint[IMAGES_KEY])
        return None


def match_classes(names: Sequence[str], record: ImageRecord | None, data: Any) -> list[int | None]:
    """Return for each class of a checkpoint its number in today's data, or None if that cannot be told.

    A class is where most of its images are. If they are gone or not known, it is the class of the same name.
    """
    by_images: list[int | None] = [None] * len(names)
    if record and len(record.classes) == len(names) and hasattr(data, "_contents"):
        by_images = _by_images(record, data._contents)
    found = [number if by_images.count(number) == 1 else None for number in by_images]
    numbers = {unicodedata.normalize("NFC", str(name)): number for number, name in enumerate(data.class_names)}
    for old, name in enumerate(names):
        number = numbers.get(unicodedata.normalize("NFC", name))
        if found[old] is None and number not in found:
            found[old] = number
    unused = set(numbers.values()) - set(found)
    if len(unused) == found.count(None) == 1:
        found[found.index(None)] = unused.pop()
    return found


def _by_images(record: ImageRecord, contents: Any) -> list[int | None]:
    wanted = [np.array([int(digest, 16) for digest in digests], np.uint64) for digests in record.classes]
    is_known = np.isin(contents.digests, np.concatenate(wanted))
    digests, labels = contents.digests[is_known], contents.labels[is_known]
    votes = (np.bincount(labels[np.isin(digests, its)], minlength=1) for its in wanted)
    return [int(each.argmax()) if 2 * each.max() > each.sum() else None for each in votes]
