"""Remembers how a member's own gradients differ from its group's means, so that it can get them back (`gradients.py`).

The program may zero, unscale or clip a gradient meanwhile. The gradient's norm tells by which factor its difference
follows. All arithmetic is done for many gradients at once, because each operation on a GPU costs the host time.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import upload
from lightning_decgan.gossip.tensors.padded import padded_size, padded_views
from lightning_decgan.gossip.tensors.spans import BLOCK, divide_up


class Differences:
    """The differences for some dense gradients of one device and dtype. Make it before they are averaged.

    Args:
        gradients: the gradients.
        earlier: for each, the mean of earlier passes that it holds, if any. These must have been followed.

    Attributes:
        views: each gradient's difference.
        norms: each gradient's norm when its difference was last right.
        is_in_pass: whether a backward pass is adding to the gradients. That changes their norms, but no difference.
    """

    def __init__(self, gradients: Sequence[Tensor], earlier: Sequence[Mean | None]) -> None:
        self._flat = gradients[0].new_empty(padded_size(gradients))
        self.views = padded_views(self._flat, gradients)
        self.norms = self._flat[:0]
        self.is_in_pass = False
        self._gradients: list[weakref.ref[Tensor]] = []
        torch._foreach_copy_(self.views, [*gradients])
        pairs = [(view, mean.difference) for view, mean in zip(self.views, earlier, strict=True) if mean]
        if pairs:
            torch._foreach_add_(*zip(*pairs, strict=True))

    def subtract(self, means: Sequence[Tensor], gradients: Sequence[Tensor]) -> list[Mean]:
        """Finish the differences, given the dense `means` and the same as the program's `gradients`."""
        torch._foreach_sub_(self.views, [*means])
        self._gradients = [*map(weakref.ref, gradients)]
        self.norms = self._measure()
        return [Mean(reference, self, place) for place, reference in enumerate(self._gradients)]

    @torch.no_grad()
    def follow(self) -> None:
        """Scale each difference as the program has scaled its gradient."""
        before, self.norms = self.norms, self._measure()
        if self.is_in_pass:
            return
        factors = torch.where(self.norms == before, 1.0, self.norms / before)
        blocks = torch.tensor([divide_up(view.numel(), BLOCK) for view in self.views], device="cpu")
        rows = self._flat.view(-1, BLOCK)
        factors = factors.repeat_interleave(upload(blocks, rows.device), output_size=len(rows))[:, None]
        rows.mul_(factors).masked_fill_(~factors.isfinite(), 0)

    def begin_pass(self) -> None:
        """Note that a backward pass is about to add to some of the gradients."""
        self.follow()
        self.is_in_pass = True

    def end_pass(self) -> None:
        """Note that it has finished."""
        self.norms, self.is_in_pass = self._measure(), False

    @torch.no_grad()
    def _measure(self) -> Tensor:
        """Return each gradient's largest magnitude, which cannot overflow as a sum of squares can."""
        zero = self._flat.new_zeros(1)
        gradients = (reference() for reference in self._gradients)
        dense = [zero if each is None or not each.numel() else each.to_dense() for each in gradients]
        return torch.stack(torch._foreach_norm(dense, torch.inf))


class Mean(NamedTuple):
    """A gradient that has been averaged, and its place among some `differences`."""

    reference: weakref.ref[Tensor]
    differences: Differences
    place: int

    @property
    def difference(self) -> Tensor:
        """This member's own gradient minus the mean."""
        return self.differences.views[self.place]

    def undo(self) -> Tensor:
        """Return this member's own gradient; zeros if the mean was not finite, and has wiped it out. `follow` first."""
        gradient: Any = self.reference()
        own = torch.where(self.differences.norms[self.place].isfinite(), gradient.to_dense() + self.difference, 0)
        return own.to_sparse(1) if gradient.is_sparse else gradient.copy_(own)


def follow(means: Iterable[Mean | None]) -> None:
    """Bring the differences of these means up to date."""
    for differences in dict.fromkeys(mean.differences for mean in means if mean):
        differences.follow()
