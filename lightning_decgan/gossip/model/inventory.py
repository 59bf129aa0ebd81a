"""Says what each tensor of a model is: trained, frozen, a moving average, statistics, or local to its worker.

A moving average and a frozen network look alike, as no optimizer trains either. They are told apart by whether they
change. That is a guess, so it never decides what may be sent: `sharing/policy.py` does.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrizations import _SpectralNorm

from lightning_decgan.gossip.tensors.views import as_real, sample
from lightning_decgan.utils.casting import convert
from lightning_decgan.utils.checksum import checksum

_SAMPLED_NUMBERS = 256
_RECENT_SAMPLES = 3


class Inventory:
    """The floating-point tensors of a model and of its averaged copies, by name.

    Args:
        modules: returns the model, followed by the moving averages of it that callbacks swap in.
        kept_buffers: gets these modules, and returns the ids of the buffers that must not be sent.

    Attributes:
        gossiped: the ids of the tensors that workers exchange between their steps.
    """

    def __init__(
        self, modules: Callable[[], list[Module]], kept_buffers: Callable[..., Collection[int]] = lambda *_: ()
    ) -> None:
        self._modules, self._kept_buffers = modules, kept_buffers
        self.gossiped: set[int] = set()
        self._checksums: dict[str, str] = {}  # of the tensors that do not gossip, at the last `watch`

    def tensors(self) -> dict[str, Tensor]:
        """Return all tensors that can be averaged, with the parameters first."""
        named = named_tensors(self._modules()).items()
        dense = ((name, tensor) for name, tensor in named if tensor.layout == torch.strided)
        return {name: tensor for name, tensor in dense if tensor.is_floating_point() or tensor.is_complex()}

    def is_trained(self, tensor: Tensor) -> bool:
        """Whether a tensor is a parameter that gossips; or, if nothing does, one that requires a gradient."""
        if not self.gossiped:
            return tensor.requires_grad
        return isinstance(tensor, Parameter) and id(tensor) in self.gossiped

    def local(self) -> set[str]:
        """Return the names of the buffers that must stay with this worker."""
        kept = self._kept_buffers(*self._modules())
        return {name for name, tensor in self.tensors().items() if id(tensor) in kept}

    def not_gossiped(self) -> dict[str, Tensor]:
        """Return the tensors that workers do not exchange between their steps."""
        tensors = self.tensors().items()
        return {name: tensor for name, tensor in tensors if id(tensor) not in self.gossiped and not is_lazy(tensor)}

    def watch(self) -> None:
        """Start anew to look for `updated` tensors."""
        self._checksums = {name: checksum(tensor) for name, tensor in self.not_gossiped().items()}

    def updated(self) -> dict[str, Tensor]:
        """Return the tensors that do not gossip, and have changed since `watch`. The others of them are frozen."""
        tensors = self.not_gossiped().items()
        return {name: tensor for name, tensor in tensors if checksum(tensor) != self._checksums.get(name)}

    def moving_averages(self) -> list[str]:
        """Return the names of the `updated` tensors that are weights, and fall behind when a worker skips steps."""
        layers = (layer for module in self._modules() for layer in module.modules())
        # A network with this flag is updated once for each step of the run, including the skipped ones.
        kept_up = {
            each for layer in layers if getattr(layer, "counts_skipped_steps", False) for each in layer.parameters()
        }
        # An average in buffers has the shapes of trained matrices, unlike the statistics of a normalization layer.
        shapes = {each.shape for each in self.tensors().values() if id(each) in self.gossiped and each.ndim > 1}
        return [
            name
            for name, tensor in self.updated().items()
            if (isinstance(tensor, Parameter) or tensor.shape in shapes) and tensor not in kept_up
        ]


class History:
    """Tells tensors that keep changing, as moving averages do, from those that were only changed once."""

    def __init__(self) -> None:
        self._samples = deque[dict[str, Tensor]]()

    def add(self, tensors: Mapping[str, Tensor], keeps_all: bool = False) -> None:
        """Keep a few numbers of each tensor, and forget old ones unless `keeps_all`. This does not wait for a GPU."""
        self._samples.append({name: sample(tensor, _SAMPLED_NUMBERS).clone() for name, tensor in tensors.items()})
        while len(self._samples) > _RECENT_SAMPLES and not keeps_all:
            self._samples.popleft()

    def keeps_changing(self, name: str) -> bool:
        """Whether a tensor has changed more than once between the samples that are kept."""
        samples = [each[name].cpu() for each in self._samples if name in each]
        return sum(not torch.equal(*pair) for pair in pairwise(samples)) > 1


def named_tensors(modules: Sequence[Module]) -> dict[str, Tensor]:
    """Return the parameters and then the buffers of a model and of its averaged copies, by name."""
    prefixed = [(f"average {index}" if index else "", module) for index, module in enumerate(modules)]
    parameters = (item for prefix, module in prefixed for item in module.named_parameters(prefix))
    buffers = (item for prefix, module in prefixed for item in module.named_buffers(prefix))
    return dict([*parameters, *buffers])


def shadow_weights(owners: Iterable[object]) -> Iterator[Module]:
    """Yield a module for each list `shadow_params` in an attribute of the owners, as of torch_ema and diffusers."""
    for owner in owners:
        for value in vars(owner).values():
            tensors = getattr(value, "__dict__", {}).get("shadow_params")
            if isinstance(tensors, list) and all(isinstance(tensor, Tensor) for tensor in tensors):
                holder = Module()
                holder._parameters.update({str(index): tensor for index, tensor in enumerate(tensors)})
                yield holder


def find_sources(
    averages: Mapping[str, Tensor], weights: Mapping[str, Tensor], within: float = math.inf
) -> dict[str, str]:
    """Return for each moving average the name of the weight that it follows, which is the nearest of its shape.

    An average is left out if that weight is further away than `within` times the larger of their norms. By that
    measure, independent random tensors are at least 1 apart, and a random walk is 0.58 from its running mean.

    Example:
        >>> find_sources({"average": torch.ones(2)}, {"far": torch.zeros(2), "near": torch.full((2,), 1.1)})
        {'average': 'near'}
    """

    def read(tensor: Tensor) -> Tensor:
        return convert(as_real(sample(tensor, _SAMPLED_NUMBERS)), "cpu", torch.float32).flatten()

    kinds = {(average.shape, average.is_complex()) for average in averages.values()}
    samples_by_kind = defaultdict[object, dict[str, Tensor]](dict)
    for name, weight in weights.items():
        if (kind := (weight.shape, weight.is_complex())) in kinds:
            samples_by_kind[kind][name] = read(weight)
    sources = {}
    for name, average in averages.items():
        if alike := samples_by_kind[average.shape, average.is_complex()]:
            own, others = read(average), torch.stack([*alike.values()])
            distance, index = (others - own).norm(dim=1).min(0)
            if within == math.inf or distance < within * torch.maximum(own.norm(), others[index].norm()):
                sources[name] = [*alike][int(index)]
    return sources


def statistics(module: Module) -> set[int]:
    """Return the ids of the buffers of normalization layers, which each worker computes for itself."""
    found = set[int]()
    for layer in module.modules():
        for name, buffer in layer._buffers.items():
            is_spectral = name.endswith(("_u", "_v")) and f"{name[:-2]}_orig" in layer._parameters
            if is_spectral or isinstance(layer, _NormBase | _SpectralNorm):
                found.add(id(buffer))
    return found


def is_mask_or_spectral_vector(name: str, names: Collection[str]) -> bool:
    """Whether a tensor is a pruning mask, or one of the vectors u and v of a spectral norm.

    Neither has a useful mean: that of different masks would prune less, and the vectors may have either sign.
    """
    stem, _, suffix = name.rpartition("_")
    return suffix in ("mask", "u", "v") and (f"{stem}_orig" in names or ".parametrizations." in f".{name}")
