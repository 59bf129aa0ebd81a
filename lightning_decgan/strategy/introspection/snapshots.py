"""Turns the value of an attribute into plain values and tensors, and back, so that nothing needs to be unpickled."""

from __future__ import annotations

import json
from collections import deque
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module

from lightning_decgan.utils.casting import as_bytes

PLAIN = (bool, int, float, str, type(None))

_CONTAINERS: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "deque": deque, "dict": dict}
_ITEM_BYTES = 16  # what each value costs in addition to its content


class NotCopied(Exception):
    """A value is too large, or of a kind that cannot be sent or rebuilt."""


class Snapshots:
    """Takes snapshots that together have at most `room_bytes`. A snapshot shares no memory with its value.

    Example:
        >>> restore(Snapshots(1000).take({3: (0.5, torch.ones(2))}), None, torch.device("cpu"))
        {3: (0.5, tensor([1., 1.]))}
    """

    def __init__(self, room_bytes: float) -> None:
        self._room_bytes = room_bytes

    def take(self, value: Any) -> Any:
        """Return the snapshot of a whole value, or raise `NotCopied`."""
        room_before = self._room_bytes
        try:
            return self._take(value, is_whole=True)
        except (NotCopied, RecursionError) as error:
            self._room_bytes = room_before
            raise NotCopied from error

    def _take(self, value: Any, is_whole: bool = False) -> Any:
        self._spend(_ITEM_BYTES + (len(value) if isinstance(value, str) else 0))
        if type(value) in PLAIN:
            return value
        if type(value) is Tensor and value.layout == torch.strided:
            self._spend(value.nbytes)
            return ["tensor", value.detach().to("cpu", copy=True), value.is_cpu]
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
            self._spend(value.nbytes)
            return ["array", torch.from_numpy(np.array(value)), None]
        if is_whole and isinstance(value, Module):
            return ["module", self._take(dict(value.state_dict())), None]
        if type(value) in _CONTAINERS.values() or (is_whole and isinstance(value, dict)):
            items = [*map(self._take, value.items() if isinstance(value, dict) else value)]
            return [type(value).__name__, items, getattr(value, "maxlen", None)]
        raise NotCopied

    def _spend(self, size_bytes: int) -> None:
        self._room_bytes -= size_bytes
        if self._room_bytes < 0:
            raise NotCopied


def restore(snapshot: Any, own: Any, device: torch.device) -> Any:
    """Return the value of a snapshot, for `overwrite`. Raises `NotCopied` if this worker cannot build it.

    Args:
        snapshot: the result of `Snapshots.take` on another worker.
        own: this worker's value. A layer, or a container such as a `defaultdict`, can only be filled, not created.
        device: where tensors go that were not on the CPU, unless they replace a tensor.
    """
    if not isinstance(snapshot, list):
        return snapshot
    kind, content, detail = snapshot
    if kind == "tensor":
        return content.to(own.device if isinstance(own, Tensor) else "cpu" if detail else device, copy=True)
    if kind == "array":
        return content.numpy().copy()[()]  # this index turns an array without dimensions into a number
    if kind == "module" and isinstance(own, Module):
        return restore(content, None, torch.device("cpu"))
    if kind == type(own).__name__ and isinstance(own, dict):
        kind = "dict"
    if kind not in _CONTAINERS:
        raise NotCopied
    items = (restore(item, None, device) for item in content)
    return deque(items, detail) if kind == "deque" else _CONTAINERS[kind](items)


def overwrite(own: Any, value: Any, is_buffer: bool) -> Any:
    """Return `value`, or `own` with the content of `value`, because other objects may refer to `own`."""
    if isinstance(own, Module) and isinstance(value, dict):
        own.load_state_dict(value)
    elif is_buffer and isinstance(own, Tensor) and isinstance(value, Tensor) and own.shape == value.shape:
        own.data.copy_(value)
    elif isinstance(own, dict) and isinstance(value, dict):
        own.clear()
        for key, item in value.items():  # a `Counter` would count the pairs of an `update`
            own[key] = item
    elif isinstance(own, list) and isinstance(value, list):
        own[:] = value
    else:
        return value
    return own


def to_json(snapshots: dict[str, Any]) -> str:
    """Return small snapshots, by their paths, as text."""

    def describe(tensor: Tensor) -> dict[str, Any]:
        content = as_bytes(tensor).tolist()
        return {"bytes": content, "dtype": str(tensor.dtype).removeprefix("torch."), "shape": tensor.shape}

    return json.dumps([*snapshots.items()], default=describe) if snapshots else ""


def from_json(text: str) -> dict[str, Any]:
    """Undo `to_json`."""

    def build(fields: dict[str, Any]) -> Tensor:
        content = torch.tensor(fields["bytes"], dtype=torch.uint8, device="cpu")
        return content.view(getattr(torch, fields["dtype"])).reshape(fields["shape"])

    return dict(json.loads(text or "[]", object_hook=build))
