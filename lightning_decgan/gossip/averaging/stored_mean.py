"""Keeps the last average beside the model, and lets it replace the worker's own weights for a while."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.utils._pytree import tree_map_only

from lightning_decgan.gossip.model.inventory import Inventory
from lightning_decgan.gossip.tensors.views import as_real, memory_of
from lightning_decgan.utils.checksum import checksum
from lightning_decgan.utils.temporary import changed


class StoredMean:
    """An average of a model, and the worker's own values from when it was taken. Nothing here communicates.

    Attributes:
        inventory: says what each of the model's tensors is.
        is_applied: whether the model holds the average now.
    """

    def __init__(self, inventory: Inventory) -> None:
        self.inventory = inventory
        self.forget()

    def forget(self) -> None:
        """Discard the last average. Call this before the model changes."""
        self.is_applied = False
        self._left_out: dict[str, str] | None = None  # the checksums of tensors that need not or cannot be averaged
        self._live: dict[str, Tensor] = {}  # the other tensors of the model
        self._own: list[Tensor] = []  # this worker's values of them, from when the average was taken
        self._means: list[Tensor] = []
        self._replaces_own = False  # whether `settle` has yet to do so

    def _store(
        self, live: dict[str, Tensor], own: dict[str, Tensor], means: dict[str, Tensor], left_out: dict[str, str]
    ) -> None:
        """Keep an average. Tensors that have no copy in `own` get one, unless the average `_replaces_own`."""
        for name in live.keys() - own.keys():
            own[name] = live[name].detach() if self._replaces_own else _copy(live[name])
        self._left_out, self._live = left_out, live
        self._own, self._means = [own[name] for name in live], [means[name] for name in live]

    def export(self) -> dict[str, Tensor]:
        """Return the last average by the names of the tensors."""
        return dict(zip(self._live, self._means, strict=True))

    def adopt(self, means: dict[str, Tensor]) -> None:
        """Keep what `export` has returned on a worker with the same model."""
        self.forget()
        tensors = self.inventory.tensors()
        self._store({name: tensors[name] for name in means}, {}, means, {})

    def settle(self) -> None:
        """Finish an average, after the caller has compared it with this worker's values or corrected it."""
        if self._replaces_own:
            self._own, self._replaces_own = self._means, False
            self._fill(self._means)
        self.inventory.watch()

    @property
    def means(self) -> dict[Tensor, Tensor]:
        """The last average of each tensor that has one."""
        return dict(zip(self._live.values(), self._means, strict=True))

    def apply(self) -> None:
        """Give the model the last average."""
        self._fill(self._means)
        self.is_applied = True

    def restore(self) -> None:
        """Put the worker's own values back into the model, except in tensors that user code changed after `apply`."""
        if self.is_applied:
            self._fill(self._own_values())
            self.is_applied = False

    def is_changed(self) -> bool:
        """Whether user code has changed this worker's parameters since `apply`.

        The check needs no communication, because such code is assumed to make the same change on every worker.
        """
        return any(isinstance(live, Parameter) and not _are_same(live, mean) for live, mean, _ in self._values())

    def follow(self) -> None:
        """Look up the model's tensors again after a move to another device; drop the average if it does not fit."""
        tensors = self.inventory.tensors()
        if all(name in tensors and tensors[name].shape == live.shape for name, live in self._live.items()):
            self._live = {name: tensors[name] for name in self._live}
        else:
            self.forget()

    def set_aside(self) -> AbstractContextManager[object]:
        """Return a context manager within which an average that the model does not hold is not `is_recent`."""
        return changed(self, _left_out=None)

    def own_values(self) -> AbstractContextManager[None]:
        """Return a context manager within which the model holds this worker's own values."""
        # After a fit the user may have loaded other weights, which are then the worker's own.
        return self._temporarily_holding(self._own_values() if self.is_applied and not self.is_changed() else [])

    def state_dict(self, module: Module) -> dict[str, Any]:
        """Return the module's state dict with the last average in place of this worker's values.

        Further training does not change the averaged tensors. The other tensors may share memory with the module.
        """
        values = module.state_dict()
        known = {memory_of(tensor) for tensor in self.inventory.tensors().values()}
        tensors = {name: value for name, value in values.items() if _is_dense(value)}
        if any(value.is_floating_point() and memory_of(value) not in known for value in tensors.values()):
            # `state_dict()` derives new tensors from the weights, so load the averages first.
            with self._temporarily_holding([] if self.is_applied else self._means):
                return tree_map_only(Tensor, lambda value: value.detach().clone(), module.state_dict())
        means = {}
        for live, mean, _ in self._values():
            if self.is_applied and not _are_same(live, mean):  # user code has changed it since `apply`
                means[memory_of(live)] = _copy(live)
            else:
                # All means share one storage, which torch.save would write as a whole. DLPack gives each its own.
                means[memory_of(live)] = torch.from_dlpack(mean)
        values.update({name: means.get(memory_of(value), value) for name, value in tensors.items()})
        return values  # the same dict object, because torch stores the versions of layers in an attribute of it

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Give the model the last average within the block, if it does not hold it already."""
        if self.is_applied:
            yield
            return
        self.apply()
        try:
            yield
        finally:
            self.restore()

    @contextmanager
    def _temporarily_holding(self, values: list[Tensor]) -> Iterator[None]:
        """Give the model these values within the block; an empty list changes nothing."""
        before = [*itertools.starmap(_copy_or_reuse, self._values())] if values else []
        self._fill(values)
        try:
            yield
        finally:
            self._fill(before)

    def _own_values(self) -> list[Tensor]:
        """Return this worker's own value of each tensor, or the current one if user code has changed the average."""
        return [own if _are_same(live, mean) else live for live, mean, own in self._values()]

    def _values(self) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Return triples of a tensor of the model, its average, and this worker's own value of it."""
        return zip(self._live.values(), self._means, self._own, strict=True)

    def is_recent(self) -> bool:
        """Whether the last average is still valid: the model holds it, or the values that it was computed from."""
        if self.is_applied or self._left_out is None:
            return self.is_applied
        tensors = self.inventory.tensors()
        return (
            tensors.keys() == self._live.keys() | self._left_out.keys()
            and all(tensors[name] is live for name, live in self._live.items())
            and all(_are_same(live, own) for live, _, own in self._values())
            and all(checksum(tensors[name]) == before for name, before in self._left_out.items())
        )

    @torch.no_grad()
    def _fill(self, values: list[Tensor]) -> None:
        pairs = [
            (live, value) for live, value in zip(self._live.values(), values, strict=False) if live.shape == value.shape
        ]
        if pairs:
            torch._foreach_copy_([live for live, _ in pairs], [value for _, value in pairs])


def _is_dense(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout == torch.strided


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True)


def _copy_or_reuse(live: Tensor, *copies: Tensor) -> Tensor:
    """Return a copy of `live`. To save memory, reuse one of `copies` if it has the same values."""
    same = [copy for copy in copies if _are_same(live, copy)]
    return same[0] if same else _copy(live)


def _bits(tensor: Tensor) -> Tensor:
    """View a tensor's memory as integers."""
    real = as_real(tensor)
    return real.view({1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[real.itemsize])


def _are_same(live: Tensor, kept: Tensor) -> bool:
    """Whether a tensor of the model has the same bits as a copy in main memory, so that NaN equals NaN."""
    if live.is_cpu:
        return np.array_equal(_bits(live).numpy(), _bits(kept).numpy())  # four times as fast as torch.equal
    return torch.equal(_bits(live), _bits(kept).to(live.device))
