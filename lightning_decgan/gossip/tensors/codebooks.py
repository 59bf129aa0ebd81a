"""Gossip for vector quantization codebooks that are updated by a moving average rather than by an optimizer.

Such a layer keeps a count n and a sum S of the vectors assigned to each code, and the code is `e = S / n`. Compression
errors in S and n could cause unbounded errors in e. So workers gossip one row per code instead, which holds e and `r =
sqrt(n)`. Swaps with the total weight w give a row the increments d, which are w times the distance to the
neighbours' mean row. The worker moves to the mean weighted by w and by the counts:

    r' = r + d_r / w        n <- (1 - w) n + w n'        e <- e + d_e n' / n        S <- n e

The mean of two unrelated codes is not a useful code, so only the first worker initializes and restarts codes. When
another worker would do so, it marks its code as *vacant*: the code moves no neighbour, and is replaced by the next one
that arrives.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import Module
from torch.nn.functional import normalize
from torch.nn.modules.module import register_module_module_registration_hook

from lightning_decgan.peers.backend import BACKEND
from lightning_decgan.peers.protocols.averages import copy_from_first
from lightning_decgan.peers.protocols.collectives import Collectives

_COUNTS, _SUMS = "cluster_size", "embed_avg"
_CODES = ("embed", "weight")  # the names that different libraries give the codes
_FLAGS = ("initted", "inited")  # their names for the flag that says whether k-means has initialized the codes
_UNUSED = 1e-3  # a code whose count is below this fraction of the mean count is unused
_VACANT = -1.0  # sent instead of r for a vacant code
_USUAL_WEIGHT = 0.5  # assumed for increments that come from no known swap, such as those of an outer step
_LEAST_WEIGHT = 1e-4  # with less, the neighbour's row is lost in the rounding of the increments
_LIBRARY = "vector_quantize_pytorch.vector_quantize_pytorch"


class _Swap(NamedTuple):
    """A swap in the increments: its round and weight, the elements of `rows` that it carried, and the rows it sent."""

    round: int
    weight: float
    start: int
    stop: int
    sent: Tensor


class Codebook:
    """Converts one layer's codebook to the rows that gossip, and applies their increments to the layer.

    Attributes:
        rows: the tensor that gossips, one code after another. It is flat because PowerGossip would send a low-rank
            approximation of a matrix, which mixes codes up.
    """

    def __init__(self, layer: Module, codes: str) -> None:
        self.layer = layer
        self._names = codes, _COUNTS, _SUMS
        self._is_first = True
        table, counts, _ = self.tensors
        dtype = torch.promote_types(table.dtype, torch.float32)
        # The rows as `write` has last computed them: each holds a code e, followed by r.
        self._sent = table.new_zeros(counts.numel(), table.shape[-1] + 1, dtype=dtype)
        self.rows = self._sent.flatten().clone()
        self._vacant = torch.zeros(len(self._sent), 1, dtype=torch.bool, device=table.device)
        self._posted = WeakKeyDictionary[object, Tensor]()  # `_sent` as it was for each open swap
        self._swaps: list[_Swap] = []
        self.begin()
        self.write()

    def begin(self) -> None:
        """Mark all codes as not vacant. Call this when all workers have the same codebook."""
        self._waits_for_start = not self._has_started()  # the k-means initialization may run in a later batch
        self._vacant.zero_()

    @property
    def tensors(self) -> list[Tensor]:
        """The layer's codes, counts and sums, looked up each time because the layer may replace these tensors."""
        return [getattr(self.layer, name) for name in self._names]

    def _has_started(self) -> bool:
        return all(bool(getattr(self.layer, flag, True)) for flag in _FLAGS)

    def _load(self) -> tuple[Tensor, Tensor]:
        """Return the layer's codes and counts, with one row per code and in the dtype of `rows`."""
        codes, counts, _ = (tensor.data.to(self.rows.dtype).reshape(len(self._sent), -1) for tensor in self.tensors)
        return codes, counts

    def follow(self, is_first: bool) -> None:
        """Set whether this worker is the one that restarts codes."""
        if is_first == self._is_first:
            return
        self._is_first = is_first
        self._vacant.zero_()
        if not hasattr(self.layer, "use_ddp"):
            return
        # This is a layer of vector-quantize-pytorch, which restarts codes in its method `replace`. On all workers but
        # the first, an instance attribute hides that method.
        if is_first:
            del self.layer.replace
        else:
            vars(self.layer)["replace"] = partial(_vacate, self._vacant)

    def write(self) -> None:
        """Compute the rows from the layer. Call this before a snapshot."""
        if self._waits_for_start and not self._is_first:
            self._vacant.fill_(True)
        self._waits_for_start = self._waits_for_start and not self._has_started()
        codes, counts = self._load()
        shares = counts / _mean(counts)
        # Layers that divide by a count of nearly zero have unused codes that are huge.
        norms = codes.norm(dim=1, keepdim=True)
        largest_used_norm = norms.where(shares > _UNUSED, 0).max()
        codes = codes * (largest_used_norm / norms).clamp(max=1).nan_to_num(1)
        roots = shares.sqrt().masked_fill(self._vacant, _VACANT) * _root_mean_square(codes)
        self._sent = torch.cat([codes, roots], 1)
        self._swaps = []
        self.rows.copy_(self._sent.flatten())

    def note_post(self, swap: object) -> None:
        """Remember the rows that a swap sends. At own pace, newer ones may be written before its answer comes."""
        self._posted[swap] = self._sent

    def note_swap(self, swap: object, round_number: int, weight: float, carried: list[slice], has_outer: bool) -> None:
        """Record that a swap, which has `carried` these elements of the rows, is part of the next increments."""
        sent = self._posted.pop(swap, self._sent)  # the program may have replaced the layer during the swap
        if not has_outer or weight >= _USUAL_WEIGHT:  # what an outer step adds must not be divided by a small weight
            self._swaps += [_Swap(round_number, weight, part.start, part.stop, sent) for part in carried]

    def _take_increments(self) -> tuple[Tensor, Tensor]:
        """Reset the rows, and return the distance from each to the neighbours' row, and their weight w in it."""
        increments = self.rows - self._sent.flatten()
        self.rows.copy_(self._sent.flatten())
        has_moved = increments != 0
        by_round = {swap.round: torch.zeros_like(increments) for swap in self._swaps}
        for round_number, weight, start, stop, sent in self._swaps:
            by_round[round_number][start:stop] += weight
            if sent is not self._sent:  # this swap has measured the distance from older rows
                increments[start:stop] += (weight * (sent - self._sent).flatten() * has_moved)[start:stop]
        self._swaps = []
        weights = torch.zeros_like(increments)
        for round_weights in by_round.values():
            weights += (1 - weights) * round_weights
        weights = weights.view_as(self._sent).amax(1, keepdim=True)
        weights = weights.masked_fill(weights == 0, _USUAL_WEIGHT)
        to_neighbor = (increments.view_as(self._sent) / weights).masked_fill(weights < _LEAST_WEIGHT, 0)
        return to_neighbor, weights.clamp(max=1)

    def read(self) -> None:
        """Update the layer's codes, counts and sums from the increments that have been added to the rows."""
        to_neighbor, weights = self._take_increments()
        codes, counts = self._load()
        sent_codes = self._sent[:, :-1]
        scale = _root_mean_square(sent_codes)
        own_roots = self._sent[:, -1:] / scale
        their_roots = (self._sent + to_neighbor)[:, -1:] / scale
        has_arrived = to_neighbor.any(1, keepdim=True) & (their_roots > _VACANT / 2)
        is_replaced = has_arrived & (own_roots < _VACANT / 2)
        # A share is a code's count divided by the mean count.
        own_shares = own_roots.clamp(min=0).square()
        their_shares = their_roots.clamp(min=0).square().clamp(max=len(codes))
        is_mixed = is_replaced | (has_arrived & (their_shares > _UNUSED))
        # A pull of 0 keeps this worker's code, 1 meets the neighbour's halfway, and 2 adopts it.
        pull = (2 * weights * their_shares / own_shares.lerp(their_shares, weights)).masked_fill(is_replaced, 2)
        # The more the neighbour's code outweighs this one, the less of the local change since the snapshot is kept.
        mixed = codes.lerp(sent_codes, (pull - 1).clamp(min=0)) + pull / 2 * to_neighbor[:, :-1]
        mean_count = _mean(counts)
        mixed_counts = counts + weights * (their_shares - own_shares) * mean_count
        mixed_counts = mixed_counts.maximum(weights * their_shares / 2 * mean_count)
        mixed = _normalize_if_cosine(self.layer, mixed)
        for tensor, values in zip(self.tensors, (mixed, mixed_counts, mixed * mixed_counts), strict=True):
            tensor.data.copy_(values.where(is_mixed, tensor.data.reshape(values.shape)).view(tensor.shape))
        self._vacant &= ~is_replaced

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is needed to apply the increments in flight after resuming."""
        swaps = [[swap.round, swap.weight, swap.start, swap.stop] for swap in self._swaps]
        return {"swaps": swaps, "sent": self._sent, "vacant": self._vacant, "waits_for_start": self._waits_for_start}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`."""
        self._sent, self._waits_for_start = state["sent"].to(self.rows), state["waits_for_start"]
        self.rows.copy_(self._sent.flatten())
        self._vacant.copy_(state["vacant"])
        self._swaps = [_Swap._make([*swap, self._sent]) for swap in state.get("swaps", [])]


