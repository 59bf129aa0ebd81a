"""Supports sites, which are groups of workers with data of their own (`gossip/workers/sites.py`), in a Trainer.

The functions here describe a loader to the other workers, and give the epochs of all sites the same length.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import suppress
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset, get_worker_info

from lightning_decgan.gossip.seeding.generators import drawing_from
from lightning_decgan.gossip.workers.sites import Data, Sites
from lightning_decgan.strategy.data import sharding
from lightning_decgan.strategy.data.samplers import batch_size_of, give_share, sampler_of

FOR_OTHER_SITES = "for_other_sites"
"""The checkpoint key for entries that replace the usual ones when it goes to another site; None keeps one here."""

_COMPARED_SAMPLES = 8
_DEPTH = 4  # how far into containers and objects the numbers of a sample are looked for
# A tensor is projected onto this many directions, and each normalized projection is rounded to 1 / _LEVELS.
_DIRECTIONS, _LEVELS = 4, 4

type _Collate = Callable[[list[Any]], Any] | None


def describe(loader: Any, reads_samples: bool) -> Data:
    """Return what other workers are told about a loader; nothing if the user's code splits the data itself."""
    sampler = sampler_of(loader)
    if sampler is None:
        return Data()
    digests: list[str] = []
    if reads_samples:
        with suppress(Exception):  # the training will hit the same error, and report it better
            digests = _read_digests(loader)
    return Data(len(sampler.dataset), digests, batch_size_of(loader) or 0, len(loader.batch_sampler))


def _read_digests(loader: DataLoader) -> list[str]:
    """Return the digests of a few evenly spaced samples, as the loader yields them.

    If the loader has worker processes, the samples are read in a separate process too, because a file opened in this
    process could not be shared with them.
    """
    # The user's `collate_fn` may be what reads the data, if the data set holds only row numbers or file names.
    package = getattr(loader.collate_fn, "__module__", "") or ""
    collate = None if package.partition(".")[0] in ("torch", "lightning_decgan") else loader.collate_fn
    if not loader.num_workers:
        return _digest_rows(loader.dataset, collate)
    # The process gets the user's own data set, because `worker_init_fn` may ask `get_worker_info()` for it.
    reader = DataLoader(
        loader.dataset,
        batch_size=None,
        sampler=[0],
        collate_fn=partial(_digest_in_worker, collate),
        generator=torch.Generator(),
        worker_init_fn=loader.worker_init_fn,
        num_workers=1,
        multiprocessing_context=loader.multiprocessing_context,
    )
    with torch.device("cpu"):  # the loader draws its seed on the default device, which must be its generator's
        (digests,) = reader
    return [*digests]


def _digest_in_worker(collate: _Collate, _: Any) -> list[str]:
    worker = get_worker_info()
    assert worker is not None
    return _digest_rows(worker.dataset, collate)


def _digest_rows(samples: Any, collate: _Collate) -> list[str]:
    """Return the digests of a few samples. One that differs between two readings proves nothing, and has "" instead."""
    while _is_random_majority(samples):
        samples = samples.dataset

    def read(row: int) -> str:
        with drawing_from([row]):  # random augmentations are seeded alike on all machines
            if collate is not None:
                with suppress(Exception):  # it may need a whole batch
                    fetch = getattr(samples, "__getitems__", None)
                    return digest_sample(collate(fetch([row]) if fetch else [samples[row]]))
            return digest_sample(samples[row])

    rows = np.linspace(0, len(samples) - 1, _COMPARED_SAMPLES).astype(int).tolist()
    digests = [first if (first := read(row)) == read(row) else "" for row in rows]
    return digests if any(digests) else []


def _is_random_majority(samples: Any) -> bool:
    """Whether this is most of a data set in random order, as `random_split` gives it.

    Two machines' parts then overlap, so they were not meant to divide the data set among sites.
    """
    if not isinstance(samples, Subset) or 2 * len(samples) <= len(cast(Sized, samples.dataset)):
        return False
    return bool((np.diff(np.asarray(samples.indices)) < 0).sum() > len(samples) / 4)


def digest_sample(sample: Any) -> str:
    """Return a short digest of a sample that small rounding errors seldom change.

    Strings count only if the sample has no numbers, because they may be file paths.

    Example:
        >>> picture = torch.linspace(0, 1, 64).view(8, 8)
        >>> digest_sample((picture, "a.png")) == digest_sample((picture + 1e-5, "b.png")) != digest_sample(picture.T)
        True
    """
    parts = [*_parts(sample, _DEPTH)]
    outlines = [_outline(part) for part in parts if isinstance(part, Tensor)]
    return hashlib.sha256(repr(outlines or parts).encode()).hexdigest()[:6]


def _parts(value: Any, depth: int) -> Iterator[Tensor | str | bytes]:
    """Yield the numbers and texts in a sample, also those of PIL images and of the user's own objects."""
    if isinstance(value, Tensor | str | bytes):
        yield value
    elif isinstance(value, int | float) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        is_numeric = array.dtype.kind in "biuf"  # booleans, signed and unsigned integers, floats
        yield torch.tensor(array.astype(np.float64), device="cpu") if is_numeric else str(array.tolist())
    elif depth:
        named = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        items = value if isinstance(value, list | tuple) else named.values()
        for inner in items:
            yield from _parts(inner, depth - 1)


def _outline(numbers: Tensor) -> list[Any]:
    """Return a tensor's number of elements, its rounded norm, and its rough direction."""
    flat = numbers.detach().cpu().to_dense().flatten().double().nan_to_num()
    norm = float(flat.norm())
    positions = torch.arange(len(flat), dtype=torch.float64, device="cpu")
    # These signs look random, but are the same with every version of torch.
    signs = (torch.cos(positions.square() * (1 + direction) / math.e).sign() for direction in range(_DIRECTIONS))
    projections = [round(_LEVELS * float(flat @ sign_vector) / (norm or 1.0)) for sign_vector in signs]
    return [len(flat), f"{norm:.2g}", *projections]


def common_length(sites: Sites, published: Mapping[int, Data], is_newcomer: bool, own: int) -> int:
    """Return the epoch length, in batches, that is reported on every site so that all schedules are the same.

    It is the length of the longest site's pass through its data. A joining worker adopts the length that the others
    have published; `own` is this worker's ID.
    """
    if is_newcomer:
        return max((data.batches for worker, data in published.items() if worker != own), default=0)
    lengths = (
        math.ceil(site.samples / max(sum(published[worker].batch_size for worker in site.workers), 1))
        for site in sites.among(published)
    )
    return max(lengths)


def set_length(loader: Any, batches: int, place: tuple[int, int]) -> None:
    """Make a loader yield `batches` batches, cycling through this worker's share of its site's data.

    `place` is the worker's rank within its site, and the number of workers there.
    """
    if (sampler := sampler_of(loader)) is not None and batches:
        sampler.num_samples = batches * (batch_size_of(loader) or 1)
        give_share(sampler, sharding.in_turn(sampler.num_samples, *place))
