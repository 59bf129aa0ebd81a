"""Which tensors gossip: every parameter that an optimizer of the run holds, each once.

Frozen parameters start equal and stay equal. Copies such as an EMA stay local: averaging commutes with them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.gossip import Exchange, FlatVector, Gossiper, describe_tensors
from lightning_decgan.lightning_api import rank_zero_warn

_LARGE_BYTES = 1 << 20


class Layout:
    """Follows what gossips through a run, in which callbacks unfreeze parameters and user code rebinds buffers.

    Args:
        module: what is trained.
        buffers: `"average"`: its floating-point buffers gossip as well.
        make_exchange: makes the exchange of a vector.
    """

    def __init__(self, module: Module, buffers: str, make_exchange: Callable[[FlatVector], Exchange]) -> None:
        self._module, self._buffers, self._make_exchange = module, buffers, make_exchange
        self._known: list[int] = []

    def lay_out(self, optimizers: Sequence[Optimizer]) -> tuple[FlatVector, Exchange]:
        """The vector of what gossips, and its exchange."""
        self._known = self._identities(optimizers)
        named = gossiped_tensors(self._module, optimizers, self._buffers)
        vector = FlatVector(named.items(), _anchor_offset(optimizers))
        return vector, self._make_exchange(vector)

    def follow(self, optimizers: Sequence[Optimizer], gossiper: Gossiper) -> None:
        """Have the gossiper gossip what the optimizers and the module hold now."""
        identities = self._identities(optimizers)
        if identities == self._known:
            return
        named = gossiped_tensors(self._module, optimizers, self._buffers)
        if tuple(describe_tensors(named.items(), "tensor")) == gossiper.vector.layout:
            gossiper.vector.rebind(named.values(), _anchor_offset(optimizers))
            self._known = identities
        else:
            gossiper.finish()  # an outer step begins from where its increments lead
            gossiper.vector, gossiper.exchange = self.lay_out(optimizers)

    def _identities(self, optimizers: Sequence[Optimizer]) -> list[int]:
        """Whose tensors gossip, cheaply enough to ask after every batch."""
        buffers = self._module.buffers() if self._buffers == "average" else ()
        return [id(thing) for thing in (*optimizers, *_held(optimizers), *buffers)]


def gossiped_tensors(module: Module, optimizers: Sequence[Optimizer], buffers: str) -> dict[str, Tensor]:
    """Names and tensors in the order of `named_parameters`; `buffers="average"` adds floating-point buffers."""
    held = set(_held(optimizers))
    named: dict[str, Tensor] = {name: p for name, p in module.named_parameters() if p in held}
    # Where a module has no optimizer, Lightning's stand-in holds a number that nobody trains.
    if unknown := sum(parameter.requires_grad for parameter in held - {*named.values()}):
        raise ValueError(
            f"the optimizers hold {unknown} parameters that {type(module).__name__} does not register"
            " and that workers cannot average; make them attributes of the module (nn.Parameter, nn.ParameterList)"
        )
    if buffers == "average":
        names = dict(module.named_parameters())
        # Without masks that prune a parameter: the average of different ones would prune less.
        masks = {f"{name.removesuffix('_orig')}_mask" for name in names if name.endswith("_orig")}
        named |= {name: buffer for name, buffer in module.named_buffers() if name not in masks}
    by_memory: dict[tuple[int | str, int], str] = {}
    for name, tensor in named.items():
        # Integers and masks stay the same everywhere.
        if (tensor.is_floating_point() or tensor.is_complex()) and (tensor.requires_grad or tensor.isfinite().all()):
            # Two parameters over the same memory, such as a weight and its transpose, would get each increment twice.
            by_memory.setdefault((tensor.data_ptr() or name, tensor.nbytes), name)
    return {name: named[name] for name in by_memory.values()}


def warn_of_frozen_parameters(optimizers: Sequence[Optimizer]) -> None:
    """Say what it costs that the optimizers hold a large network, or most of one, that is frozen."""
    size = sum(parameter.nbytes for parameter in {*_held(optimizers)} if not parameter.requires_grad)
    if size > _LARGE_BYTES:
        rank_zero_warn(
            f"the optimizers hold {size / 1e6:.1f} MB of frozen parameters. Workers exchange them like all others,"
            " as they may be trained later; if not, give the optimizers only those that require a gradient"
        )


def _held(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    return [parameter for optimizer in optimizers for group in optimizer.param_groups for parameter in group["params"]]


def _anchor_offset(optimizers: Sequence[Optimizer]) -> Callable[[Tensor], Tensor | None]:
    """Asks the optimizer that holds a parameter how far the point to exchange is from it; `None`: it is that point."""
    asks = {
        parameter: optimizer.anchor_offset
        for optimizer in optimizers
        if hasattr(optimizer, "anchor_offset")
        for parameter in _held([optimizer])
    }
    return lambda tensor: asks[tensor](tensor) if tensor in asks else None
