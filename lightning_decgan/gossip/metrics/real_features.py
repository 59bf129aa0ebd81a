"""Keeps the real features of a metric with `reset_real_features=False` the same when workers come and go.

Each worker has added a share of them. After a sync all workers remember the total, and in the next they send only what
they have added since. So a lost worker's share stays. What a newcomer adds counts only if the others have added some
too, because otherwise it only repeats what they did before it came.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor

_KEPT = "_real_features_of_the_run"  # an attribute of a metric
_SYNCS = "<syncs>"  # is gathered beside the states
_LATE = -1  # stands for the syncs of a worker that has joined with real features of its own

_States = dict[str, Any]  # lists of tensors, by the name of the state


class _Kept(NamedTuple):
    """The number of syncs so far, and the real features after the last one: this worker's and those of all."""

    syncs: int
    own: _States
    total: _States


def names_in(metric: Any) -> list[str]:
    """Return the states in which a metric keeps real features, unless its owner renews them when workers change."""
    if getattr(metric, "reset_real_features", True) or getattr(metric, "has_renewed_features", False):
        return []
    return [name for name in getattr(metric, "_reductions", ()) if name.startswith("real_features")]


def note_late_start(metrics: Iterable[Any]) -> None:
    """Leave out the real features that a joining worker has added before it takes part, as the run has its own."""
    for metric in metrics:
        if own := _read(metric):
            vars(metric)[_KEPT] = _Kept(_LATE, own, own)


def gather(metric: Any, states: _States, gather_lists: Callable[[_States], list[_States]]) -> list[_States]:
    """Return all workers' states, where the first has the total of the real features. All workers must call this."""
    own = _read(metric)
    kept = vars(metric).get(_KEPT)
    added = kept and _added(metric, kept.own, own)
    if kept is None or added is None:  # this is the first sync, or the program has replaced the real features
        kept, added = _Kept(0, {}, {name: [] for name in own}), own
    everybodys = gather_lists(states | added | {_SYNCS: [torch.tensor(kept.syncs, device="cpu")]})
    syncs = [int(theirs[_SYNCS][0]) for theirs in everybodys]
    newest = max(syncs)
    before = kept.total
    if newest == _LATE or min(syncs) < newest:  # some worker lacks the total
        before = next(filter(None, gather_lists(before if kept.syncs == newest else {})), before)
    of_members = (theirs for theirs, count in zip(everybodys, syncs, strict=True) if count == newest)
    have_members_added = any(theirs[name] for theirs in of_members for name in own)
    total = {}
    for name in own:
        new = [entry.cpu() for entry in in_turn([theirs[name] for theirs in everybodys])] if have_members_added else []
        total[name] = [*before[name], *new]
        if isinstance(getattr(metric, name), Tensor):
            total[name] = [torch.stack(total[name]).sum(0)]
    vars(metric)[_KEPT] = _Kept(max(newest, 0) + 1, own, total)
    first, *others = everybodys
    return [{**first, **total}, *({**theirs, **{name: [] for name in own}} for theirs in others)]


def in_turn(lists: Iterable[Iterable[Tensor]]) -> list[Tensor]:
    """Return the first entry of each worker, then the second of each, and so on, as torchmetrics orders them."""
    return [entry for turn in itertools.zip_longest(*lists) for entry in turn if entry is not None]


def _read(metric: Any) -> _States:
    """Return a metric's real features in main memory. Sums are copied, because an update changes them in place."""
    states = {name: getattr(metric, name) for name in names_in(metric)}
    return {
        name: [state.to("cpu", copy=True)] if isinstance(state, Tensor) else [entry.cpu() for entry in state]
        for name, state in states.items()
    }


def _added(metric: Any, before: _States, now: _States) -> _States | None:
    """Return what has been added between two results of `_read`; None if the earlier features are gone."""
    count = "real_features_num_samples"
    has_grown = count in now and bool(now[count][0] > before[count][0])
    added = {}
    for name, entries in now.items():
        earlier = before[name]
        if has_grown and isinstance(getattr(metric, name), Tensor):
            added[name] = [entries[0] - earlier[0]]
        elif len(earlier) <= len(entries) and all(map(torch.equal, earlier, entries)):
            added[name] = entries[len(earlier) :]
        else:
            return None
    return added
