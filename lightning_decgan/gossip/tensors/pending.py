"""Increments that an exchange has computed, and that wait for their parameters' next optimizer step."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from lightning_decgan.gossip.tensors.device import CPU, add_all


class Pending:
    """The pending increments of some tensors.

    To all other workers they are a part of this worker's weights: snapshots and means include them. So the two ends of
    a swap still add opposite amounts, however long either waits.

    Attributes:
        values: the increments by the names of their tensors.
    """

    def __init__(self) -> None:
        self.values: dict[str, Tensor] = {}

    @torch.inference_mode(False)  # an exchange may be finished for a validation
    def make_room(self, tensors: Mapping[str, Tensor]) -> None:
        """Make sure that these tensors have an entry on their device, to which increments can be added."""
        new = {name: torch.empty_like(tensor.detach()) for name, tensor in tensors.items() if name not in self.values}
        if new:
            torch._foreach_zero_([*new.values()])
        self.values |= new
        self.values |= {name: self.values[name].to(tensor.device) for name, tensor in tensors.items()}

    @torch.inference_mode(False)
    def move_to_host(self) -> None:
        """Leave the device's memory to the next batch."""
        self.values = {name: value.to(CPU) for name, value in self.values.items()}

    def state_dict(self) -> dict[str, Tensor]:
        """Return the increments on the CPU, for a checkpoint."""
        return {name: value.to(CPU) for name, value in self.values.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Restore `state_dict`."""
        self.values = {name: value.clone() for name, value in state.items()}

    def cancel_if(self, condition: Tensor) -> None:
        """Set all increments to zero if a boolean on the device is true. This does not wait for the device."""
        if self.values:
            self.values = {name: value.to(condition.device) for name, value in self.values.items()}
            torch._foreach_mul_([*self.values.values()], condition.logical_not().float())

    @torch.no_grad()
    def add_to(self, rows: Sequence[Sequence[Tensor | None]], names: Sequence[str], chosen: Collection[str]) -> None:
        """Add the increments of the `chosen` names and drop them. Each row has a target, or None, for each name."""
        values = {index: self.values.pop(name) for index, name in enumerate(names) if name in chosen}
        for row in rows:
            pairs = [(target, value) for index, value in values.items() if (target := row[index]) is not None]
            for device in {target.device for target, _ in pairs}:
                alike = [(target, value.to(device)) for target, value in pairs if target.device == device]
                add_all([target for target, _ in alike], [value for _, value in alike])

    def added_to(self, offsets: list[Tensor | None], names: Sequence[str], device: torch.device) -> list[Tensor | None]:
        """Return the sum of each offset and the increments under its name. Either may be missing."""
        own = {index: self.values[name].to(device) for index, name in enumerate(names) if name in self.values}
        both = {index: offset for index in own if (offset := offsets[index]) is not None}
        if both:
            own.update(zip(both, torch._foreach_add([own[index] for index in both], [*both.values()]), strict=True))
        return [own.get(index, offset) for index, offset in enumerate(offsets)]
