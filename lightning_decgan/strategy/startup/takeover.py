"""Under `decgan run`, replaces a script's DDP or default strategy with gossip. `autoload.py` calls this module.

Each worker of `decgan run` is a separate process with one device, so `num_nodes` and a number of `devices` are
overridden too. If `devices` is a list, each worker takes one device from it.
"""

from __future__ import annotations

import logging
import os
import warnings
from collections.abc import Callable
from typing import Any

import torch

from lightning_decgan.compat.ddp_options import OPTIONS_OF_DDP, follow_options
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.peers.rendezvous.meeting import is_connected
from lightning_decgan.strategy.startup.devices import choose_gpu
from lightning_decgan.utils.terminal import show_log

_log = logging.getLogger("lightning_decgan")

_NAME = "decentralized_gossip"
# These attributes are carried over from the script's strategy object.
_PARTS = ("_accelerator", "_checkpoint_io", "_precision_plugin", "_precision")
_has_named_one = False  # whether this script has asked for a distributed strategy


def take_over(arguments: dict[str, Any], make_strategy: Callable[..., Any]) -> None:
    """Change the arguments of a Trainer or Fabric in place.

    Args:
        arguments: all arguments of the constructor, by name.
        make_strategy: creates the gossip strategy for that class from keyword arguments.

    Raises:
        SystemExit: the strategy shards the model, or is not known; the log says so. Or `devices` lists no GPU for
            this worker.
    """
    global _has_named_one
    current_launcher()  # sets up the log
    # Lightning's own code causes this warning of torch. Each worker would repeat it whenever its loaders are made anew.
    warnings.filterwarnings("ignore", r"`isinstance\(treespec, LeafSpec\)` is deprecated")
    strategy = arguments["strategy"] or "auto"
    devices = arguments["devices"]
    # An object is recognized by the names of its class and its base classes.
    names = [strategy] if isinstance(strategy, str) else [cls.__name__ for cls in type(strategy).__mro__]
    is_gossip = names[0].startswith(_NAME) or "DecentralizedGossipStrategy" in names
    is_single = names[0] in ("auto", "single_device") or "SingleDeviceStrategy" in names
    is_ddp = names[0].startswith("ddp") or ("DDPStrategy" in names and "DeepSpeedStrategy" not in names)
    if not (is_gossip or is_single or is_ddp):
        refuse(
            f"decgan run cannot use the strategy {names[0]}: each of its workers holds the whole model. Name"
            f" '{_NAME}', 'ddp' or 'auto', or start the script with python"
        )
    has_ended_group = is_connected() and not torch.distributed.is_initialized()
    if is_single and _count(devices) == 1 and (_has_named_one or has_ended_group):
        # Under DDP such a Trainer tests the model, often on the first worker alone.
        if not _has_named_one:
            _log.warning("the script has ended its process group, so what it runs on one device now does not gossip")
        return
    available = 1 if arguments.get("accelerator") == "cpu" else torch.cuda.device_count()
    is_for_one_device = is_single and arguments["num_nodes"] == 1 and (_count(devices) or available) <= 1
    _has_named_one |= not is_single or _count(devices) > 1
    if listed := _listed(devices):
        arguments["devices"] = [choose_gpu(listed)]
    elif isinstance(devices, list | tuple) or _count(devices) > 1:
        arguments["devices"] = 1
    arguments["num_nodes"] = 1
    if is_gossip:
        return
    timeout = getattr(strategy, "_timeout", None)
    options = {"world_timeout": timeout} if timeout else {}
    of_ddp = {name: getattr(strategy, f"_{name}", None) for name in OPTIONS_OF_DDP}
    options |= follow_options(of_ddp | getattr(strategy, "_ddp_kwargs", {}))
    arguments["strategy"] = gossip = make_strategy(**options)
    if is_for_one_device:
        # Only `make_strategy` has settled which of Lightning's two packages this import will use.
        from lightning_decgan.strategy.startup.tuner import allow_batch_size_search

        gossip.is_for_one_device = True
        allow_batch_size_search()
    vars(gossip).update({name: part for name in _PARTS if (part := getattr(strategy, name, None)) is not None})
    environment = getattr(strategy, "cluster_environment", None)
    if hasattr(environment, "auto_requeue"):  # it says whether and at which signal SLURM requeues the job
        gossip.cluster_environment = environment
    if os.environ.get("LOCAL_RANK") == "0":
        show_log()
        replaced = "Lightning's own choice" if is_single else f"the script's {names[0]!r}"
        _log.info("decgan run uses the strategy '%s' in the place of %s", _NAME, replaced)


def _listed(devices: Any) -> list[int]:
    """Return the indices in `[2, 3]` or `"2,3"`; empty for a number of devices or `"auto"`."""
    if isinstance(devices, str):
        return [int(index) for index in devices.split(",") if index.strip()] if "," in devices else []
    return [] if isinstance(devices, int) else [*devices]


def _count(devices: Any) -> int:
    """Return how many devices are requested; 0 means all available ones."""
    if listed := _listed(devices):
        return len(listed)
    return max(int(devices), 0) if str(devices).isdigit() else 0
