"""Keeps programs working that were written for an earlier release. Skip this folder at a first reading.

Each module here belongs to one part of the package and is imported right after that part. It adds the old names,
arguments and flags to the part, each with a DeprecationWarning that names its successor. `restore.py` has the tools.

To retire a public name, move it here and list it under "Upgrading" in CHANGELOG.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType

_COMPANIONS = {
    "callbacks": "callbacks",
    "cli.build": "resume",
    "cli.checkpoint": "evaluate",
    "cli.options.config": "options",
    "cli.main": "commands",
    "data": "data",
    "gan": "gan",
    "gan.networks.r3gan": "r3gan",
    "gossip.compression": "compression",
    "gossip.outer": "outer",
    "metrics": "metrics",
    "node": "node",
    "optim": "optim",
    "strategy.gossip_strategy": "strategy",
    "topology": "topology",
}


def find_spec(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Find a part of the package as usual, and have its companion imported after it; `None` if it has none."""
    companion = _COMPANIONS.get(name.partition(".")[2])
    spec = PathFinder.find_spec(name, path) if companion else None
    if spec is not None and spec.loader is not None:
        execute = spec.loader.exec_module

        def execute_both(module: ModuleType) -> None:
            execute(module)
            import_module(f"{__name__}.{companion}")

        spec.loader.exec_module = execute_both  # type: ignore[method-assign]
    return spec


def former_name(name: str) -> object:
    """What the package itself once offered under this name."""
    if name != "RandomSubset":
        raise AttributeError(f"module 'lightning_decgan' has no attribute {name!r}")
    return import_module("lightning_decgan.gossip.compression").RandomSubset
