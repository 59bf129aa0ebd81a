"""The initial weights that all workers share, from which each link of `compression="auto"` starts its public point.

The public point is a reference that both ends of a link know, and messages hold the rounded difference between a
worker's weights and that point. If it started at zero, rounding errors would be as large as the weights for many passes
through the model, which harms a short fine-tuning.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks, Span
from lightning_decgan.gossip.tensors.vector import FlatVector
from lightning_decgan.gossip.tensors.views import as_real
from lightning_decgan.utils.casting import convert
from lightning_decgan.utils.checksum import checksum

_BLOCKS_AT_A_TIME = 1 << 14


class Origin:
    """A copy of the common initial weights in bfloat16. It takes half a model of main memory.

    Workers need not have the same copy: if two ends' public points differ, they notice it and restart from zero.

    Attributes:
        tensors: the weights by name, with complex numbers as pairs of reals.
    """

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}
        self._expected: dict[str, Tensor] = {}  # the values for tensors that are about to gossip
        self._digested: object = None  # the dictionary from which `_digest` was computed
        self._digest = ""

    def take(self, vector: FlatVector, values: Mapping[str, Tensor] | None = None) -> None:
        """Store the vector's current values, or those in `values` where names and shapes match."""
        self.tensors = {}
        for name, current in zip(vector.names, vector.tensors, strict=True):
            given = (values or {}).get(name)
            source = given if isinstance(given, Tensor) and given.shape == current.shape else current
            self.tensors[name] = _rounded(source)

    def forget(self) -> None:
        """Free the weights, because this worker swaps with nobody."""
        self.tensors = {}

    def expect(self, values: Mapping[str, Tensor]) -> None:
        """Keep values that all workers know for tensors that will gossip, as a layer has them before its first step."""
        self._expected |= {
            name: self.tensors[name] if name in self.tensors else _rounded(values[name]) for name in values
        }

    def follow(self, vector: FlatVector) -> None:
        """Keep the values of the vector's tensors. Those that are neither known nor expected begin as they are now."""
        known, self.tensors = self._expected | self.tensors, {}
        for name, current in zip(vector.names, vector.tensors, strict=True):
            fits = name in known and known[name].numel() == as_real(current).numel()
            self.tensors[name] = known[name] if fits else _rounded(current)
            self._expected.pop(name, None)

    def digest(self) -> str:
        """Return a hash of the stored weights."""
        if self._digested is not self.tensors:
            self._digested, self._digest = self.tensors, digest_lines([*map(checksum, self.tensors.values())])
        return self._digest

    def write(self, blocks: Blocks, point: Tensor) -> None:
        """Write the stored weights into a public point of shape (blocks, 256), which may be on any device."""
        tensors = [*self.tensors.values()]
        for first in range(0, blocks.count, _BLOCKS_AT_A_TIME):
            span = Span(first, min(_BLOCKS_AT_A_TIME, blocks.count - first))
            point[first : first + span.blocks] = blocks.read(tensors, span).view(-1, BLOCK).to(point)


def _rounded(tensor: Tensor) -> Tensor:
    return convert(as_real(tensor), "cpu", torch.bfloat16, copy=True).contiguous()
