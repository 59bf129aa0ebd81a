"""DDP as a baseline: it counts what it sends, and computes how long that would take on an emulated network."""

from __future__ import annotations

import time
from typing import Any, override

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.nn.parameter import is_lazy

from lightning_decgan.baselines.metering import Traffic, metered_groups
from lightning_decgan.compat.lightning_api import DDPStrategy, _register_ddp_comm_hook
from lightning_decgan.peers.transport.emulation import EmulatedLine
from lightning_decgan.utils.checks import check_integer


class DDP(DDPStrategy):
    """Lightning's `DDPStrategy`, which also counts its bytes, and registers communication hooks on a CPU too.

    Args:
        workers_per_device: how many workers share each device of the Trainer. They then communicate over gloo.
        **settings: the arguments of `DDPStrategy`.

    Attributes:
        bytes_sent: what this worker has sent in all collectives.
        line: this worker's emulated line, if any.
    """

    def __init__(self, workers_per_device: int = 1, **settings: Any) -> None:
        self.workers_per_device = check_integer("workers_per_device", workers_per_device, 1)
        if workers_per_device > 1:  # NCCL refuses two workers on one GPU
            settings.setdefault("process_group_backend", "gloo")
        super().__init__(**settings)
        self.bytes_sent = 0.0
        self.line: EmulatedLine | None = None
        self._is_in_backward = False
        self._owed_seconds = 0.0  # how long the collectives that have begun still need the line
        self._looked = 0.0  # the processor time at which that was last updated
        self._step_began = self._step_core_seconds = 0.0

    @property
    @override
    def parallel_devices(self) -> list[torch.device] | None:
        """The device of each worker."""
        return self._parallel_devices

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        self._parallel_devices = devices and [device for device in devices for _ in range(self.workers_per_device)]

    @override
    def setup_distributed(self) -> None:
        with metered_groups(self._count):
            super().setup_distributed()

    @override
    def _register_ddp_hooks(self) -> None:
        assert isinstance(self.model, DistributedDataParallel)
        _register_ddp_comm_hook(self.model, self._ddp_comm_state, self._ddp_comm_hook, self._ddp_comm_wrapper)

    @override
    def on_train_batch_start(self, *args: Any, **kwargs: Any) -> None:
        now = time.process_time()
        self._step_core_seconds, self._step_began = now - self._step_began, now

    @override
    def backward(self, *args: Any, **kwargs: Any) -> Tensor:
        self._is_in_backward = True
        try:
            return super().backward(*args, **kwargs)
        finally:
            self._is_in_backward = False
            self._count(Traffic(0, 0))

    def _count(self, traffic: Traffic) -> None:
        """Count a collective. Outside a backward pass, the worker waits for it and for all earlier ones."""
        self.bytes_sent += traffic.size_bytes
        if self.line is None:
            return
        # Processor time shows how far a step has come, also while other workers have the cores.
        now = time.process_time()
        computed_seconds = self.line.step_seconds * (now - self._looked) / (self._step_core_seconds or now)
        self._looked = now
        self._owed_seconds = max(self._owed_seconds - computed_seconds, 0.0)
        self._owed_seconds += self.line.network.transfer_seconds(*traffic)
        if not self._is_in_backward:
            self.line.seconds += self._owed_seconds
            self._owed_seconds = 0.0


class Unwrapped(DDP):
    """Has DDP's process group and samplers, but no wrapper that averages the gradients."""

    @override
    def configure_ddp(self) -> None:
        """Give all workers the first one's weights."""
        assert self.model is not None
        for parameter in self.model.parameters():
            if not is_lazy(parameter):
                dist.broadcast(parameter.detach(), src=0)
