"""What happens before the first batch: checks, the meeting of all workers, random numbers."""

from __future__ import annotations

import hashlib
import inspect
import logging
import os
import random
import re
import site
import sysconfig
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from multiprocessing.util import Finalize
from typing import Any

import numpy as np
import torch
from torch.nn import UninitializedParameter
from torch.optim import Optimizer

from lightning_decgan.invitation import is_here
from lightning_decgan.lightning_api import (
    ClusterEnvironment,
    LightningEnvironment,
    LightningModule,
    TorchElasticEnvironment,
    rank_zero_warn,
)
from lightning_decgan.peers import Collectives, PeerError, Peers, Place

_log = logging.getLogger("lightning_decgan")

_MOST_DIFFERENCES = 5
_LIBRARIES = (sysconfig.get_path("stdlib"), site.getusersitepackages(), *site.getsitepackages())
_OF_THE_MACHINE = re.compile(r"__\w+__|\w+_dataloader|prepare_data|setup")

_peers: Peers | None = None
"""The other workers of this process: they stay connected between `fit`, `test` and so on."""

_say_goodbye: Finalize | None = None
"""Closes the connections to them, once: when it is called or when this process ends."""

_workers = 0  # that this process has begun with


def check_duration(name: str, value: Any) -> None:
    """Raise a ValueError that names the argument unless the value is a positive timedelta."""
    if not isinstance(value, timedelta) or value <= timedelta(0):
        raise ValueError(f"{name} must be a positive datetime.timedelta such as timedelta(seconds=30), found {value!r}")


def check_finite(module: LightningModule) -> None:
    """Refuse a model that would spread NaN to its neighbours."""
    for name, parameter in module.named_parameters():
        if isinstance(parameter, UninitializedParameter):
            raise ValueError(
                f"parameter '{name}' must have a shape before training, found a lazy layer: send one batch through the"
                " network in __init__ or setup"
            )
        if not parameter.requires_grad or parameter.is_meta:
            continue  # masks, for one, may hold infinities
        if count := int((~torch.isfinite(parameter)).sum()):
            raise ValueError(f"parameter '{name}' must be finite before training, found {count} values that are not")


def warn_of_shared_statistics(module: LightningModule) -> None:
    """Say what SyncBatchNorm costs; the Trainer's own setting for it is refused."""
    if any(isinstance(layer, torch.nn.SyncBatchNorm) for layer in module.modules()):
        rank_zero_warn(
            "in each SyncBatchNorm layer all workers wait for each other, twice in every batch: use BatchNorm,"
            " with DecentralizedGossipStrategy(buffers='average') if the statistics should agree"
        )


def check_optimizers(optimizers: Sequence[Optimizer]) -> None:
    """Refuse what relies on gradients that are alike on all workers."""
    if any(hasattr(optimizer, "consolidate_state_dict") for optimizer in optimizers):
        raise ValueError(
            "ZeroRedundancyOptimizer would train each parameter on the data of one worker only: use the optimizer"
            " that it wraps"
        )


def stay_connected(connect: Callable[[], Peers]) -> Peers:
    """The other workers of this process; `connect` finds them when they are needed for the first time."""
    global _peers, _say_goodbye
    if _peers is None:
        _peers = connect()
        # Unlike those of atexit, child processes run it as well.
        _say_goodbye = Finalize(None, _peers.mesh.close, exitpriority=0)
    _peers.mesh.begin_session()
    return _peers


def disconnect() -> None:
    """Leave the other workers, to join a run anew."""
    global _peers
    if _peers is not None:
        _peers.mesh.stop_listening()  # as the next ones want the same port
        # Some of them may answer late, or not at all.
        threading.Thread(target=_say_goodbye, name="goodbye", daemon=True).start()
        _peers = None


def check_number(workers: int) -> None:
    """Refuse another number of workers than this process has begun with: nobody would start or end the others."""
    global _workers
    _workers = _workers or workers
    if 1 < workers != _workers:
        raise RuntimeError(
            f"this script began with {_workers} workers and cannot go on with {workers}: use"
            " strategy='decentralized_gossip_spawn', or a script for each number"
        )


def is_connected() -> bool:
    """Whether this process has met other workers."""
    return _peers is not None


def find_place(environment: ClusterEnvironment, machines: int, run: str) -> Place:
    """Where to meet the others, as an environment knows it; `run` tells it from others on this machine."""
    worker, workers, port = environment.global_rank(), environment.world_size(), environment.main_port
    if machines == 1 and int(os.environ.get("LOCAL_WORLD_SIZE", workers)) == workers:
        job = "".join(os.environ.get(name, "") for name in ("TORCHELASTIC_RUN_ID", "SLURM_JOB_ID", "SLURM_STEP_ID"))
        return Place(worker, workers, f"{port}/{run or os.environ.get('DECGAN_RUN') or job}")
    if isinstance(environment, TorchElasticEnvironment) or torch.distributed.is_initialized():
        port += 1  # torch's own store is at the other one
    chosen = os.environ.get("DECGAN_PORT", "")
    if not chosen.startswith("tcp:"):  # as Kubernetes sets it where there is a service named decgan
        port = int(chosen or port)
    address, own_port = environment.main_address, port + environment.local_rank()
    if worker == 0 and not is_here(address):
        _log.warning(
            "this is worker 0, but %s is no address of this machine: if another one is the first, set NODE_RANK here",
            address,
        )
    run = hashlib.sha256(f"{address}:{port}".encode()).hexdigest()
    return Place(worker, workers, run, address, port, own_port, _shared_key(environment))


