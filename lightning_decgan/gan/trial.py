"""Run a user's network once, to learn something about it, without changing the run."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import nn


def is_ours(network: nn.Module) -> bool:
    """Whether the network's class is one of this package, so that its inputs and outputs are known."""
    return type(getattr(network, "_orig_mod", network)).__module__.startswith("lightning_decgan.")


@contextmanager
def trial(device: torch.device, network: nn.Module) -> Iterator[None]:
    """Run a network uncompiled within the block, then restore its buffers and attributes and all random states."""
    tables = [(table, dict(table)) for layer in network.modules() for table in (vars(layer), layer._buffers)]
    buffers = [(buffer, buffer.clone()) for buffer in network.buffers()]
    python_state, numpy_state = random.getstate(), np.random.get_state()
    on_cpu = device.type == "cpu"
    forked = torch.random.fork_rng([]) if on_cpu else torch.random.fork_rng([device], device_type=device.type)
    torch.clear_autocast_cache()  # its weights were cast with or without a gradient
    try:
        with forked, torch.compiler.set_stance("force_eager"):
            yield
    finally:
        torch.clear_autocast_cache()
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        for table, entries in tables:
            for name in table.keys() - entries.keys():
                del table[name]
            table.update(entries)
        for buffer, before in buffers:
            buffer.data.copy_(before)
