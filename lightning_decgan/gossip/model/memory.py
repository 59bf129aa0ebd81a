"""Estimates the memory that workers need, in multiples of their model's size, and raises if the machine has less."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_decgan.gossip.tensors.buffer import DEVICE_PIECE_BYTES
from lightning_decgan.gossip.tensors.device import CPU
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks
from lightning_decgan.gossip.tensors.vector import FlatVector
from lightning_decgan.launch.invitation import MOST_WORKERS
from lightning_decgan.peers.transport import limits

_FREE_BYTES = 256_000_000  # this much memory is not worth saving
_LEAST_FRAGMENT_BYTES = 128 << 20  # so that a small model is swapped whole
_WORK_BYTES = 128 << 20  # on a device, for the part of a fragment that is being rounded or unpacked
_SPARE_PART = 1 / 32  # of a device's memory, for pending increments, and for exact swaps beyond one model

TRAINING_MODELS = 4
"""The model copies that training needs: weights, gradients and the two moments of Adam."""
MEAN_MODELS = 2
"""The model copies that an exact average needs in main memory: the worker's own weights, and the mean."""
ORIGIN_MODELS = 0.5
"""The model copies that `Auto` needs in main memory for the run's initial weights."""


def public_models(workers: int) -> float:
    """Return the model copies that `Auto` needs in main memory for its public points, with the default topology."""
    return math.ceil(math.log2(workers)) / 2


