"""Gathers all states of a torchmetrics metric in one collective, however many entries each worker has.

torchmetrics gathers a list without a reduction entry by entry, so all workers must have updated it equally often. Here
a slower worker has trained fewer batches. Each entry would also cost three latencies. The reductions stay those of
torchmetrics.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_decgan.compat.patches import patch
from lightning_decgan.gossip.metrics import real_features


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
        else:
            original(metric, dist_sync_fn, process_group)

    patch(torchmetrics.Metric, _sync_dist=sync_states)


def _gather_ahead(metric: Any, group: Any, gather: Callable[..., list[Tensor]]) -> Callable[..., list[Tensor]]:
    """Gather a metric's states, and return a function that hands them to torchmetrics in the place of `gather`.

    Each gathered state is replaced by a placeholder, for which that function returns all workers' entries. The metric
    has saved its own states before, and takes them back after computing.
    """
    own = {name: _entries(metric, name) for name in metric._reductions}
    gather_lists = partial(group.gather_lists, f"the states of {type(metric).__name__}")
    if real_features.names_in(metric) and not group.is_alone:
        everybodys = real_features.gather(metric, own, gather_lists)
    else:
        everybodys = gather_lists(own)
    gathered: dict[int, list[Tensor]] = {}
    for name in own:
        lists: list[Any] = [theirs.get(name) for theirs in everybodys]
        if any(entries is None for entries in lists):
            continue
        placeholder, state = torch.empty(0, device="cpu"), getattr(metric, name)
        device = next((entry.device for entry in own[name] or ()), metric.device)
        gathered[id(placeholder)] = [entry.to(device) for entry in real_features.in_turn(lists)]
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
