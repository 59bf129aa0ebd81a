"""Lets a `DistributedSampler`, such as Lightning adds to a loader, yield any share of the workers' common order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DistributedSampler

from lightning_decgan.compat.patches import patch, patch_class
from lightning_decgan.strategy.data import sharding
from lightning_decgan.strategy.data.sharding import Capacity, Share

# Samplers whose `__iter__` comes from these modules can be given a share; one that the user has written cannot.
_KNOWN = ("torch.", "lightning.", "pytorch_lightning.", __name__)
_GOLDEN = (5**0.5 - 1) / 2  # its multiples, modulo 1, spread evenly


def batch_size_of(loader: Any) -> int | None:
    """Return a loader's batch size, or None if it does not state one."""
    return getattr(getattr(loader, "batch_sampler", None), "batch_size", None) or getattr(loader, "batch_size", None)


def sampler_of(loader: Any) -> Any:
    """Return a loader's `DistributedSampler` if it can be given a share, else None.

    Lightning wraps any other kind of sampler in a `DistributedSampler`.
    """
    batch_sampler: Any = getattr(loader, "batch_sampler", None)
    sampler = getattr(batch_sampler, "sampler", None)
    if not isinstance(sampler, DistributedSampler) or not batch_size_of(loader):
        return None
    is_known = all(type(part).__iter__.__module__.startswith(_KNOWN) for part in (sampler, batch_sampler))
    return sampler if is_known else None


def give_share(sampler: Any, share: Share | None, keeps_order: bool = False) -> None:
    """Make a sampler yield `share` from its next iteration on; None restores its original behaviour.

    Args:
        sampler: the sampler, which is patched in place and keeps the name of its class.
        share: the positions to yield, in the sample order that all workers have in common.
        keeps_order: draw the order only once per epoch. Lightning's wrapper would draw a new one for each iteration.
    """
    cls = type(sampler)
    if not hasattr(sampler, "share"):

        def __iter__(self: Any) -> Iterator[int]:
            if self.share is None:
                return _draw_on_cpu(cls, self)
            epoch, order = self.kept_order or (None, [])
            if epoch != self.epoch:
                # Act as the only replica for a moment, to draw the order of all samples.
                attributes = dict(vars(self))
                size = len(self.dataset)
                vars(self).update(num_replicas=1, rank=0, num_samples=size, total_size=size)
                order = list(_draw_on_cpu(cls, self))
                vars(self).update(attributes, kept_order=(self.epoch, order) if self.kept_order else None)
            return (order[position % len(order)] for position in sharding.places(self.share))

        def __reduce_ex__(self: Any, protocol: int) -> Any:
            state = {name: value for name, value in vars(self).items() if name not in ("share", "kept_order")}
            return object.__new__, (cls,), state

        members = {"__iter__": __iter__, "__reduce_ex__": __reduce_ex__, "__module__": cls.__module__}
        patch_class(sampler, type(cls.__name__, (cls,), members))
        sampler.kept_order = None
    sampler.share = share
    # `kept_order` is an epoch and its order; `(None, [])` before the first is drawn, and None if none is to be kept.
    if keeps_order and share is not None:
        sampler.kept_order = sampler.kept_order or (None, [])
    else:
        sampler.kept_order = None


def _draw_on_cpu(cls: Any, sampler: Any) -> Iterator[int]:
    with torch.device("cpu"):
        return cls.__iter__(sampler)


def allow_default_device(loader: Any) -> None:
    """Let a loader's `DistributedSampler` shuffle although a GPU is the default device.

    By itself it fails then, because it draws on the default device from a generator of the CPU.
    """
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "sampler", getattr(loader, "sampler", None))
    if torch.get_default_device().type == "cpu" or not isinstance(sampler, DistributedSampler):
        return
    if type(sampler).__iter__.__module__.startswith(_KNOWN) and not hasattr(sampler, "share"):
        give_share(sampler, None)


def take_turns(sampler: Any) -> None:
    """Give a sampler another shard in each epoch, so that the workers cover a lost one's. Shuffling does so anyway."""
    if not sampler.shuffle and "set_epoch" not in vars(sampler):
        patch(sampler, set_epoch=partial(_set_epoch_and_shard, sampler, sampler.rank))


def _set_epoch_and_shard(sampler: Any, own_shard: int, epoch: int) -> None:
    type(sampler).set_epoch(sampler, epoch)
    sampler.rank = (own_shard + epoch) % sampler.num_replicas


def _interleaved(share: Share, samples: int) -> Share:
    """Spread a share evenly over all samples, which may be sorted by class. Shares that were disjoint stay so."""
    order = np.argsort(np.arange(samples) * _GOLDEN % 1)
    return [
        [position, position + 1, 1] for position in sorted(int(order[at % samples]) for at in sharding.places(share))
    ]


@contextmanager
def validating_by_pace(loaders: list[Any], batches: list[Any], paces: Mapping[int, Any], own: int) -> Iterator[int]:
    """Within the block, size each worker's validation share by its pace. Together they see the same data as before.

    The block gets the number of samples that this worker was given, or 0 if its loaders stay as they are.

    Args:
        loaders: this worker's validation loaders.
        batches: Lightning's list of how many batches it takes from each loader; it is changed in place.
        paces: for each worker, its pace and the batch size of each loader (None if the loader cannot be given a share).
        own: this worker's ID.
    """
    batches_before = [*batches]
    sizes_before = {}  # for each sampler that gets a share, its original `num_samples`
    for index, loader in enumerate(loaders):
        batch_sizes = {worker: theirs[index] if index < len(theirs) else None for worker, (_, theirs) in paces.items()}
        if not all(batch_sizes.values()) or (sampler := sampler_of(loader)).num_replicas != len(paces):
            continue
        samples = len(sampler.dataset)
        if batches[index] < len(loader):  # `limit_val_batches` has shortened the validation
            samples = min(samples, batches[index] * sum(filter(None, batch_sizes.values())))
        capacities = {
            worker: Capacity(batch_sizes[worker] or 1, pace, needs_batch=True) for worker, (pace, _) in paces.items()
        }
        shares, _ = sharding.shard_by_pace([[0, samples, 1]], capacities, loader.batch_sampler.drop_last)
        if all(shares.values()):  # hooks at the end of a validation expect at least one batch on each worker
            sizes_before[sampler] = sampler.num_samples
            sampler.num_samples = sharding.count(shares[own])
            give_share(sampler, _interleaved(shares[own], samples))
            batches[index] = len(loader)
    try:
        yield sum(sampler.num_samples for sampler in sizes_before)
    finally:
        batches[:] = batches_before
        for sampler, samples in sizes_before.items():
            sampler.num_samples = samples
            give_share(sampler, None)
