"""Looks at every file once, and chooses from all of them how they are rendered."""

from __future__ import annotations

import hashlib
import math
import os
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from lightning_decgan.data.folder.cache import VERSION, Cache
from lightning_decgan.data.folder.decoding import NoImageError, Picture, UnreadableError, decoded
from lightning_decgan.data.folder.left_out import printable
from lightning_decgan.data.folder.rendering import Look, colours, has_alpha, square, to_bytes
from lightning_decgan.data.folder.sources import Source
from lightning_decgan.data.folder.tables import TABLES
from lightning_decgan.utils.terminal import with_progress

FACTS = np.dtype(
    [
        ("key", "u8"),  # the source's; 0 until the file is known to be an image or none
        ("side", "u4"),  # the shorter one; 0 if it is no image
        ("pixels", "u8"),  # a digest of the square: twins have the same
        ("is_colour", "?"),
        ("is_transparent", "?"),
        ("has_more", "?"),
        ("contrast", "u1", 2),  # from its darkest to its brightest, on white and on black
        ("is_deep", "?"),
        ("values", "f8", 4),  # of a deep picture: the lowest and the highest, then both without outliers
    ]
)

FAINT = 8
"""A difference of less than this, of 255, is hard to see."""

_USUAL_RANGES = [(0, 1), (-1, 1), *((0, 2**bits - 1) for bits in (8, 10, 12, 14, 16))]
_ENDINGS = {".avif", ".bmp", ".gif", ".heic", ".jpeg", ".jpg", ".jxl", ".png", ".svg", ".tif", ".tiff", ".webp"}
"""A file with such a name that is no image is worth a warning."""
_COLOURED = 12
_SAMPLE, _SAMPLE_PIXELS, _MOST_TRIED = 64, 2**25, 4096
_FILES_A_TASK = 16
_TINY_FILE_BYTES = 8192


def survey(source: Source, image_size: int, channels: int, cache: Cache) -> np.ndarray:
    """Return the `FACTS` of each file, and count the files that are left out.

    It opens only files that are not in the cache. The first time it keeps their squares too, rendered with `Look()`.
    """
    facts, known = np.zeros(len(source.paths), FACTS), cache.facts(FACTS)
    _, rows, known_rows = np.intersect1d(source.keys, known["key"], return_indices=True)
    facts[rows] = known[known_rows]
    new = np.flatnonzero(facts["key"] == 0)

    def squares() -> Iterator[bytes]:
        look_at = partial(_look_at, source, image_size, channels)
        for row, found in zip(new.tolist(), in_threads(look_at, new, source.root, source.sizes), strict=True):
            if isinstance(found, NoImageError):
                facts["key"][row] = source.keys[row]
            elif isinstance(found, UnreadableError):  # it is tried again next time
                _count_left_out(source, row, found)
            else:
                facts[row] = found[0]
                yield found[1]
        yield pixels_digest(facts[facts["side"] > 0], Look())

    pieces = squares()
    try:
        if not facts["side"].any() and cache.has_room(len(new)):
            cache.save_pixels(pieces)
        deque(pieces, 0)
    finally:  # also after Ctrl-C
        if facts["key"][new].any():
            cache.save_facts(facts[facts["key"] != 0])
    for row in np.flatnonzero((facts["key"] != 0) & (facts["side"] == 0)).tolist():
        if os.path.basename(source.paths[row]).lower() not in TABLES:
            _count_left_out(source, row, NoImageError("no image"))
    return facts


def _look_at(
    source: Source, image_size: int, channels: int, row: int
) -> tuple[tuple[object, ...], bytes] | UnreadableError:
    """Return a file's facts and its square, or why it has none."""
    try:
        with opened(source, row, image_size) as picture:
            found, pixels = _facts_of(picture, image_size, channels)
    except UnreadableError as error:
        return type(error)(error.reason, error.detail)  # without the frames that hold its pixels
    return (source.keys[row], *found), pixels


def _count_left_out(source: Source, row: int, error: UnreadableError) -> None:
    """Note a file that is left out, and whether an image is lost with it."""
    path, reason = source.paths[row], error.reason
    is_loss = not isinstance(error, NoImageError)
    if not is_loss and os.path.splitext(path)[1].lower() in _ENDINGS:
        is_loss, reason = True, "no image in spite of the name" if source.sizes[row] else "empty"
    source.left_out.add(path, reason, detail=error.detail, is_loss=is_loss)


