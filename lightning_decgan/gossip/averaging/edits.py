"""Copies the changes that hooks make to the model between two epochs from the first worker to the others.

DDP broadcasts the first worker's buffers. And a network that is initialized again must be the same everywhere, also if
the workers have different seeds. So the first worker sends such tensors when an epoch begins.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from lightning_decgan.gossip.model.inventory import statistics
from lightning_decgan.gossip.sharing.policy import SharingPolicy, without_rest_of_storage
from lightning_decgan.utils.checksum import checksum


class Edits:
    """Detects the tensors that hooks change on the first worker, and applies the changes on the other workers."""

    def __init__(self, module: Module) -> None:
        self._module = module
        self._edited: set[str] = set()
        self._before: tuple[dict[str, Any], list[Tensor]] | None = None

    @property
    def has_buffers(self) -> bool:
        """Whether the module has buffers other than the statistics of its normalization layers."""
        return bool(self._buffers())

    @property
    def has_edits(self) -> bool:
        """Whether this worker's hooks have changed tensors since the last notice."""
        return bool(self._edited)

    def open(self) -> None:
        """Record fingerprints of the tensors, and the state of the random generators, before hooks run."""
        self._before = fingerprints(self._tensors()), _random_states()

    @contextmanager
    def reseeding(self) -> Iterator[None]:
        """Let the block seed the random generators, without that counting as a draw."""
        states = _random_states()
        yield
        if self._before is not None:
            tensors, states_when_opened = self._before
            if all(map(torch.equal, states, states_when_opened)):
                self._before = tensors, _random_states()

    def close(self) -> None:
        """Record what the hooks have changed since `open`; parameters count only if random numbers were drawn."""
        if self._before is None:
            return
        before, random_states = self._before
        self._before = None
        has_drawn = not all(map(torch.equal, random_states, _random_states()))
        now = fingerprints(self._tensors() if has_drawn else self._buffers())
        self._edited |= {name for name, fingerprint in now.items() if fingerprint != before.get(name, fingerprint)}

    def make_notice(self, sharing: SharingPolicy) -> dict[str, Tensor]:
        """On the first worker, return the tensors that hooks have edited."""
        edited, self._edited = self._edited, set()
        tensors = self._sendable(sharing)
        return {name: without_rest_of_storage(tensors[name].detach()) for name in edited & tensors.keys()}

    @torch.no_grad()
    def follow(self, notice: dict[str, Tensor], sharing: SharingPolicy) -> None:
        """On another worker, load the edited tensors."""
        tensors = self._sendable(sharing)
        for name, value in notice.items():
            if name in tensors and tensors[name].shape == value.shape:
                tensors[name].copy_(value)
        self._edited.clear()

    def _sendable(self, sharing: SharingPolicy) -> dict[str, Tensor]:
        staying = sharing.kept_buffers(self._module)
        return {name: tensor for name, tensor in self._tensors().items() if id(tensor) not in staying}

    def _tensors(self) -> dict[str, Tensor]:
        return dict(self._module.named_parameters()) | self._buffers()

    def _buffers(self) -> dict[str, Tensor]:
        """Return the module's dense buffers, without the statistics of normalization layers."""
        left_out, named = statistics(self._module), self._module.named_buffers()
        return {name: tensor for name, tensor in named if id(tensor) not in left_out and tensor.layout == torch.strided}


def fingerprints(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return for each tensor a value that changes when the tensor does."""
    return {name: (tensor.shape, checksum(tensor)) for name, tensor in tensors.items()}


def _random_states() -> list[Tensor]:
    states = [torch.get_rng_state()]
    if torch.cuda.is_initialized():
        states.append(torch.cuda.get_rng_state())
    return states
