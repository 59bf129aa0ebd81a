"""Names the buffers that DDP would keep equal, if they drift apart.

DDP broadcasts rank 0's buffers before each forward pass, which would add the line's delay to every step. A broadcast
that nobody waits for would set counters back. So each worker keeps its buffers, and they compare samples now and then.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrizations import _SpectralNorm

from lightning_decgan.gossip.exchange.drift import FAR
from lightning_decgan.peers.transport.mesh import Mesh

_log = logging.getLogger("lightning_decgan")

_SAMPLED = 64  # about this many numbers of a buffer are compared
_FIRST_STEP, _PERIOD_STEPS = 8, 1024  # buffers are compared at each power of two from the first, and once in a period
_MOST_NAMES = 5

Samples = dict[str, list[float]]
"""Some numbers of each buffer, by its name."""


def sample_buffers(module: Module, prefix: str, left_out: Collection[int]) -> Samples:
    """Sample the buffers whose ids are not `left_out`, but for those of normalizations, which follow the weights."""
    samples = {}
    for path, layer in module.named_modules(prefix=prefix):
        for name, buffer in layer.named_buffers(recurse=False):
            is_spectral = name.endswith(("_u", "_v")) and hasattr(layer, f"{name[:-2]}_orig")
            is_of_norm = is_spectral or isinstance(layer, _NormBase | _SpectralNorm)
            if not is_of_norm and id(buffer) not in left_out and buffer.layout == torch.strided:
                samples[f"{path}.{name}"] = _sample(buffer)
    return samples


def _sample(buffer: Tensor) -> list[float]:
    """Return the number of a buffer's elements, followed by some of them."""
    values = buffer.detach().reshape(-1)[:: (buffer.numel() // _SAMPLED) | 1].cpu()
    return [buffer.numel(), *(values.abs() if values.is_complex() else values).float().nan_to_num(0, 0, 0).tolist()]


class BufferDrift:
    """Sends the other workers samples of the buffers that have changed, and warns once of each that is far apart.

    Args:
        mesh: the connections to the other workers.
        sample: returns this worker's samples.
        initial: the samples from when the networks were wrapped, and all workers had the same buffers.
    """

    def __init__(self, mesh: Mesh, sample: Callable[[], Samples], initial: Samples) -> None:
        self._mesh, self._sample, self._initial = mesh, sample, initial
        self._own: Samples = {}
        self._sampled_at = [mesh.session, 0]
        self._named = set[str]()

    def see_step(self, step: int) -> None:
        """Send samples if they are due, and compare those that have arrived."""
        mesh = self._mesh
        if step >= _FIRST_STEP and (step.bit_count() == 1 or step % _PERIOD_STEPS == 0):
            self._own, self._sampled_at = self._sample(), [mesh.session, step]
            changed = {name: values for name, values in self._own.items() if values != self._initial.get(name)}
            if self._own:
                mesh.send_all("buffers", [self._sampled_at, changed])
        inbox = mesh.inbox["buffers"]
        while inbox and inbox[0].head[0] <= self._sampled_at:
            sampled_at, changed = inbox.popleft().head
            if sampled_at == self._sampled_at:
                self._compare(self._initial | changed)

    def _compare(self, theirs: Mapping[str, list[float]]) -> None:
        names = self._own.keys() & theirs.keys() - self._named
        if far := sorted(name for name in names if _is_far(self._own[name], theirs[name])):
            self._named.update(far)
            _log.warning(
                "these buffers differ between the workers: %s%s. DDP broadcasts rank 0's in each forward pass, but here"
                " each worker keeps its own. If they must agree, as a codebook must, call dist.broadcast(buffer, 0)"
                " after the first step and then every 20 steps or so. If not, say broadcast_buffers=False",
                ", ".join(far[:_MOST_NAMES]),
                f" and {len(far) - _MOST_NAMES} more" if len(far) > _MOST_NAMES else "",
            )


def _is_far(own: list[float], theirs: list[float]) -> bool:
    """Whether two samples differ much. Buffers of different sizes are caches, which DDP could not broadcast."""
    return own[0] == theirs[0] and math.dist(own, theirs) > FAR / 4 * math.hypot(*own[1:])
