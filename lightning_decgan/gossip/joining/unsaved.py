"""The parameters and buffers that a state dict lacks, as a frozen network's may. DDP gives them to all workers too."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from lightning_decgan.gossip.joining.roles import is_array
from lightning_decgan.gossip.model.inventory import named_tensors
from lightning_decgan.gossip.tensors.views import memory_of
from lightning_decgan.utils.checksum import checksum

UNSAVED_KEY = "unsaved"
"""The entry of a copy of the training that holds these tensors, by name."""


def find_unsaved(module: Module, state_dict: Mapping[str, Any], kept: Collection[int]) -> dict[str, Tensor]:
    """Return the tensors of a module that are not in this state dict, except those whose id is in `kept`."""
    renamed = {memory_of(value) for value in state_dict.values() if isinstance(value, Tensor) and is_array(value)}
    return {
        name: tensor.detach()
        for name, tensor in named_tensors([module]).items()
        if name not in state_dict and id(tensor) not in kept and is_array(tensor) and memory_of(tensor) not in renamed
    }


@torch.inference_mode()  # a validation may have made a buffer
def load_unsaved(module: Module, unsaved: Mapping[str, Tensor]) -> None:
    """Copy another worker's result of `find_unsaved` into a module. A cache of another length stays as it is."""
    for name, own in named_tensors([module]).items():
        if name not in unsaved or not is_array(own):
            continue
        other = unsaved[name]
        if (own.shape, own.dtype) == (other.shape, other.dtype) and checksum(own) != checksum(other):
            own.copy_(other)
