"""Makes `strategy="decentralized_gossip"` work in a Trainer and in Fabric without an import in the user's code.

Both look strategy names up in a Lightning registry, which has no entry points. torch does have one: at the end of
`import torch`, which every `import lightning` begins with, torch calls `install`. That function registers our names as
soon as Lightning's strategies are imported. It runs at every `import torch` in the environment, so it must be fast and
must not fail. `TORCH_DEVICE_BACKEND_AUTOLOAD=0` turns it off; `import lightning_decgan` also registers the names.

In a worker of `decgan run`, the same import hook does two more things. It passes the arguments of each Trainer and
Fabric through `takeover.py`, and it gives Hydra the time at which `decgan run` began, so that all workers choose the
same output folder. There `install` also prepares torch for scripts without Lightning (`torchrun/hooks.py`).

In a script that `decgan compare` runs, it hands over to `watching.py` and `takeover.py` of `cli/comparing/`.
Under `decgan plan`, it starts `cli/planning/counter.py`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import partial, wraps
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_STRATEGIES = {  # for each module, the name of its registry
    "lightning.pytorch.strategies": "StrategyRegistry",
    "pytorch_lightning.strategies": "StrategyRegistry",
    "lightning.fabric.strategies": "STRATEGY_REGISTRY",
    "lightning_fabric.strategies": "STRATEGY_REGISTRY",
}
_CONNECTORS = {  # for each module, the class that reads the arguments of a Trainer or Fabric
    "lightning.pytorch.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
    "pytorch_lightning.trainer.connectors.accelerator_connector": "_AcceleratorConnector",
    "lightning.fabric.connector": "_Connector",
    "lightning_fabric.connector": "_Connector",
}
_TRAINERS = "lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer"
_COMPARING = "lightning_decgan.cli.comparing.takeover"
_HYDRA = "hydra.core.utils"
_SHARDING = "torch.distributed.fsdp", "deepspeed"
_DDP_HOOKS = "lightning_decgan.torchrun.hooks"
_START_METHODS = {
    "decentralized_gossip": "popen",
    "decentralized_gossip_spawn": "spawn",
    "decentralized_gossip_fork": "fork",
    "decentralized_gossip_notebook": "fork",
}


def install() -> None:
    """Register the strategy's names at once if Lightning's strategies are imported, otherwise when they are."""
    for name in (*_STRATEGIES, *_CONNECTORS, *_TRAINERS, _HYDRA):
        module = sys.modules.get(name)
        patch = _patch_for(name)
        if module is not None and patch is not None and not getattr(module.__spec__, "_initializing", False):
            patch(module)
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
    if "DECGAN_BEGAN" in os.environ and "torch.optim" in sys.modules:
        import_module(_DDP_HOOKS).install()
    if "DECGAN_COMPARE" in os.environ and "torch.optim" in sys.modules:
        import_module("lightning_decgan.cli.comparing.watching").watch()
    if "DECGAN_PLAN" in os.environ and "torch.optim" in sys.modules:
        import_module("lightning_decgan.cli.planning.counter").count_weights()


def _patch_for(name: str) -> Callable[[ModuleType], None] | None:
    """Return the function that patches this module after its import, or None. Patching twice is harmless."""
    if name in _STRATEGIES:
        return _register
    if name in _TRAINERS and "DECGAN_COMPARE" in os.environ:
        return import_module(_COMPARING).take_over
    if "DECGAN_BEGAN" not in os.environ:  # the rest is only for workers of `decgan run`
        return None
    if name in _CONNECTORS:
        return _take_over
    if name == _HYDRA:
        return _stop_hydras_clock
    if name in _SHARDING:
        return lambda module: import_module(_DDP_HOOKS).refuse_sharding(module)
    return None


class _Finder(MetaPathFinder):
    """An import hook that finds other libraries' modules as usual, and patches them after their import."""

    def find_spec(self, fullname: str, path: Any = None, target: ModuleType | None = None) -> ModuleSpec | None:
        patch = _patch_for(fullname)
        if patch is None:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_patch(module: ModuleType) -> None:
                execute(module)
                patch(module)

            spec.loader.exec_module = execute_and_patch  # type: ignore[method-assign]
        return spec