def start_together(codebooks: Collection[Codebook], collectives: Collectives) -> None:
    """Give all workers the first worker's codebooks. Call this after the first batch, where k-means may have run."""
    flags = [flag for codebook in codebooks for name, flag in codebook.layer.named_buffers() if name in _FLAGS]
    if codebooks:
        tensors = [tensor.data for codebook in codebooks for tensor in codebook.tensors]
        copy_from_first(collectives, [*flags, *tensors])
    for codebook in codebooks:
        codebook.begin()


def correct_means(codebooks: Collection[Codebook], means: Mapping[Tensor, Tensor], collectives: Collectives) -> None:
    """Recompute the averaged codes from the averaged sums and counts; all workers must call this."""
    averaged = [codebook for codebook in codebooks if all(tensor in means for tensor in codebook.tensors)]
    if not averaged:
        return
    own_counts = [codebook.tensors[1] for codebook in averaged]
    differs_from_mean = [not torch.allclose(means[counts], counts.cpu()) for counts in own_counts]
    reports = collectives.gather_values("a comparison of codebooks", differs_from_mean).values()
    for codebook, *differs_by_worker in zip(averaged, *reports, strict=True):
        if any(differs_by_worker):  # otherwise the codebook is frozen or synchronized
            codes, counts, sums = (means[tensor] for tensor in codebook.tensors)
            counts = counts.unsqueeze(-1)
            is_used = counts > _UNUSED * _mean(counts)
            codes.copy_(_normalize_if_cosine(codebook.layer, sums / counts).where(is_used, codes))


