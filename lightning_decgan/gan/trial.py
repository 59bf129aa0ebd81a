"""Run a user's network once, to learn something about it, without changing the run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from lightning_decgan.utils.random_state import restored_random_state


def is_ours(network: nn.Module) -> bool:
    """Whether the network's class is one of this package, so that its inputs and outputs are known."""
    return type(getattr(network, "_orig_mod", network)).__module__.startswith("lightning_decgan.")


def can_try(network: nn.Module) -> bool:
    """Whether a trial would leave the network as it is. A lazy layer draws its weights in its first pass."""
    return not any(map(is_lazy, [*network.parameters(), *network.buffers()]))


@contextmanager
def trial(device: torch.device, network: nn.Module) -> Iterator[None]:
    """Run a network uncompiled and on copies of its buffers. Its attributes and all random states are restored."""
    tables = [vars(layer) for layer in network.modules()]
    values = [value for table in tables for value in table.values()]
    dicts = [(each, dict(each)) for each in (*tables, *values) if type(each) is dict]
    lists = [(each, list(each)) for each in values if type(each) is list]
    generators = [(each, each.get_state()) for each in values if isinstance(each, torch.Generator)]
    buffers = [
        (layer, name, buffer)
        for layer in network.modules()
        for name, buffer in layer._buffers.items()
        if buffer is not None and not is_lazy(buffer)
    ]
    modes = [(layer, layer.training) for layer in network.modules()]  # TorchScript keeps them outside of `vars`
    torch.clear_autocast_cache()  # its weights were cast with or without a gradient
    try:
        for layer, name, buffer in buffers:
            layer._buffers[name] = buffer.detach().clone()
        with restored_random_state(device), torch.compiler.set_stance("force_eager"):
            yield
    finally:
        torch.clear_autocast_cache()
        for layer, is_training in modes:
            layer.training = is_training
        for layer, name, buffer in buffers:
            layer._buffers[name] = buffer
        for present, before in dicts:
            for name in present.keys() - before.keys():
                del present[name]
            present.update(before)
        for items, earlier in lists:
            items[:] = earlier
        for generator, state in generators:
            generator.set_state(state)