class _Entry(dict[str, Any]):
    """An entry of Lightning's registry, whose `"strategy"` is our class. The class is imported when it is asked for."""

    def __init__(self, entries: dict[str, Any], caller: str) -> None:
        super().__init__(entries)
        self._caller = caller

    def __getitem__(self, key: str) -> Any:
        return _import_strategy(self._caller) if key == "strategy" else super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        return Mapping.get(self, key, default)  # that of `dict` would bypass `__getitem__`


def _register(strategies: ModuleType) -> None:
    """Add the strategy's names to the registry in one of Lightning's `strategies` modules."""
    try:
        registry = getattr(strategies, _STRATEGIES[strategies.__name__])
        make = partial(_make_strategy, strategies.__name__)
        for name, start_method in _START_METHODS.items():
            if name not in registry:
                description = f"neighbour gossip, with start_method={start_method!r}"
                registry.register(name, make, description=description, start_method=start_method)
                registry[name] = _Entry(registry[name], caller=strategies.__name__)
    except Exception as error:  # `import lightning` must still work with a version that we do not know
        import logging

        logging.getLogger(__name__).debug("decentralized_gossip could not be registered: %r", error)


def _take_over(connector: ModuleType) -> None:
    """Make the connector class in this module pass a Trainer's or Fabric's arguments through `takeover.py`."""
    from lightning_decgan.compat.patches import patch

    cls = getattr(connector, _CONNECTORS[connector.__name__], None)
    if cls is None or hasattr(cls.__init__, "__wrapped__"):
        return
    construct = cls.__init__

    @wraps(construct)
    def construct_with_gossip(*args: Any, **kwargs: Any) -> None:
        from inspect import signature

        call = signature(construct).bind(*args, **kwargs)
        call.apply_defaults()
        make = partial(_make_strategy, connector.__name__)
        import_module("lightning_decgan.strategy.startup.takeover").take_over(call.arguments, make)
        construct(*call.args, **call.kwargs)

    patch(cls, __init__=construct_with_gossip)


def _stop_hydras_clock(utils: ModuleType) -> None:
    """Freeze Hydra's clock at the start of `decgan run`.

    Hydra names a run's folder by `${now:...}`, and its `utils` module reads the clock for nothing else.
    """
    from datetime import datetime
    from types import SimpleNamespace

    from lightning_decgan.compat.patches import patch

    patch(utils, datetime=SimpleNamespace(now=lambda: datetime.fromtimestamp(float(os.environ["DECGAN_BEGAN"]))))


def _make_strategy(caller: str, **arguments: Any) -> Any:
    """Create the strategy for the Lightning module named `caller`."""
    return _import_strategy(caller)(**arguments)


def _import_strategy(caller: str) -> Any:
    """Return the strategy's class for the Lightning module named `caller`. Its module is imported only here."""
    package = "pytorch_lightning"
    if caller.startswith("lightning."):
        package = "lightning.pytorch"
    if "fabric" in caller:
        front_end = "Fabric"
        module_name = "lightning_decgan.fabric"
    else:
        front_end = "Trainer"
        module_name = "lightning_decgan.strategy.gossip_strategy"
    import_module(package)  # `lightning_fabric` does not import `pytorch_lightning` by itself
    from lightning_decgan.compat.lightning_api import PACKAGE

    if package != PACKAGE:
        raise ImportError(
            f"this {front_end} is from {package}, but {PACKAGE} was imported first and"
            " lightning_decgan uses that one: import the same one everywhere or, if a library needs the other,"
            f" {package} before that library"
        )
    return import_module(module_name).DecentralizedGossipStrategy
