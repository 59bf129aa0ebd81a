"""Notices that a script for torchrun is about to validate or save one of its networks.

Such a script has no hooks. So a *use* is any of these between two training passes: `eval()`, a forward pass without
gradients, `state_dict()`, a copy, a pickle, and `torch.jit.script`. Between two steps, so are a list of the parameters
and `torch.save` of any of them. What the script does that often in every step belongs to the step, as when it updates
a moving average from `state_dict()`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils._pytree import tree_leaves

from lightning_decgan.compat.patches import patched

_COMPARED_STEPS = 3


class Uses:
    """Calls `on_use` before the script uses one of the `networks` in a way that its last steps have not.

    `is_script_between_steps` returns whether a call comes from the script, after a step and before the next pass.
    """

    def __init__(
        self, networks: Module, on_use: Callable[[], None], is_script_between_steps: Callable[[], bool]
    ) -> None:
        self._networks, self._on_use, self._is_script_between_steps = networks, on_use, is_script_between_steps
        self._parameters = [*networks.parameters()]
        self._layers = {*map(id, networks.modules())}
        self._counts = Counter[str]()  # the uses since the last step, by their kind
        self._earlier = deque[Counter[str]](maxlen=_COMPARED_STEPS)
        self._has_stepped = False
        self._hooks, self._patches = ExitStack(), ExitStack()
        replacements = {name: self._watched(name) for name in ("train", "state_dict", "__getstate__")}
        self._patches.enter_context(patched(Module, **replacements, named_parameters=self._watched_parameters()))
        self._patches.enter_context(patched(torch, save=self._watched_save()))
        self._patches.enter_context(patched(torch.jit._script, call_prepare_scriptable_func=self._watched_script()))

    def after_step(self) -> None:
        """Begin to count anew, and to watch forward passes."""
        if self._has_stepped:  # what precedes the first step is the script's setup
            self._earlier.append(self._counts)
        self._counts, self._has_stepped = Counter(), True
        self._hooks.close()
        for network in self._networks.children():
            if not isinstance(network, torch.jit.ScriptModule):  # it takes no hooks
                self._hooks.enter_context(network.register_forward_pre_hook(self._before_forward))

    def before_training_pass(self) -> None:
        """Stop watching forward passes. The hooks would break a compiled graph, and a step must keep its weights."""
        self._hooks.close()

    def close(self) -> None:
        """Stop watching."""
        self._hooks.close()
        self._patches.close()

    def _watched(self, name: str) -> Callable[..., Any]:
        original = getattr(Module, name)

        @wraps(original)
        def method(layer: Module, *args: Any, **kwargs: Any) -> Any:
            stays_in_training = name == "train" and (args[0] if args else kwargs.get("mode", True))
            if id(layer) in self._layers and not stays_in_training:
                self._see(name)
                if name == "__getstate__":  # a copy must not have the hooks
                    self._hooks.close()
            return original(layer, *args, **kwargs)

        return method

    def _watched_parameters(self) -> Callable[..., Iterator[Any]]:
        original = Module.named_parameters

        @wraps(original)
        def named_parameters(layer: Module, *args: Any, **kwargs: Any) -> Iterator[Any]:
            if not torch.compiler.is_compiling() and id(layer) in self._layers and self._is_script_between_steps():
                # `parameters()` passes an argument. So a `zero_grad()` in each step does not hide a direct call.
                self._see(f"named_parameters of {id(layer)} with {[*kwargs]}")
            return original(layer, *args, **kwargs)

        return named_parameters

    def _watched_save(self) -> Callable[..., None]:
        """Return the replacement of `torch.save`, for weights that the script has taken from attributes or a list."""
        original = torch.save

        @wraps(original)
        def save(obj: Any, *args: Any, **kwargs: Any) -> None:
            if self._is_script_between_steps() and _memory_in(obj) & _memory_in(self._parameters):
                self._see("torch.save")
            original(obj, *args, **kwargs)

        return save

    def _watched_script(self) -> Callable[[Module], Module]:
        """Return the replacement of what `torch.jit.script` calls first. It would compile the hooks too."""
        original: Callable[[Module], Module] = torch.jit._script.call_prepare_scriptable_func

        def prepare(module: Module) -> Module:
            if not self._layers.isdisjoint(map(id, module.modules())):
                self._see("torch.jit.script")
                self._hooks.close()
            return original(module)

        return prepare

    @torch.compiler.disable
    def _before_forward(self, network: Module, _: Any) -> None:
        if not torch.is_grad_enabled():
            self._see(f"a forward pass with training={network.training}")

    def _see(self, kind: str) -> None:
        self._counts[kind] += 1
        if self._has_stepped and self._counts[kind] > min((each[kind] for each in self._earlier), default=0):
            self._hooks.close()  # they would keep the script from exporting a network
            self._on_use()


def _memory_in(value: Any) -> set[int]:
    """Return the addresses of the plain tensors in nested containers. A view has the address of its base."""
    tensors = (leaf for leaf in tree_leaves(value) if type(leaf) in (Tensor, torch.nn.Parameter))
    return {tensor.untyped_storage().data_ptr() for tensor in tensors if tensor.layout == torch.strided}
