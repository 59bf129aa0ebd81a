"""DDP's `no_sync` for a group. Lightning's `block_backward_sync` and Fabric's `no_backward_sync` use it too."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor
from torch.nn import Module


class SyncSwitches:
    """Records whose gradients are averaged: there is a switch for the whole `module`, or for each wrapped network."""

    def __init__(self, module: Module) -> None:
        self._module = module
        self._owners: dict[Tensor, Module] = {}  # for each parameter, the module by which the program names it
        self._is_synchronized: dict[Module, bool] = {}
        self._awaiting_backward = set[Module]()  # the modules that have had a synchronized forward pass

    def is_synchronized(self, module: Module) -> bool:
        """Whether a module's gradients are averaged. This is DDP's `require_backward_grad_sync`."""
        return self._is_synchronized.get(module, True)

    def set_synchronized(self, module: Module, is_synchronized: bool) -> None:
        """Turn the averaging of a module's gradients on or off. Its next synchronized pass averages their sum."""
        if module not in self._is_synchronized:
            self._owners |= dict.fromkeys(module.parameters(), module)
        self._is_synchronized[module] = is_synchronized

    @contextmanager
    def no_sync(self, module: Module) -> Iterator[None]:
        """Within the block, let each member keep its own gradients of a module."""
        before = self.is_synchronized(module)
        self.set_synchronized(module, False)
        try:
            yield
        finally:
            self.set_synchronized(module, before)

    def see_forward(self, module: Module, is_synchronized: bool) -> None:
        """Follow DDP's wrapper, which averages in a backward pass if any forward pass before it was synchronized."""
        if is_synchronized:
            self._awaiting_backward.add(module)
        self.set_synchronized(module, module in self._awaiting_backward)

    def owner(self, parameter: Tensor) -> Module:
        """Return the module whose switch applies to a parameter."""
        return self._owners.get(parameter, self._module)

    def see_backward(self, modules: set[Module]) -> None:
        """Record that a synchronized backward pass has reached these modules."""
        self._awaiting_backward -= modules
