"""What is in a folder or an archive: its images and classes, their pixels, and all that in words for the user.

| step | file |
|---|---|
| list the files | `sources.py` |
| open each one once, and note what it is | `survey.py`, `decoding.py` |
| find the classes | `layout.py`, `spellings.py` |
| read tables of labels | `tables.py`, `columns.py` |
| make squares of the pictures, and keep them | `rendering.py`, `cache.py` |
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from numbers import Real

import numpy as np
from PIL import ImageColor

from lightning_decgan.data.folder.cache import Cache
from lightning_decgan.data.folder.decoding import UnreadableError
from lightning_decgan.data.folder.layout import find_layout
from lightning_decgan.data.folder.left_out import counted, listed, printable
from lightning_decgan.data.folder.rendering import square, to_bytes
from lightning_decgan.data.folder.sources import Source
from lightning_decgan.data.folder.survey import FAINT, choose_look, in_threads, opened, pixels_digest, survey


class Contents:
    """The images of a source that are trained on. The arguments are those of `ImageFolderDataModule`.

    Attributes:
        paths: Of the images, sorted.
        labels: Their classes, ``(n,)``; all 0 without classes.
        class_names: None without classes.
        table: The one that the classes are from; "" if they are folders.
        beside: Images beside the folders at the top, if that is why there are no classes.
        is_grey: Whether no image has colours.
        side_pixels: The shorter side of a typical image.
        look: How they are rendered.
        warnings: What may not be as the user wants it, a line each.

    Raises:
        FileNotFoundError: If there is no image.
        ValueError: If no image can be read, or an argument is not valid.
    """

    def __init__(
        self,
        source: Source,
        image_size: int,
        channels: int,
        labels: bool | str = True,
        value_range: Sequence[float] | None = None,
        background: str | None = None,
        encoding: str | None = None,
        ignore_case: bool | None = None,
    ) -> None:
        wanted = _check_range(value_range), _check_background(background)
        encoding = _check_encoding(encoding)
        if ignore_case not in (None, True, False):
            raise ValueError(f"ignore_case must be true or false, found {ignore_case!r}")
        self.source, self.image_size, self.channels = source, image_size, channels
        self._cache = Cache(source.root, image_size, channels)
        with self._cache.turn():
            facts = survey(source, image_size, channels, self._cache)
        rows = np.flatnonzero(facts["side"])
        paths = [source.paths[row] for row in rows]
        if not paths:
            losses = source.left_out.lines(is_loss=True)
            reasons = "".join(f"; {line}" for line in losses + source.left_out.lines(is_loss=False))
            error = ValueError if losses else FileNotFoundError
            raise error(f"root must have images that can be read, found none in {source.root}{reasons}")

        layout = find_layout(source, paths, labels, encoding, ignore_case)
        numbers = {name: number for number, name in enumerate(layout.names)}
        found = np.array([numbers.get(name, -1) for name in layout.classes] if layout.classes else [0] * len(paths))
        for row in np.flatnonzero(found < 0):
            reason = "without a label in the table" if layout.origin else "beside the folders of the classes"
            source.left_out.add(paths[row], f"{reason} (data.labels=false takes all)", is_loss=True)
        self._rows, self.labels = rows[found >= 0], found[found >= 0]
        self._facts, self.paths = facts[self._rows], list(itertools.compress(paths, found >= 0))
        self.class_names = tuple(map(printable, numbers)) or None
        self.beside, self.table = layout.beside, layout.origin
        self.is_grey = not self._facts["is_colour"].any()
        self.side_pixels = int(np.sort(self._facts["side"])[len(self) // 2])
        self.look = choose_look(self._facts, *wanted)

        self.warnings = [
            *layout.notes,
            *source.left_out.lines(is_loss=True),
            *self._doubts(),
            *["data.value_range has no effect: all images have 8 bits"] * bool(wanted[0] and not self.look.value_range),
        ]

    def __len__(self) -> int:
        return len(self.paths)

    @property
    def digests(self) -> np.ndarray:
        """A number for the pixels of each image at this size, ``(n,)`` ``uint64``. It survives renaming and copying."""
        return self._facts["pixels"]

    def order_classes(self, order: Sequence[int]) -> None:
        """Number the classes anew: class i becomes the one that has had the number ``order[i]``."""
        names = self.class_names or ()
        is_list = isinstance(order, Sequence) and all(isinstance(number, int) for number in order)
        if not names or not is_list or sorted(order) != [*range(len(names))]:
            raise ValueError(
                f"class_order must list the number of each of the {len(names)} classes once, counted from 0, found"
                f" {order!r}"
            )
        self.class_names = tuple(names[number] for number in order)
        self.labels = np.argsort(order)[self.labels]

    def read(self, index: int) -> bytes:
        """The pixels of an image, ``(c, h, w)``; a ValueError names a file that can no longer be read."""
        try:
            with opened(self.source, int(self._rows[index]), self.image_size) as picture:
                return to_bytes(square(picture, self.image_size, self.look), self.channels)
        except UnreadableError as error:
            raise ValueError(f"image {self.source.root / self.paths[index]} cannot be read: {error}") from error

    def pixels(self) -> np.ndarray | None:
        """All images, ``(n, c, h, w)`` ``uint8``; None if they are too many to keep."""
        if not self._cache.has_room(len(self)):
            return None
        digest = pixels_digest(self._facts, self.look)
        if (pixels := self._cache.pixels(len(self), digest)) is not None:
            return pixels
        with self._cache.turn():
            if self._cache.pixels(len(self), digest) is None:
                self._cache.save_pixels(itertools.chain(self._read_all(), [digest]))
            pixels = self._cache.pixels(len(self), digest)
        if pixels is None:  # the cache cannot be written
            pixels = np.fromiter(self._read_all(), f"V{self.channels * self.image_size**2}", len(self)).view(np.uint8)
        return pixels.reshape(len(self), self.channels, self.image_size, self.image_size)

    def _read_all(self) -> Iterator[bytes]:
        yield from in_threads(self.read, np.arange(len(self)), self.source.root, self.source.sizes[self._rows])

    def twins(self) -> np.ndarray:
        """For each image, the index of the original among those with the same pixels: it has the shortest path."""
        order = np.argsort(np.fromiter(map(len, self.paths), int, len(self)), kind="stable")
        _, first, group = np.unique(self._facts["pixels"][order], return_index=True, return_inverse=True)
        twins = np.empty(len(self), np.int64)
        twins[order] = order[first][group]
        return twins

    def describe(self, with_classes: bool = True) -> list[str]:
        """What was found, for a terminal."""
        facts = self._facts
        kind = "grey" if self.is_grey else "colour" if facts["is_colour"].all() else "colour and grey"
        size = " to ".join(map(str, sorted({facts["side"].min(), facts["side"].max()})))
        name = printable(self.source.root.name)
        lines = [f"{name}: {counted(len(self), f'{kind} image')} of {size} pixels, cut to squares"]
        if with_classes and self.class_names and len(self.class_names) > 1:
            origin = self.table and f" from {self.table}"
            lines.append(f"{len(self.class_names):,} classes{origin}: {listed(self.class_names)}")
        if facts["is_transparent"].any() and self.look.background == "white":
            lines.append("transparent pixels become white; data.background=COLOUR chooses another")
        if copies := len(self) - len(np.unique(facts["pixels"])):
            lines.append(f"{counted(copies, 'image')} with the pixels of another: the split keeps twins together")
        return lines + self.warnings + self.source.left_out.lines(is_loss=False)

    def _doubts(self) -> Iterator[str]:
        facts, (value_range, background) = self._facts, self.look
        is_dark = sum(ImageColor.getrgb(background)) < 3 * 128
        contrast = facts["contrast"].T[int(is_dark)].astype(float)
        if value_range:
            black, white = value_range
            deep, values = facts["is_deep"], facts["values"][facts["is_deep"]]
            yield (
                f"more than 8 bits in {counted(len(values), 'image')}, with values from {values[:, 0].min():g} to"
                f" {values[:, 1].max():g}: all are scaled from 'data.value_range=[{black:g},{white:g}]'"
            )
            share = np.ptp(values[:, 2:].clip(black, white), axis=1) / (white - black)  # of the range that each fills
            contrast[deep] *= np.where(facts["is_transparent"][deep], 1, share)
        if background != "white":
            yield f"transparent pixels become {background}; data.background=COLOUR chooses another"
        if len(blank := np.flatnonzero(contrast < FAINT)):
            causes = {"data.value_range": facts["is_deep"][blank], "data.background": facts["is_transparent"][blank]}
            advice = "".join(f"; see {option}" for option, applies in causes.items() if applies.any())
            yield f"hardly anything can be seen in {counted(len(blank), 'image')}: {self._named(blank)}{advice}"
        if len(stacks := np.flatnonzero(facts["has_more"])):
            yield f"only the first page or frame is read of {counted(len(stacks), 'file')}: {self._named(stacks)}"

    def _named(self, indices: np.ndarray) -> str:
        return ", ".join(printable(self.paths[index]) for index in indices[:3]) + ", ..." * (len(indices) > 3)


def _check_range(value_range: Sequence[float] | None) -> tuple[float, float] | None:
    if value_range is None:
        return None
    is_pair = (
        isinstance(value_range, Sequence) and len(value_range) == 2 and all(isinstance(n, Real) for n in value_range)
    )
    if not is_pair or not -math.inf < value_range[0] < value_range[1] < math.inf:
        raise ValueError(f"value_range must be a lower and a higher number, such as [0,4095], found {value_range!r}")
    return float(value_range[0]), float(value_range[1])


def _check_encoding(encoding: str | None) -> str | None:
    if encoding is None:
        return None
    name = str(encoding)  # Hydra reads 1250 as a number
    try:
        "a".encode(name)
    except (LookupError, ValueError):
        raise ValueError(f"encoding must be a code page, such as cp1250 or shift_jis, found {encoding!r}") from None
    return name


def _check_background(background: str | None) -> str | None:
    try:
        if background is None or len(ImageColor.getrgb(background)) == 3:
            return background
    except (ValueError, TypeError, AttributeError):
        pass
    raise ValueError(f"background must be an opaque colour, such as black, grey or '#336699', found {background!r}")