def glance(source: Source) -> tuple[int, bool]:
    """The shorter side of a typical image and whether colours occur, from a few files that are picked at random."""
    sides, is_colour = [], False
    for row in np.random.default_rng(0).permutation(len(source.paths))[:_MOST_TRIED].tolist():
        with suppress(UnreadableError), _quiet_pillow(), opened(source, row, 16) as picture:  # the survey tells why
            is_colour |= bool(np.array((0, *_facts_of(picture, 16, 3)[0]), FACTS)["is_colour"])
            sides.append(picture.side)
        if len(sides) == _SAMPLE or sum(side**2 for side in sides) > _SAMPLE_PIXELS:
            break
    return sorted(sides)[len(sides) // 2] if sides else 64, is_colour


def choose_look(facts: np.ndarray, value_range: tuple[float, float] | None, background: str | None) -> Look:
    """What suits these images, where the user has not chosen."""
    if not facts["is_deep"].any():
        value_range = None
    elif value_range is None:
        value_range = _range_of(facts["values"][facts["is_deep"]])
    on_white, on_black = facts["contrast"][facts["is_transparent"]].T < FAINT
    if background is None or not len(on_white):
        background = "black" if on_white.sum() > on_black.sum() + len(on_white) / 2 else "white"
    return Look(value_range, background)


def _range_of(values: np.ndarray) -> tuple[float, float]:
    """The first usual range that holds the values, if they fill a quarter of it; else their own range."""
    low, high = values[:, 0].min(), values[:, 1].max()
    usual = np.quantile(values[:, 2], 0.01, method="lower"), np.quantile(values[:, 3], 0.99, method="higher")
    if 0 < 8 * (usual[1] - usual[0]) < high - low:  # a hot pixel would make all others black
        low, high = usual
    for black, white in _USUAL_RANGES:
        if black <= low and high <= white and (4 * (high - low) >= white - black or high == low):
            return black, white
    return float(low), float(max(high, low + 1) if high == low else high)


def pixels_digest(facts: np.ndarray, look: Look) -> bytes:
    """Of all that the squares of these files depend on."""
    return hashlib.sha256(repr((VERSION, look)).encode() + facts["key"].tobytes()).digest()


@contextmanager
def opened(source: Source, row: int, image_size: int) -> Iterator[Picture]:
    """The picture of a file; an `UnreadableError` if it has none."""
    try:
        with source.open(row) as file, decoded(file, image_size) as picture:
            yield picture
    except UnreadableError:
        raise
    except Exception as error:  # of the disk, or of a damaged archive
        raise UnreadableError("cannot be opened", getattr(error, "strerror", None) or str(error)) from error


def in_threads[T](read: Callable[[int], T], rows: np.ndarray, root: Path, sizes: np.ndarray) -> Iterable[T]:
    """Read files side by side, with progress. The results come in order, and few are in memory at a time."""
    is_tiny = len(rows) and sizes[rows].mean() < _TINY_FILE_BYTES
    threads = 1 if is_tiny else min(os.cpu_count() or 1, 8)  # with tiny files they would fight for the interpreter

    def results() -> Iterator[T]:
        running: deque[Future[list[T]]] = deque()
        with _quiet_pillow(), ThreadPoolExecutor(threads) as pool:
            for first in range(0, len(rows), _FILES_A_TASK):
                running.append(pool.submit(list, map(read, rows[first : first + _FILES_A_TASK].tolist())))
                if len(running) > threads:
                    yield from running.popleft().result()
            for task in running:
                yield from task.result()

    return with_progress(results(), len(rows), f"reading {printable(root.name)} (first run only)")


@contextmanager
def _quiet_pillow() -> Iterator[None]:
    """Pillow warns of odd metadata, and does not name the file."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="PIL")
        yield


def _facts_of(picture: Picture, image_size: int, channels: int) -> tuple[tuple[object, ...], bytes]:
    """All `FACTS` but the key, and the square on white. A deep picture is rendered with a range of its own."""
    pixels = picture.pixels
    values = _values_of(colours(pixels)) if isinstance(pixels, np.ndarray) else (0.0, 0.0, 0.0, 0.0)
    low, high = values[2:]
    own = (low, high) if low < high else (min(low, 0), max(high, 0) or 1)
    image = square(picture, image_size, Look(own))
    on_black = square(picture, image_size, Look(own, "black")) if has_alpha(picture) else image
    white = to_bytes(image, 3)
    black = white if on_black is image else to_bytes(on_black, 3)
    digest = int.from_bytes(hashlib.sha256(white + black + repr(values).encode()).digest()[:8])
    is_colour = image.mode != "L" and np.ptp(np.frombuffer(white, np.uint8).reshape(3, -1), axis=0).max() > _COLOURED
    contrast, is_deep = (_contrast(image), _contrast(on_black)), isinstance(pixels, np.ndarray)
    facts = picture.side, digest, is_colour, black != white, picture.has_more, contrast, is_deep, values
    return facts, white if channels == 3 else to_bytes(image, 1)


def _contrast(image: Image.Image) -> int:
    extremes: Any = image.getextrema()
    return max(high - low for low, high in ([extremes] if image.mode == "L" else extremes))


def _values_of(values: np.ndarray) -> tuple[float, ...]:
    step = math.ceil(math.sqrt(values.size / 2**20))
    some = values[::step, ::step].astype(np.float64)
    some = some[np.isfinite(some)]
    if not len(some):
        raise UnreadableError("no pixel is a finite number")
    extremes, usual = (some.min(), some.max()), np.quantile(some, [0.001, 0.999], method="nearest")
    return tuple(map(float, (*extremes, *(usual if usual[0] < usual[1] else extremes))))
