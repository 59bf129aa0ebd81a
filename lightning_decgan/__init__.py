"""Decentralized training for PyTorch Lightning: neighbour gossip instead of all-reduce, made for GANs.

`Trainer(strategy="decentralized_gossip")` works without importing this package. The names below are imported on first
use: torch imports this module at the end of every `import torch` of the environment (strategy/autoload.py says why), so
it must cost nothing.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from lightning_decgan.strategy.autoload import install
from lightning_decgan.version import __version__ as __version__

if TYPE_CHECKING:
    from lightning_decgan.callbacks import FaultInjector
    from lightning_decgan.cli.checkpoint import load_generator
    from lightning_decgan.gan import DecentralizedGANModule
    from lightning_decgan.gossip import OuterNesterov
    from lightning_decgan.gossip.compression import PowerGossip, Sparse
    from lightning_decgan.node import Node
    from lightning_decgan.optim import OptimisticAdam, OptimisticSGD, OptimisticSOAP
    from lightning_decgan.strategy import DecentralizedGossipStrategy
    from lightning_decgan.topology import build_topology

_HOMES = {
    "DecentralizedGANModule": "gan",
    "DecentralizedGossipStrategy": "strategy",
    "FaultInjector": "callbacks",
    "Node": "node",
    "OptimisticAdam": "optim",
    "OptimisticSGD": "optim",
    "OptimisticSOAP": "optim",
    "OuterNesterov": "gossip",
    "PowerGossip": "gossip.compression",
    "Sparse": "gossip.compression",
    "build_topology": "topology",
    "load_generator": "cli.checkpoint",
}
__all__ = [
    "DecentralizedGANModule",
    "DecentralizedGossipStrategy",
    "FaultInjector",
    "Node",
    "OptimisticAdam",
    "OptimisticSGD",
    "OptimisticSOAP",
    "OuterNesterov",
    "PowerGossip",
    "Sparse",
    "build_topology",
    "load_generator",
]


class _Legacy:
    """Loads `legacy/`, which keeps earlier releases' programs working, when a part of this package is imported."""

    @staticmethod
    def load() -> Any:
        return importlib.import_module(f"{__name__}.legacy")

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        is_part = name.startswith(f"{__name__}.") and not name.startswith(f"{__name__}.legacy")
        return self.load().find_spec(name, path) if is_part else None


def __getattr__(name: str) -> object:
    if name not in _HOMES:
        return _Legacy.load().former_name(name)
    value = getattr(importlib.import_module(f"{__name__}.{_HOMES[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted([*globals(), *_HOMES])


sys.meta_path.insert(0, _Legacy())
# `import lightning_decgan` makes the strategy's names known, also where torch's autoloading is turned off.
install()
