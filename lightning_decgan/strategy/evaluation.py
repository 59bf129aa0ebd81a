"""The consensus model: the average of all workers, put into the model's own tensors for a while."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import Parameter
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_decgan.lightning_api import LightningModule
from lightning_decgan.peers import Collectives

_WORTH_ASKING_BYTES = 1 << 20  # below, to average costs less than to ask


class Consensus:
    """The average of the workers' parameters and floating-point buffers; integer buffers stay each worker's own.

    Attributes:
        distance: `sqrt(mean_i |x_i - x_mean|^2)` over parameters when the average was last taken, or `None`.
        relative_distance: the same divided by `|x_mean|`, or `None`.
        differing: places of tensors that nobody trains and that still differ, as moving averages do; the same in all
            workers.
        trained: the ids of the parameters that were not frozen when training began.
    """

    def __init__(self) -> None:
        self.distance: float | None = None
        self.relative_distance: float | None = None
        self.differing: set[int] = set()
        self.trained: set[int] = set()
        self.is_applied = False  # whether the model holds the average now
        self._alike: dict[int, int] = {}  # those that are the same everywhere and need not travel, with their sums
        self._live: list[Tensor] = []  # the other tensors of the model
        self._own: list[Tensor] = []  # this worker's values of them, from when the average was taken
        self._means: list[Tensor] = []

    def take(self, model: LightningModule, collectives: Collectives) -> None:
        """Take the average; all workers must call this."""
        names, special = dict(model.named_parameters()), list[Tensor]()
        for name, buffer in model.named_buffers():
            whose, _, what = name.rpartition("_")
            # The average of different masks would prune less. Vectors of a spectral norm may have either sign.
            if what in ("mask", "u", "v") and (f"{whose}_orig" in names or ".parametrizations." in f".{name}"):
                special.append(buffer)
        tensors = _averaged(model)
        # In inference mode the averages could not be written to outside of Lightning's evaluation.
        with torch.inference_mode(False), torch.no_grad():
            firsts = {id(buffer): _copy(buffer) for buffer in special}  # each worker goes on with its own
            if firsts:
                collectives.copy_from_first([*firsts.values()])
            # Masks may differ and still have equal sums, by which `_find_alike` compares.
            self.differing |= {at for at, tensor in enumerate(tensors) if id(tensor) in firsts}
            self._find_alike(tensors, collectives)
            live, parameters = self._others(tensors), sum(map(_is_averaged, model.parameters()))
            counted = parameters - sum(at < parameters for at in self._alike)
            average = collectives.average(live, counted, self._is_trained)
            self.distance = average.distance
            self.relative_distance = average.distance / average.norm if average.norm else 0.0
            means = [firsts.get(id(tensor), mean) for tensor, mean in zip(live, average.means, strict=True)]
            self._live, self._own, self._means = live, average.own, means

    def apply(self) -> None:
        """Give the model the last average."""
        self._fill(self._means)
        self.is_applied = True

    def _find_alike(self, tensors: list[Tensor], collectives: Collectives) -> None:
        """Find out what need not be averaged, such as a frozen network that judges images."""
        frozen = (at for at, tensor in enumerate(tensors) if not self._is_trained(tensor) and at not in self.differing)
        own = {at: _sum_of_bits(tensors[at]) for at in frozen}
        self._alike = {}
        if sum(tensors[at].nbytes for at in own) > _WORTH_ASKING_BYTES:
            everybodys = collectives.gather_values(list(own.values()))
            self._alike = {at: bits for at, bits, *others in zip(own, *everybodys, strict=True) if {bits} >= {*others}}
            self.differing |= own.keys() - self._alike.keys()

    def _is_trained(self, tensor: Tensor) -> bool:
        # A player of a GAN may be frozen at this moment, and in some workers only.
        return tensor.requires_grad or id(tensor) in self.trained

    def _others(self, tensors: list[Tensor]) -> list[Tensor]:
        return [tensor for at, tensor in enumerate(tensors) if at not in self._alike]

    def restore(self) -> None:
        """Give the worker its own values back, but for what user code has changed since: it has put its own there."""
        if self.is_applied:
            self._fill(self._own_values())
            self.is_applied = False

    def is_changed(self) -> bool:
        """Whether user code has changed parameters since they were given the average, in all workers alike."""
        return any(isinstance(live, Parameter) and not _are_same(live, mean) for live, mean, _ in self._values())

    def forget(self) -> None:
        """The model is about to change: the last average is of no use any more."""
        self._live, self._own, self._means, self.is_applied, self._alike = [], [], [], False, {}

    def follow(self, model: LightningModule) -> None:
        """The model has moved to another device, and may have new tensors, or be another one."""
        live = self._others(_averaged(model))
        if [tensor.shape for tensor in live] != [tensor.shape for tensor in self._live]:
            self.forget()
        else:
            self._live = live

    def own_values(self) -> AbstractContextManager[None]:
        """The worker's own values within the block."""
        # After a fit the user may have loaded other weights, which are then the worker's own.
        return self._showing(self._own_values() if self.is_applied and not self.is_changed() else [])

    def state_dict(self, module: LightningModule) -> dict[str, Any]:
        """The module's state dict with the last average, which training leaves as it is. Other tensors are live."""
        values, known = module.state_dict(), {_place(tensor) for tensor in _averaged(module)}
        tensors = {name: value for name, value in values.items() if isinstance(value, Tensor)}
        if any(value.is_floating_point() and _place(value) not in known for value in tensors.values()):
            with self.averages():  # of which the module makes something else
                return tree_map_only(Tensor, lambda value: value.detach().clone(), module.state_dict())
        means = {
            # All means lie in one storage, which torch.save would write as a whole. DLPack gives each one of its own.
            _place(live): torch.from_dlpack(mean) if not self.is_applied or _are_same(live, mean) else _copy(live)
            for live, mean, _ in self._values()
        }
        values.update({name: means.get(_place(value), value) for name, value in tensors.items()})
        return values  # this very dict: torch keeps the versions of layers as an attribute of it

    def averages(self, content: Any = None) -> AbstractContextManager[None]:
        """The last average within the block, unless there is content that has none of the model's tensors."""
        live = {tensor.data_ptr() for tensor in self._live}
        tensors = (each for each in tree_leaves(content) if isinstance(each, Tensor))
        is_needed = content is None or any(tensor.data_ptr() in live for tensor in tensors)
        return self._showing(self._means if is_needed and not self.is_applied else [])

    @contextmanager
    def _showing(self, values: list[Tensor]) -> Iterator[None]:
        before = [*map(_copy, self._live)] if values else []
        self._fill(values)
        try:
            yield
        finally:
            self._fill(before)

    def _own_values(self) -> list[Tensor]:
        return [own if _are_same(live, mean) else live for live, mean, own in self._values()]

    def _values(self) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        return zip(self._live, self._means, self._own, strict=True)

    def is_recent(self, model: LightningModule) -> bool:
        """Whether the model has the average, or still those values that it was taken of."""
        tensors = _averaged(model)
        live = self._others(tensors)
        return self.is_applied or (
            len(live) == len(self._live)
            and all(live[at] is self._live[at] and _are_same(live[at], own) for at, own in enumerate(self._own))
            and all(_sum_of_bits(tensors[at]) == bits for at, bits in self._alike.items())
        )

    @torch.no_grad()
    def _fill(self, values: list[Tensor]) -> None:
        if values:
            torch._foreach_copy_(self._live, values)


