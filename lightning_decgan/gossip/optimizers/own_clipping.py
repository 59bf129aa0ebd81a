"""Raises the limit to which a program clips SGD's gradients with code of its own, as `clipping.py` does for torch's.

Such clipping is found by its effect: two backward passes leave gradients with different norms, and yet the optimizer
gets the same norm. The gradient is then lengthened by the limit's factor, but never beyond its length after the
backward pass. Code that only multiplies gradients, as a loss scaler does, is told apart in the steps without clipping.

All decisions are tensors, so no step waits for a GPU.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from lightning_decgan.gossip.optimizers.probe import dense_gradients
from lightning_decgan.gossip.tensors.device import bundles

_TOLERANCE = 1e-4  # norms that differ by less than this share are equal
_ANY_SIZE = 1 << 62  # of a bundle: these operations take no memory

_after_backward = torch.autograd.Variable._execution_engine.queue_callback


class OwnClipping:
    """Follows the norm of one optimizer's gradients, after each backward pass and at each step."""

    def __init__(self) -> None:
        self._parameters: Sequence[Tensor] = ()
        self._watched: Tensor | None = None  # a hook on one parameter is enough to notice a backward pass
        self._hook: RemovableHandle | None = None
        self._raw_norm: Tensor | None = None  # after the last backward pass
        # The two norms of the last gradient that the program has shortened, and their ratio where it does not clip.
        self._known = torch.tensor([0.0, 0.0, 1.0], device="cpu")

    @torch.compiler.disable
    @torch.no_grad()
    def before_step(self, parameters: Sequence[Tensor], limit_factor: float) -> None:
        """Lengthen the final gradients of these parameters if they have been clipped."""
        self._watch(parameters)
        raw_norm, self._raw_norm = self._raw_norm, None
        gradients = dense_gradients(parameters)
        if raw_norm is None or not gradients:
            return
        norm = _norm(gradients)
        tolerance = max(_TOLERANCE, *(torch.finfo(dtype).eps for dtype in {each.dtype for each in gradients}))
        last_raw_norm, last_norm, plain_ratio = self._known.to(norm.device, non_blocking=True)
        ratio = raw_norm / norm
        is_same = partial(torch.isclose, rtol=tolerance, atol=0)
        is_clipped = is_same(norm, last_norm) & ~is_same(raw_norm, last_raw_norm)
        factor = torch.where(is_clipped & ratio.isfinite(), (ratio / plain_ratio).clamp(1, limit_factor), 1.0)
        for bundle in bundles(gradients, lambda gradient: gradient, device_numbers=_ANY_SIZE):
            torch._foreach_mul_(bundle, factor.to(bundle[0].device))
        is_plain = ratio.isfinite() & (norm < (1 - tolerance) * last_norm)
        is_shortened = ratio.isfinite() & (ratio > 1 + tolerance)
        self._known = torch.stack(
            [
                torch.where(is_shortened, raw_norm, last_raw_norm),
                torch.where(is_shortened, norm, last_norm),
                torch.where(is_plain, ratio, plain_ratio),
            ]
        )

    def _watch(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._hook_on(next((each for each in parameters if each.grad is not None and each.requires_grad), None))

    def _hook_on(self, parameter: Tensor | None) -> None:
        if parameter is not None and parameter is not self._watched and parameter.is_leaf:
            self.close()
            self._watched, self._hook = parameter, parameter.register_post_accumulate_grad_hook(self._see_pass)

    def _see_pass(self, _: Tensor) -> None:
        # A callback that another has queued runs last, and so after a group has averaged its gradients.
        _after_backward(lambda: _after_backward(self._measure))

    @torch.no_grad()
    def _measure(self) -> None:
        if gradients := dense_gradients(self._parameters):
            self._raw_norm = _norm(gradients)

    def close(self) -> None:
        """Stop following backward passes, until the next `before_step`."""
        if self._hook is not None:
            self._hook.remove()
        self._watched = self._hook = self._raw_norm = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state on the CPU."""
        return {"known": self._known.tolist()}

    def load_state_dict(self, state: Mapping[str, Any], parameters: Sequence[Tensor]) -> None:
        """Restore `state_dict`, and follow the next backward pass already."""
        self._known = torch.tensor(state["known"], device="cpu")
        self._parameters = parameters
        self._hook_on(next((each for each in parameters if each.requires_grad), None))


def _norm(gradients: Sequence[Tensor]) -> Tensor:
    lists = bundles(gradients, lambda gradient: gradient, device_numbers=_ANY_SIZE)
    norms = [torch.stack(torch._foreach_norm(each)).to(gradients[0].device, torch.float32) for each in lists]
    return torch.linalg.vector_norm(torch.cat(norms))
