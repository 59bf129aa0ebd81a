"""Computes at each site the torchmetrics whose states would be gathered, as these may hold samples.

That is done with `data="own"`. Otherwise metrics gather their states as under DDP.

The workers of one site gather the states among themselves. Then the sites average the values, weighted by their numbers
of samples. A metric may be kept anywhere, so this patches two methods of `torchmetrics.Metric` for the whole process.
"""

from __future__ import annotations

import gc
import logging
import sys
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils._pytree import keystr, tree_flatten_with_path, tree_unflatten

from lightning_decgan.compat.patches import patch
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.sharing.policy import has_gathered_states, is_single_number, token_for
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.utils.casting import convert
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_WEIGHT = "_weight_among_sites"  # an attribute of a metric, from its `sync` within a site to the end of its `compute`


class SiteMetrics:
    """Synchronizes the metrics with gathered states in a run that may have several sites.

    Attributes:
        current: the instance for the run of this process; None if that run cannot have sites.
        is_shared: returns whether the user has declared a metric shared.
    """

    current: SiteMetrics | None = None

    def __init__(self, peers: Peers, settings: Settings) -> None:
        self._collectives, self._worker = peers.collectives, lambda: peers.mesh.worker
        self._sites = Sites(peers, settings)
        self.is_shared: Callable[[Any], bool] = lambda metric: False

    @classmethod
    def follow(cls, peers: Peers, settings: Settings) -> None:
        """Take charge of all metrics of this process, unless the run cannot have sites."""
        cls.current = cls(peers, settings) if settings.plan.may_have_sites else None
        if cls.current and (settings.data == "own" or "torchmetrics" in sys.modules):  # the import takes seconds
            _patch_torchmetrics()

    @classmethod
    def declare(cls, is_shared: Callable[[Any], bool]) -> None:
        """Say which metrics of the current run the user has declared shared."""
        if cls.current:
            cls.current.is_shared = is_shared

    def sync(self, metric: Any, original: Callable[[Any], None], group: Any) -> None:
        """Gather a metric's states: within this site, if there are others. All workers must call this."""
        name = type(metric).__name__
        is_shared = not self._sites.has_own_data or self.is_shared(metric)
        if group or metric.process_group:  # not all workers may come here, so they cannot vote
            if not is_shared:
                raise ValueError(
                    f"process_group of {name} must be None where sites have data of their own, because its states may"
                    " hold samples, found a group; to send them all the same, name the metric in shared_attributes"
                )
            original(group)
            return
        # The workers vote, because they may learn of a change in the sites at different times.
        own_site = self._sites.may_see_samples
        votes = self._collectives.gather_values(f"{name}.compute()", [own_site, is_shared])
        votes[self._worker()] = [own_site, is_shared]
        if self._collectives.is_alone or all(shares or {*site} >= votes.keys() for site, shares in votes.values()):
            original(group)
            return
        _say_once(name)
        vars(metric)[_WEIGHT] = _count_samples(metric)
        site = sorted(worker for worker, (its, _) in votes.items() if worker in own_site and self._worker() in its)
        # In a process group that the user's code has made, each worker keeps its own states.
        if hasattr(dist.group.WORLD, "_subgroup"):
            with changed(dist.group.WORLD, _subgroup=site):
                original(group)

    def average(self, metric: Any, value: Any, weight: int) -> Any:
        """Return a metric's value with its scores averaged over the sites. All workers must call this."""
        entries, structure = tree_flatten_with_path(value)
        leaves = {token_for(keystr(path)): leaf for path, leaf in entries}
        scores = {
            token_for(keystr(path)): convert(leaf, "cpu", torch.float64).tolist() if isinstance(leaf, Tensor) else leaf
            for path, leaf in entries
            if _is_score(metric, value, path, leaf)
        }
        reports = self._collectives.gather_values(f"the value of {type(metric).__name__}", [weight, scores]).values()
        for key in scores:
            if found := [(count, theirs[key]) for count, theirs in reports if count and key in theirs]:
                weights, values = (
                    torch.tensor(column, dtype=torch.float64, device="cpu") for column in zip(*found, strict=True)
                )
                mean = torch.tensordot(weights / weights.sum(), values, dims=1)
                leaves[key] = mean.to(leaves[key]) if isinstance(leaves[key], Tensor) else float(mean)
        return tree_unflatten(leaves.values(), structure)


def _is_score(metric: Any, value: Any, path: tuple[Any, ...], leaf: Any) -> bool:
    """Whether a part of a metric's value is one number, or one for each class. Others may be the samples themselves."""
    if not (leaf.is_floating_point() if isinstance(leaf, Tensor) else isinstance(leaf, float)):
        return False
    if is_single_number(leaf):
        is_of_torchmetrics = metric.compute.__module__.startswith("torchmetrics.") and not isinstance(value, list)
        return not path or (len(path) == 1 and is_of_torchmetrics)
    sizes = (getattr(metric, name, None) for name in ("num_classes", "num_labels", "num_outputs"))
    return leaf is value and any(leaf.shape == (size,) for size in sizes)


def _count_samples(metric: Any) -> int:
    """Return how many rows this worker has in a metric's lists; without lists, how often it has updated the metric."""
    states = (getattr(metric, name) for name in metric._reductions)
    lists = [state for state in states if isinstance(state, list)]
    rows = (sum(len(item) if getattr(item, "ndim", 0) else 1 for item in state) for state in lists)
    return max(rows, default=0) or int(metric._update_count)


@cache
def _say_once(name: str) -> None:
    _log.warning(
        "%s keeps states that may hold samples, so each site computes it on its own data. Its scores are the sites'"
        " weighted mean, which can differ from the score of all data together; counts and curves are this site's own",
        name,
    )


@cache
def _patch_torchmetrics() -> None:
    import torchmetrics

    cls: Any = torchmetrics.Metric
    original_sync, original_wrap = cls.sync, cls._wrap_compute

    @wraps(original_sync)
    def sync(
        metric: Any,
        dist_sync_fn: Any = None,
        process_group: Any = None,
        should_sync: bool = True,
        distributed_available: Any = None,
    ) -> None:
        def original(group: Any) -> None:
            original_sync(metric, dist_sync_fn, group, should_sync, distributed_available)

        is_available = distributed_available or metric.distributed_available_fn
        if SiteMetrics.current and should_sync and is_available and is_available() and has_gathered_states(metric):
            SiteMetrics.current.sync(metric, original, process_group)
        else:
            original(process_group)

    # Each metric wraps its `compute` when it is created, and most are created before the workers connect.
    for thing in gc.get_objects():
        if type.__subclasscheck__(cls, type(thing)) and "compute" in vars(thing):
            patch(thing, compute=_with_average(thing, thing.compute))
    patch(cls, sync=sync, _wrap_compute=lambda metric, compute: _with_average(metric, original_wrap(metric, compute)))


def _with_average(metric: Any, compute: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(compute)
    def compute_and_average(*args: Any, **kwargs: Any) -> Any:
        vars(metric).pop(_WEIGHT, None)
        value = compute(*args, **kwargs)
        if (weight := vars(metric).pop(_WEIGHT, None)) is not None and SiteMetrics.current:
            value = SiteMetrics.current.average(metric, value, weight)
            if metric._computed is not None:
                metric._computed = value
        return value

    return compute_and_average
