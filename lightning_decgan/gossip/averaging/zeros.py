"""Keeps the weights that are zero on all workers, such as pruned ones, at exactly zero in their mean.

Two things would spoil them on a slow line: the rounding of the mean, and the increments of compressed gossip that
arrive after the program has applied its mask.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import CPU, DeviceEvent, has_streams
from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.peers.protocols.collectives import Collectives, Share
from lightning_decgan.utils.checksum import checksum

_SAMPLED_NUMBERS = 256
_LOOK_STEPS = 256  # sparse tensors are looked for after so many steps, and at the powers of two before


class Zeros:
    """Remembers where this worker's program has left zeros since its last step."""

    def __init__(self) -> None:
        self._sparse: list[Tensor] = []
        self._unread: tuple[list[Tensor], Tensor, DeviceEvent] | None = None
        self._masks: dict[Tensor, Tensor] = {}
        self._after_gossip: dict[Tensor, Tensor] = {}

    def see_step(self, tensors: Iterable[Tensor], steps: int) -> None:
        """Note the zeros of the tensors that have many. Call this after a step, before gossip adds to them."""
        if steps.bit_count() <= 1 or steps % _LOOK_STEPS == 0:
            self._look([tensor for tensor in tensors if tensor.ndim > 1])
        if self._unread is not None and self._unread[2].has_come:
            matrices, are_dense, _ = self._unread
            self._sparse = [each for each, is_dense in zip(matrices, are_dense.tolist(), strict=True) if not is_dense]
            self._unread = None
        self._masks, self._after_gossip = {tensor: tensor == 0 for tensor in self._sparse}, {}

    def see_gossip(self) -> None:
        """Copy those tensors once gossip has added to them. What changes from then on is the program's work."""
        self._after_gossip = {tensor: tensor.detach().clone() for tensor in self._masks}

    def _look(self, matrices: list[Tensor]) -> None:
        """Find out which of these tensors have many zeros, without waiting for a GPU."""
        if matrices:
            are_dense = torch.stack([sample(each, _SAMPLED_NUMBERS).ne(0).all() for each in matrices])
            on_host = are_dense.to(CPU, non_blocking=has_streams(are_dense.device))
            self._unread = matrices, on_host, DeviceEvent(are_dense.device)

    def note(self, tensors: Iterable[Tensor]) -> None:
        """Add the present zeros of these tensors, and drop those that the program has filled."""
        while self._after_gossip:
            tensor, values = self._after_gossip.popitem()
            self._masks[tensor] &= tensor == values
        for tensor in tensors:
            if tensor.count_nonzero() < tensor.numel():
                mask, before = tensor == 0, self._masks.get(tensor)
                self._masks[tensor] = mask if before is None else mask | before

    def forget(self) -> None:
        """Drop what has been noted, because the program has loaded other weights or the training is over."""
        self._sparse, self._masks, self._after_gossip, self._unread = [], {}, {}, None

    def describe(self, tensors: Mapping[str, Tensor]) -> dict[str, str]:
        """Return a checksum of where each of these tensors is zero, for those that have zeros."""
        self.note(tensors.values())
        return {name: checksum(self._masks[tensor]) for name, tensor in tensors.items() if tensor in self._masks}

    def common(
        self, tensors: Mapping[str, Tensor], described: list[dict[str, str]], collectives: Collectives
    ) -> dict[str, Tensor]:
        """Return where all workers have zeros, given what each has `described`. All must call this."""
        names = [name for name in tensors if all(name in each for each in described)]
        masks = {name: self._masks[tensors[name]].cpu() for name in names}
        differing = [name for name in names if len({each[name] for each in described}) > 1]
        if differing:
            own = np.packbits(torch.cat([masks[name].flatten() for name in differing]).numpy())
            shares = collectives.gather("a comparison of zeros", Share(body=torch.from_numpy(own))).values()
            sizes = [masks[name].numel() for name in differing]
            bits = np.unpackbits(np.bitwise_and.reduce([share.body.numpy() for share in shares]), count=sum(sizes))
            for name, part in zip(differing, torch.from_numpy(bits).bool().split(sizes), strict=True):
                masks[name] = part.view(masks[name].shape)
        return masks