def find_codebooks(module: Module, trained: Collection[Tensor]) -> dict[str, tuple[Module, str]]:
    """Find the layers whose codebooks gossip; maps each layer's path to the layer and the name of its codes.

    A codebook belongs to the smallest network around it that has parameters. If no optimizer trains that network, it is
    frozen or an averaged copy, and stays local. A layer that synchronizes its codebook needs no gossip.
    """
    layers = dict(module.named_modules())
    candidates = {}
    for path, layer in layers.items():
        tensors = dict(layer.named_parameters(recurse=False)) | dict(layer.named_buffers(recurse=False))
        codes = next((name for name in _CODES if name in tensors), None)
        if codes is None or not tensors.keys() >= {_COUNTS, _SUMS}:
            continue
        shape = tensors[codes].shape
        is_table = shape == tensors[_SUMS].shape and shape[:-1] == tensors[_COUNTS].shape
        if is_table and getattr(layer, "ema_update", True) and not getattr(layer, "use_ddp", False):
            candidates[path] = layer, codes
    codebook_parameters = {
        parameter for layer, _ in candidates.values() for parameter in layer.parameters(recurse=False)
    }

    def is_trained(path: str) -> bool:
        parameters = {*layers[path].parameters()} - codebook_parameters
        if parameters or not path:
            return not parameters.isdisjoint(trained)
        parent_path, _, _ = path.rpartition(".")
        return is_trained(parent_path)

    return {path: candidate for path, candidate in candidates.items() if is_trained(path)}


@cache
def keep_default_local() -> None:
    """Make `VectorQuantize` synchronize over the gossip's process group only with `sync_codebook=True`.

    By default the layer synchronizes whenever the library's `is_distributed()` is true, and a constructed layer does
    not show whether the user asked for that. The library may be imported later, so that function is patched when a
    module registers a submodule.
    """

    def patch_library(*_: Any) -> None:
        library: Any = sys.modules.get(_LIBRARY)
        is_distributed = getattr(library, "is_distributed", None)
        if is_distributed is not None and not isinstance(is_distributed, partial):
            library.is_distributed = partial(_is_other_group, is_distributed)

    register_module_module_registration_hook(patch_library)


def _is_other_group(is_distributed: Any) -> bool:
    """Return what the library's `is_distributed()` does, but False if the default process group is the gossip's."""
    return not (dist.is_initialized() and dist.get_backend() == BACKEND) and is_distributed()


def _vacate(vacant: Tensor, samples: Tensor, batch_mask: Tensor, **_: Any) -> None:
    """Mark as vacant the codes that the layer wants to restart. This replaces the layer's `replace`."""
    vacant |= batch_mask.reshape(vacant.shape).to(vacant.device)


def _normalize_if_cosine(layer: Module, codes: Tensor) -> Tensor:
    return normalize(codes, dim=-1) if getattr(layer, "use_cosine_sim", False) else codes


def _mean(counts: Tensor) -> Tensor:
    return counts.mean().clamp(min=1e-12)


def _root_mean_square(codes: Tensor) -> Tensor:
    """Return the root mean square of the codes. r is sent at this scale, as compression rounds both with one step."""
    return codes.square().mean().sqrt().clamp(min=1e-12)