def _shared_key(environment: ClusterEnvironment) -> str:
    """The key that all machines of a run know."""
    if key := os.environ.get("DECGAN_KEY"):
        return key
    advice = "set it to the same secret on every machine, such as what `openssl rand -hex 12` prints"
    if isinstance(environment, LightningEnvironment):
        raise PeerError(f"DECGAN_KEY must be set for a run on several machines: it keeps strangers out; {advice}")
    _log.warning(
        "DECGAN_KEY is not set: whoever can reach this run's ports can join it, change its parameters and run code on"
        " its machines; %s",
        advice,
    )
    return "no key"


def compare_workers(collectives: Collectives, description: Sequence[str]) -> None:
    """Raise an error on every worker if lines of text (parameters, settings) differ on one; it says where and what."""
    digest = hashlib.sha256("\n".join(description).encode()).hexdigest()
    if len(set(collectives.gather_values(digest))) > 1:
        own = f"worker {collectives.mesh.worker}", list(description)
        raise RuntimeError(explain_differences(dict(collectives.gather_values(own))))


def explain_differences(descriptions: Mapping[str, Sequence[str]]) -> str:
    """What the lines of each worker have and lack in comparison with the first; empty: they are the same."""
    (first_name, first), *others = descriptions.items()
    problems = []
    for name, lines in others:
        has = [line for line in lines if line not in set(first)]
        lacks = [line for line in first if line not in set(lines)]
        if not has and not lacks and list(lines) != list(first):
            has = ["the same lines in another order"]
        for kind, differences in (("has", has), ("lacks", lacks)):
            problems += [f"  {name} {kind}: {line}" for line in differences[:_MOST_DIFFERENCES]]
            if len(differences) > _MOST_DIFFERENCES:
                problems.append(f"  {name} {kind} {len(differences) - _MOST_DIFFERENCES} more")
    if not problems:
        return ""
    is_compiled = any("._orig_mod." in problem for problem in problems)
    advice = " To compile a network on some machines only, say network.compile(): torch.compile(network) renames it."
    advice *= is_compiled
    return (
        f"the workers do not run the same thing; compared with {first_name},\n" + "\n".join(problems) + "\n"
        f"Every worker must build the same model, in the same order, with the same strategy settings.{advice}"
    )


def digest_code(module: torch.nn.Module) -> dict[str, str]:
    """A digest of each method of a module and its layers, by name; comments and white space do not count.

    It skips the classes of other libraries, and the methods where a machine sets its own paths and batch size.

    Example:
        >>> from lightning_decgan.gan.networks.r3gan import ResidualBlock
        >>> [*digest_code(ResidualBlock(4))]
        ['lightning_decgan.gan.networks.r3gan.ResidualBlock.forward']
    """
    own, digests = {type(module).__module__.partition(".")[0], "lightning_decgan"}, {}
    for cls in {cls for layer in module.modules() for cls in type(layer).__mro__}:
        for name, method in vars(cls).items():
            if not inspect.isfunction(method) or _OF_THE_MACHINE.fullmatch(name):
                continue
            with suppress(OSError, TypeError):  # it has no source file
                is_installed = inspect.getfile(inspect.unwrap(method)).startswith(_LIBRARIES)
                if not is_installed or cls.__module__.partition(".")[0] in own:
                    code = re.sub(r"#.*|\s", "", inspect.getsource(method))
                    full_name = f"{cls.__module__}.{cls.__qualname__}.{name}".removeprefix("__main__.")
                    digests[full_name] = hashlib.sha256(code.encode()).hexdigest()[:8]
    return digests


def explain_other_code(its: Mapping[str, str], own: Mapping[str, str]) -> str:
    """Which of the methods that a run and this worker both have differ; empty: none."""
    names = sorted(name for name in its.keys() & own.keys() if its[name] != own[name])
    if not names:
        return ""
    more = f" and {len(names) - _MOST_DIFFERENCES} more" * (len(names) > _MOST_DIFFERENCES)
    return (
        f"this worker has other code than the run in {', '.join(names[:_MOST_DIFFERENCES])}{more}: copy the script from"
        " a machine that takes part, and install the same lightning_decgan"
    )


def draw_own_random_numbers(worker: int, steps: int = 0) -> None:
    """Seed every worker differently, and anew if it goes on after some steps: else noise would be the same again."""
    if worker or steps:
        seed = int(np.random.SeedSequence((torch.initial_seed() % 2**64, worker, steps)).generate_state(1)[0])
        torch.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
