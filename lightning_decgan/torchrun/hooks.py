"""Replaces what a script for torchrun calls in torch, where torch has no hook for it."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

from lightning_decgan.compat.exits import watch_exits
from lightning_decgan.compat.patches import check_torch, misfit, patch
from lightning_decgan.torchrun.watch import Watch

# The first process of a worker that imports torch sets this variable, and the processes that it starts inherit it.
_WORKER_PID = "DECGAN_WORKER_PID"
_MODULES = "torch.distributed", "torch.distributed.distributed_c10d", "torch.distributed.device_mesh"


def install() -> None:
    """Change torch for the rest of this process. A second call does nothing."""
    if not dist.is_available() or getattr(dist.init_process_group, "is_for_gossip", False):
        return
    os.environ.setdefault(_WORKER_PID, str(os.getpid()))
    failure = None
    try:
        from lightning_decgan.torchrun.wrapper import DistributedDataParallel

        for module in (torch.nn.parallel, torch.nn.parallel.distributed):
            patch(module, DistributedDataParallel=DistributedDataParallel)
        _replace("new_group", _new_group)
        _replace("monitored_barrier", _monitored_barrier)
    except (ImportError, AttributeError) as error:  # `import torch` would hide it, so it is raised when it matters
        failure = misfit(str(error))
    except RuntimeError as error:
        failure = error
    _replace("init_process_group", partial(_init_process_group, failure))
    register_optimizer_step_post_hook(Watch().see_step)
    watch_exits()


def _replace(name: str, replacement: Callable[..., Any]) -> None:
    """Replace a function of torch.distributed. The replacement gets that function, and all arguments by name."""
    original = getattr(dist, name)

    @wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        check_torch(name)
        return replacement(original, **inspect.signature(original).bind(*args, **kwargs).arguments)

    vars(call)["is_for_gossip"] = True
    for module in map(sys.modules.get, _MODULES):
        if getattr(module, name, None) is original:
            patch(module, **{name: call})


def _init_process_group(failure: Exception | None, original: Callable[..., None], **arguments: Any) -> None:
    """Connect to the run, whatever backend and rendezvous the script names; or raise the `failure` of a patch."""
    from lightning_decgan.launch.exits import refuse
    from lightning_decgan.launch.invitation import ONE_MACHINE
    from lightning_decgan.peers.backend import BACKEND
    from lightning_decgan.torchrun import worker

    if arguments.get("backend") == BACKEND or dist.is_initialized():  # torch refuses a second default group
        original(**arguments)
        return
    if failure is not None:
        raise failure
    if os.environ.get(_WORKER_PID, str(os.getpid())) != str(os.getpid()):
        refuse(f"the script starts workers of its own, which cannot gossip. {ONE_MACHINE}")
    for name in ("rank", "world_size"):
        if arguments.get(name, -1) not in (-1, valid := int(os.environ[name.upper()])):
            found = arguments[name]
            refuse(f"{name} of init_process_group must be {valid} in this worker, found {found}. {ONE_MACHINE}")
    worker.connect(arguments.get("timeout"))


def _new_group(original: Callable[..., Any], **arguments: Any) -> Any:
    """Make a group over the run's connections, because gloo and NCCL would open ports of their own, without a key."""
    from lightning_decgan.torchrun import worker

    if worker.current is not None:
        arguments.update(backend=None, pg_options=None, device_id=None)
    return original(**arguments)


def _monitored_barrier(original: Callable[..., None], **arguments: Any) -> None:
    """Use a plain barrier, which here names the workers that it waits for. torch allows the other only with gloo."""
    from lightning_decgan.peers.backend import BACKEND

    if dist.get_backend(arguments.get("group")) == BACKEND:
        dist.barrier(arguments.get("group"))
    else:
        original(**arguments)


def refuse_sharding(module: ModuleType) -> None:
    """Make `deepspeed` or `torch.distributed.fsdp` end the worker when it is used. Many libraries only import them."""
    if module.__name__ == "deepspeed":
        _forbid(module, "initialize", "DeepSpeed")
    else:
        _forbid(module, "fully_shard", "FSDP")
        _forbid(module.FullyShardedDataParallel, "__init__", "FSDP")


def _forbid(owner: Any, name: str, library: str) -> None:
    def end(*_: Any, **__: Any) -> NoReturn:
        from lightning_decgan.launch.exits import refuse

        refuse(
            f"decgan run cannot use {library}: each of its workers holds the whole model. Wrap the model in"
            " DistributedDataParallel, or start the script with torchrun"
        )

    if hasattr(owner, name):
        patch(owner, **{name: wraps(getattr(owner, name))(end)})
