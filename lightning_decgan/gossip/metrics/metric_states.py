"""Gathers all states of a torchmetrics metric in one collective, however many entries each worker has.

torchmetrics gathers a list without a reduction entry by entry, so all workers must have updated it equally often. Here
a slower worker has trained fewer batches, and one that has joined late lacks the real features that a KID has kept.
Each entry would also cost three latencies. The reductions stay those of torchmetrics.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Sequence
from functools import cache, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_decgan.compat.patches import patch

_log = logging.getLogger("lightning_decgan")

_KEPT = "_real_samples_by_workers"  # an attribute of a metric: the workers and the real samples of its last sync


@cache
def patch_torchmetrics() -> None:
    """Make all metrics of this process gather this way, if their process group uses the workers' own connections."""
    import torchmetrics
    from torchmetrics.utilities.distributed import gather_all_tensors

    original = torchmetrics.Metric._sync_dist

    @wraps(original)
    def sync_states(metric: Any, dist_sync_fn: Any = gather_all_tensors, process_group: Any = None) -> None:
        group: Any = process_group or metric.process_group or dist.group.WORLD
        if dist_sync_fn is gather_all_tensors and hasattr(group, "gather_lists"):
            original(metric, _gather_ahead(metric, group, gather_all_tensors), process_group)
            _warn_of_other_real_samples(metric, group.size())
        else:
            original(metric, dist_sync_fn, process_group)

    patch(torchmetrics.Metric, _sync_dist=sync_states)


def _gather_ahead(metric: Any, group: Any, gather: Callable[..., list[Tensor]]) -> Callable[..., list[Tensor]]:
    """Gather a metric's states, and return a function that hands them to torchmetrics in the place of `gather`.

    Each gathered state is replaced by a placeholder, for which that function returns all workers' entries. The metric
    has saved its own states before, and takes them back after computing.
    """
    own = {name: _entries(metric, name) for name in metric._reductions}
    everybodys = group.gather_lists(f"the states of {type(metric).__name__}", own)
    gathered: dict[int, list[Tensor]] = {}
    for name in own:
        lists = [theirs.get(name) for theirs in everybodys]
        if any(entries is None for entries in lists):
            continue
        placeholder, state = torch.empty(0), getattr(metric, name)
        device = next((entry.device for entry in own[name] or ()), metric.device)
        gathered[id(placeholder)] = [entry.to(device) for entry in _in_turn(lists)]
        if isinstance(state, Tensor):
            setattr(metric, name, placeholder)
        elif gathered[id(placeholder)]:
            setattr(metric, name, [placeholder])
        else:  # no worker has an entry
            del gathered[id(placeholder)]

    return lambda tensor, group=None: gathered.get(id(tensor)) or gather(tensor, group)


def _entries(metric: Any, name: str) -> list[Tensor] | None:
    """Return a state as a list of tensors; None if it holds other things, which are left to torchmetrics."""
    from torchmetrics.utilities.data import dim_zero_cat

    state = getattr(metric, name)
    entries = [*state] if isinstance(state, list) else [state]
    if not all(isinstance(entry, Tensor) and entry.layout == torch.strided for entry in entries):
        return None
    if len(entries) > 1 and metric._reductions[name] is dim_zero_cat:
        return [dim_zero_cat(entries)]
    return entries


def _in_turn(lists: Sequence[Sequence[Tensor]]) -> list[Tensor]:
    """Return the first entry of each worker, then the second of each, and so on, as torchmetrics orders them."""
    return [entry for turn in itertools.zip_longest(*lists) for entry in turn if entry is not None]


def _warn_of_other_real_samples(metric: Any, workers: int) -> None:
    """Warn if the real features that a metric keeps have changed along with the workers that hold them."""
    if getattr(metric, "reset_real_features", True):
        return
    features = getattr(metric, "real_features", [])
    rows = len(features) if isinstance(features, Tensor) else sum(map(len, features))
    samples = int(getattr(metric, "real_features_num_samples", rows))
    workers_before, samples_before = vars(metric).get(_KEPT, (workers, samples))
    vars(metric)[_KEPT] = workers, samples
    if workers != workers_before and samples != samples_before:
        _log.warning(
            "%s has %d real samples instead of %d, because workers have come or gone and each keeps its own real"
            " features. So its score differs from the earlier ones. To avoid that, set reset_real_features=True, and"
            " add the real images in every validation",
            type(metric).__name__,
            samples,
            samples_before,
        )
