"""Checks the Trainer, the model and its optimizers before the first batch, and finds where the workers connect."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

import torch
from torch.nn import Module, UninitializedParameter
from torch.optim import Optimizer

from lightning_decgan.compat.lightning_api import (
    ClusterEnvironment,
    LightningEnvironment,
    LightningModule,
    SLURMEnvironment,
    TorchElasticEnvironment,
    rank_zero_warn,
)
from lightning_decgan.peers.transport.place import Place

_workers = 0  # the number of workers with which this process began


def check_trainer(trainer: Any, is_open: bool) -> None:
    """Refuse settings of `fit` that cannot work."""
    if getattr(trainer, "_val_check_time_interval", None) is not None:
        raise ValueError(
            "Trainer(val_check_interval=...) must be a number of batches or a part of an epoch, found a time:"
            " by their own clocks, workers would not validate after the same batch"
        )
    if is_open and any(hasattr(callback, "apply_pruning") for callback in trainer.callbacks):
        raise ValueError(
            "ModelPruning cannot be used with decgan run: it renames parameters, and workers that join later"
            " would not train them"
        )


def check_fork(start_method: str, devices: Sequence[torch.device]) -> None:
    """Refuse to fork a worker that uses Apple's GPU: Metal does not work in a forked process."""
    if start_method == "fork" and any(device.type == "mps" for device in devices):
        raise ValueError(
            "accelerator must not be 'mps' where workers are forked, as in a notebook: a forked process cannot use"
            " Apple's GPU. Say accelerator='cpu', or strategy='auto' to train on that GPU alone, or train from a script"
            " with strategy='decentralized_gossip'"
        )


def check_finite(module: LightningModule) -> None:
    """Refuse a model that would spread NaN to its neighbours."""
    for name, parameter in module.named_parameters():
        if isinstance(parameter, UninitializedParameter):
            raise ValueError(
                f"parameter '{name}' must have a shape before training, found a lazy layer: send one batch through the"
                " network in __init__ or setup"
            )
        if not parameter.requires_grad or parameter.is_meta:
            continue  # frozen parameters, such as masks, may hold infinities
        if count := int((~torch.isfinite(parameter)).sum()):
            raise ValueError(f"parameter '{name}' must be finite before training, found {count} values that are not")


def warn_of_shared_statistics(module: LightningModule) -> None:
    """Warn of the cost of SyncBatchNorm layers."""
    if any(isinstance(layer, torch.nn.SyncBatchNorm) for layer in module.modules()):
        rank_zero_warn(
            "in each SyncBatchNorm layer all workers wait for each other, twice in every batch: use BatchNorm,"
            " and Trainer(sync_batchnorm=True) to share its statistics within each machine"
        )


def check_optimizers(optimizers: Sequence[Optimizer]) -> None:
    """Refuse optimizers that rely on all workers having the same gradients."""
    if any(hasattr(optimizer, "consolidate_state_dict") for optimizer in optimizers):
        raise ValueError(
            "ZeroRedundancyOptimizer would train each parameter on the data of one worker only: use the optimizer"
            " that it wraps"
        )


def count_workers(environment: ClusterEnvironment, machines: int, processes: int) -> int:
    """Return the number of workers that will start."""
    # Ray Train knows of workers that the Trainer does not; other environments learn their number later.
    started = environment.world_size()
    workers = max(machines * processes, started)
    if isinstance(environment, SLURMEnvironment) and started < workers:  # otherwise the process would train alone
        raise ValueError(
            f"the Trainer has {workers} workers, but SLURM has started {started}: start the script with"
            f" `srun --ntasks-per-node {processes}` or, to start them from here, as in a notebook, say"
            " Trainer(plugins=[LightningEnvironment()])"
        )
    return workers


def check_number(workers: int) -> None:
    """Refuse a change in a script's number of workers: nobody would start or end the others."""
    global _workers
    _workers = _workers or workers
    if workers > 1 and workers != _workers:
        raise RuntimeError(
            f"this script began with {_workers} workers and cannot go on with {workers}: use"
            " strategy='decentralized_gossip_spawn', or a script for each number"
        )


def find_place(environment: ClusterEnvironment, machines: int, run: str) -> Place:
    """Return where to meet the other workers, from the cluster environment; `run` tells runs on a machine apart."""
    worker, workers, port = environment.global_rank(), environment.world_size(), environment.main_port
    if machines == 1 and int(os.environ.get("LOCAL_WORLD_SIZE", workers)) == workers:
        job = "".join(os.environ.get(name, "") for name in ("TORCHELASTIC_RUN_ID", "SLURM_JOB_ID", "SLURM_STEP_ID"))
        run_name = run or os.environ.get("DECGAN_RUN") or job
        return Place.on_this_machine(worker, workers, f"{port}/{run_name}")
    if isinstance(environment, TorchElasticEnvironment) or torch.distributed.is_initialized():
        port += 1  # torch's own store uses the main port
    return Place.on_machines(worker, workers, (environment.main_address, port), environment.local_rank())


class OpenEnvironment(LightningEnvironment):
    """The cluster environment under `decgan run`, which reads torchrun's variables.

    Attributes:
        prepares: while Lightning decides who runs `prepare_data`, whether this worker does; otherwise None. Each
            machine prepares its data, also if its worker with local rank 0 is gone.
    """

    prepares: bool | None = None

    @property
    def creates_processes_externally(self) -> bool:
        """Always true, because `decgan run` starts the processes."""
        return True

    def local_rank(self) -> int:
        """Return this worker's number among those of its command."""
        return super().local_rank() if self.prepares is None else int(not self.prepares)

    def node_rank(self) -> int:
        """Return this machine's number."""
        return super().node_rank() if self.prepares is None else 0

    def global_rank(self) -> int:
        """Return the rank."""
        return int(os.environ.get("RANK", "0"))

    def world_size(self) -> int:
        """Return the number of workers on all machines."""
        return int(os.environ.get("WORLD_SIZE", "1"))

    def teardown(self) -> None:
        """Do nothing, so that WORLD_SIZE stays set; the base class would delete it."""


def restored_tensors(model: Module, in_file: set[str]) -> set[int]:
    """Return the ids of the tensors that a model has loaded from a checkpoint whose state dict has these names."""
    saved = {*model.state_dict()}  # users may override `state_dict`
    tensors = Module.state_dict(model, keep_vars=True)
    names = saved & tensors.keys()
    if in_file < saved:  # a hook has left some out, as those of a frozen network
        names = {name for name in names if name in in_file or getattr(tensors[name], "requires_grad", False)}
    return {id(tensors[name]) for name in names}