def most_points(model_bytes: int) -> int:
    """Return the most links for which a worker keeps a public point (see `Auto`); each takes half a model.

    Example: as many as the default topology needs in the largest run, or as fit into 256 MB.
        >>> most_points(1_000_000_000), most_points(11_000_000)
        (8, 46)
    """
    return max(int(2 * public_models(MOST_WORKERS)), 2 * _FREE_BYTES // max(model_bytes, 1))


def most_fragment_bytes(model_bytes: int) -> int:
    """Return the memory on a device for the fragments of `Auto` in one exchange.

    Example:
        >>> most_fragment_bytes(1_000_000_000), most_fragment_bytes(11_000_000)
        (500000000, 134217728)
    """
    return max(model_bytes // 2, _LEAST_FRAGMENT_BYTES)


def device_bytes(model_bytes: int, has_fragments: bool, exact_swaps: int = 0, is_corrected: bool = False) -> int:
    """Return the most device memory that gossip takes.

    Args:
        model_bytes: the size of the tensors that gossip.
        has_fragments: whether snapshots are fragments. Otherwise the device holds a whole one.
        exact_swaps: the most exact swaps in an exchange, if the device does their arithmetic.
        is_corrected: whether the correction for sites learns from these swaps.

    Example: exact swaps of a model of 4 GB, with one neighbour and with two.
        >>> [round(device_bytes(4_000_000_000, False, swaps) / 1e9, 1) for swaps in (1, 2)]
        [4.5, 8.5]
    """
    if has_fragments:
        return 3 * most_fragment_bytes(model_bytes) // 2 + _WORK_BYTES
    if not exact_swaps:
        return model_bytes
    models = min(exact_swaps, 2)  # the snapshot, which becomes the first difference, and a buffer for all further ones
    if is_corrected:  # it keeps a copy of each difference, and makes another while it masks untrained weights
        models += exact_swaps + 1
    return models * model_bytes + min(model_bytes, DEVICE_PIECE_BYTES)


def has_room_for_exact_swaps(vector: FlatVector, swaps: int, is_corrected: bool) -> bool:
    """Whether a device can do the arithmetic of exact swaps without taking memory that the training may need."""
    extra_bytes = device_bytes(vector.size_bytes, False, swaps, is_corrected) - vector.size_bytes
    return extra_bytes <= _SPARE_PART * _total_bytes(vector.device)


def has_room_for_pending(vector: FlatVector) -> bool:
    """Whether the increments of all tensors can wait on their device. Moving them to main memory waits for it."""
    return vector.size_bytes <= _SPARE_PART * _total_bytes(vector.device)


def _total_bytes(device: torch.device) -> float:
    """Return the memory of a device; it is infinite if the device does not tell."""
    mem_get_info = getattr(getattr(torch, device.type, None), "mem_get_info", None)
    return math.inf if mem_get_info is None else mem_get_info(device)[1]


def whole_model_bytes(modules: Sequence[Module], vector: FlatVector) -> int:
    """Return the size of a model with its frozen parameters and its buffers, and at least that of what gossips."""
    tensors = {tensor for module in modules for tensor in (*module.parameters(), *module.buffers())}
    sizes = (tensor.numel() * tensor.element_size() for tensor in tensors if not is_lazy(tensor))
    return max(sum(sizes), vector.size_bytes)


def check_fits(
    vector: FlatVector,
    optimizers: Sequence[Optimizer],
    *,
    is_corrected: bool = False,
    has_leads: bool = False,
    workers: int = 1,
    gossiping: int | None = None,
) -> None:
    """Raise a MemoryError if the training would run out of main memory, at the final average at the latest.

    The estimate is a lower bound: activations, data and other processes come on top.

    Args:
        vector: the tensors that gossip.
        optimizers: this worker's optimizers.
        is_corrected: whether the gradients are corrected for the sites' data.
        has_leads: whether the weights get slow momentum.
        workers: the workers on this machine. All are assumed to be like this one.
        gossiping: how many of them gossip, which a group's followers do not; `None`: all.
    """
    needs = _training_bytes(vector, optimizers, is_corrected, has_leads) if vector.device == CPU else {}
    needs["the mean"] = MEAN_MODELS * vector.size_bytes
    gossip_bytes = int(ORIGIN_MODELS * vector.size_bytes)  # whole snapshots take more
    advice = "Give it more memory or swap space, or train fewer parameters"
    _refuse_above(limits.main_bytes(), needs, gossip_bytes, workers, gossiping, "main memory", advice)


def check_fits_device(
    vector: FlatVector,
    optimizers: Sequence[Optimizer],
    has_fragments: bool,
    exact_swaps: int = 0,
    *,
    is_corrected: bool = False,
    has_leads: bool = False,
    workers: int = 1,
    gossiping: int | None = None,
) -> None:
    """Raise a MemoryError if the vector's device has no room for a step and its gossip, even without activations.

    `has_fragments` and `exact_swaps` are the arguments of `device_bytes`.
    The keywords are those of `check_fits`, but `workers` and `gossiping` count only the workers that share this device.
    """
    total_bytes = _total_bytes(vector.device)
    needs = _training_bytes(vector, optimizers, is_corrected, has_leads, gradients=1)
    gossip_bytes = device_bytes(vector.size_bytes, has_fragments, exact_swaps, is_corrected)
    may_compress = not has_fragments and gossiping != 0
    advice = "Use compression='auto', or train fewer parameters" if may_compress else "Train fewer parameters"
    _refuse_above(total_bytes, needs, gossip_bytes, workers, gossiping, f"memory on {vector.device}", advice)


def _training_bytes(
    vector: FlatVector, optimizers: Sequence[Optimizer], is_corrected: bool, has_leads: bool, gradients: int = 0
) -> dict[str, int]:
    """Return what each worker keeps on the vector's device, whether it gossips or not."""
    moments = _moments(optimizers)
    models = {"weights": 1, "gradients": gradients, "Adam's moments": moments, "slow momentum": int(has_leads)}
    needs = {name: count * vector.size_bytes for name, count in models.items()}
    if is_corrected:  # with Adam, a further byte for each weight tells whether it has had a gradient
        blocks = Blocks(vector)
        needs["the sites' correction"] = blocks.count * BLOCK * (blocks.dtype.itemsize + bool(moments))
    return needs


def _moments(optimizers: Sequence[Optimizer]) -> int:
    """Return how many model copies the optimizers keep at least. Third-party ones count 0, as they may use 8 bits."""
    packages = "torch.", "lightning_decgan."
    known = (optimizer for optimizer in optimizers if type(optimizer).__module__.startswith(packages))
    has_adam = any("betas" in optimizer.defaults for optimizer in known)
    return 2 if has_adam else 0


def _refuse_above(
    available_bytes: float,
    each_worker: Mapping[str, int],
    gossip_bytes: int,
    workers: int,
    gossiping: int | None,
    memory: str,
    advice: str,
) -> None:
    needs = {name: workers * size for name, size in each_worker.items()}
    if needs.get("slow momentum"):
        advice += ". slow_momentum=False saves a copy of the weights"
    needs["gossip"] = (workers if gossiping is None else gossiping) * gossip_bytes
    if (needed_bytes := sum(needs.values())) > available_bytes:
        terms = " + ".join(f"{size / 1e9:.3g} GB for {name}" for name, size in needs.items() if size)
        who = "this worker needs" if workers == 1 else f"for its {workers} workers, this machine needs"
        raise MemoryError(
            f"{who} at least {needed_bytes / 1e9:.3g} GB of {memory} ({terms}), and has"
            f" {available_bytes / 1e9:.3g} GB. {advice}"
        )
