r"""Extragradient methods: look ahead with one gradient, then step with the gradient found there.

    Z_k     = X_k - u(g(X_k))        extrapolate()
    X_{k+1} = X_k - u(g(Z_k))        step()

Optimistic methods replace the first gradient by the last update.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from lightning_decgan.optim.adam import OptimisticAdam
from lightning_decgan.optim.optimistic import Bucket, OptimisticOptimizer, TensorList
from lightning_decgan.optim.sgd import OptimisticSGD
from lightning_decgan.utils.look_ahead import looking_ahead


class Extragradient(OptimisticOptimizer):
    """Makes an extragradient method of a base method: `extrapolate()`, a second gradient, `step()`."""

    @torch.no_grad()
    def extrapolate(self) -> None:
        """Look ahead: move the parameters by one update, and remember where they were.

        Raises:
            RuntimeError: The last `extrapolate` has not been followed by a `step`.
        """
        if self._anchors():
            raise RuntimeError(f"{type(self).__name__}.extrapolate() was called twice without a step() in between")
        parameters = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        anchors = [parameter.clone() for parameter in parameters]
        with looking_ahead(self):
            OptimisticOptimizer.step(self)  # torch adds hooks to the step of each class that has been made
        for parameter, anchor in zip(parameters, anchors, strict=True):
            self.state[parameter]["anchor"] = anchor

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Go back to where `extrapolate` was called, and step from there with the present gradients.

        Raises:
            RuntimeError: `extrapolate` has not been called.
        """
        if not self._anchors():
            raise RuntimeError(f"{type(self).__name__}.step() needs extrapolate() before it, with gradients of its own")
        loss = OptimisticOptimizer.step(self, closure)
        for parameter in self._anchors():  # those without a second gradient
            parameter.copy_(self.state[parameter].pop("anchor"))
        return loss

    def anchor_offset(self, parameter: Tensor) -> Tensor | None:
        """None: after a step the live parameters are the point where the method stands."""
        return None

    def _anchors(self) -> list[Tensor]:
        return [parameter for parameter, state in self.state.items() if "anchor" in state]

    def _move(self, bucket: Bucket, updates: TensorList) -> None:
        for parameter, state in zip(bucket.parameters, bucket.states, strict=True):
            if "anchor" in state:
                parameter.copy_(state.pop("anchor"))
        torch._foreach_sub_(bucket.points, updates)


class ExtraSGD(Extragradient, OptimisticSGD):
    """Extragradient descent; settings as for :class:`OptimisticSGD`.

    Example: two players, `min_x max_y x y`.
        >>> x, y = torch.nn.Parameter(torch.tensor(1.0)), torch.nn.Parameter(torch.tensor(1.0))
        >>> players = ExtraSGD([{"params": [x]}, {"params": [y], "maximize": True}], lr=0.3)
        >>> for _ in range(200):
        ...     for move in (players.extrapolate, players.step):
        ...         players.zero_grad()
        ...         (x * y).backward()
        ...         move()
        >>> bool(torch.hypot(x, y) < 1e-3)
        True

    Source: Korpelevich 1976, Matecon 12.
    """


class ExtraAdam(Extragradient, OptimisticAdam):
    """Adam as an extragradient method; settings as for :class:`OptimisticAdam`. Moments advance at both gradients.

    Source: Gidel et al. 2019, arXiv:1802.10551, algorithm 4.
    """