def _averaged(model: LightningModule) -> list[Tensor]:
    """The tensors of the model, and of the moving averages that Lightning's `WeightAveraging` puts in its place."""
    others = (getattr(callback, "_average_model", None) for callback in model.trainer.callbacks)  # type: ignore[attr-defined]
    modules = [model, *(module for module in others if module is not None)]
    buffers = (buffer for module in modules for buffer in module.buffers())
    parameters = (parameter for module in modules for parameter in module.parameters())
    return [tensor for tensor in (*parameters, *buffers) if _is_averaged(tensor)]


def _is_averaged(tensor: Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True)


def _place(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype


def _bits(tensor: Tensor) -> Tensor:
    """The same memory as integers."""
    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return real.detach().view({1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[real.itemsize])


def _sum_of_bits(tensor: Tensor) -> int:
    """The same for the same values on every machine and device."""
    return int(_bits(tensor).sum())


def _are_same(live: Tensor, kept: Tensor) -> bool:
    """Whether a tensor of the model has the same bits as one in the CPU's memory. So NaN is the same as NaN."""
    if live.is_cpu:
        return np.array_equal(_bits(live).numpy(), _bits(kept).numpy())  # four times as fast as torch.equal
    return torch.equal(_bits(live), _bits(kept).to(live.device))
