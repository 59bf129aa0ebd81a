"""torch's own process groups among some workers of one machine: gloo, and NCCL for GPUs.

They are made directly, because torch's default group belongs to the whole run (`peers/backend.py`). Their store is a
file in a private folder, and their sockets are on the loopback, so nothing listens beyond the machine.
"""

from __future__ import annotations

import ctypes
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_decgan.utils.temporary import restored_environment

_log = logging.getLogger("lightning_decgan")

_CONNECT = timedelta(seconds=60)
_POLL = timedelta(seconds=0.25)
_GLOO_TIMEOUT = timedelta(days=20)  # the caller keeps the deadlines
_NCCL_TIMEOUT = timedelta(minutes=5)  # members meet on the CPU first, so they wait only for each other's queued kernels
_DRAIN_SECONDS = 10.0
# These keep NCCL on the loopback, whatever network a script or a cluster has chosen for it.
_NCCL_VARIABLES = {
    "NCCL_NET": "Socket",
    "NCCL_IB_DISABLE": "1",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_SOCKET_FAMILY": "AF_INET",
}

_last_closed: list[Any] = []  # closing gloo's sockets at once could cut off a member that still reads the last message


class LocalBackend:
    """The collectives of one member. Each raises a RuntimeError if another member has exited.

    Args:
        file: the store, which must not exist before the first member comes.
        rank, size: this member's place, and the number of members.
        gpu: this member's GPU, if every member has another one and NCCL should be tried.
    """

    def __init__(self, file: Path, rank: int, size: int, gpu: torch.device | None = None) -> None:
        _last_closed.clear()
        store = dist.FileStore(str(file), size)
        store.set_timeout(_CONNECT)
        self._gloo = _connect_in_time("gloo", lambda: _connect_gloo(store, rank, size))
        self._size, self._gpu = size, gpu
        self._nccl: Any = None
        self._last_on_gpu: Any = None
        self._was_cut_short = False
        if gpu is not None:
            self._try_nccl(store, rank, gpu)

    def _try_nccl(self, store: dist.Store, rank: int, gpu: torch.device) -> None:
        """Connect over NCCL. If that fails on any member, all go on with gloo."""
        own_problem = ""
        try:
            with restored_environment(**_NCCL_VARIABLES):
                self._nccl = _connect_in_time("NCCL", partial(_connect_nccl, store, rank, self._size, gpu))
        except (RuntimeError, ValueError) as error:
            own_problem = " ".join(str(error).split()) or type(error).__name__
        store.compare_set("problem", "", own_problem)  # the first one is the cause, and the others have waited for it
        store.set(f"tried {rank}", "yes")
        store.wait([f"tried {member}" for member in range(self._size)], 2 * _CONNECT)
        problem = store.get("problem").decode()
        if not problem:
            return
        self.abort()
        self._gpu = None
        if rank == 0:
            _log.warning(
                "NCCL does not work among this machine's GPUs, so they use gloo, which is slower. In Docker, try"
                " --shm-size=1g. The cause: %s",
                problem,
            )

    @property
    def is_idle(self) -> bool:
        """Whether the GPU has finished all collectives. One that is aborted leaves wrong numbers in its tensors."""
        return not self._was_cut_short and (self._last_on_gpu is None or self._last_on_gpu.is_completed())

    @property
    def name(self) -> str:
        """The library that carries the model's tensors."""
        return "gloo" if self._nccl is None else "NCCL"

    def device_for(self, tensor: Tensor) -> torch.device:
        """Return the device on which a tensor must be for `sum` and `broadcast`."""
        return tensor.device if tensor.device == self._gpu else torch.device("cpu")

    def all_gather(self, own: Tensor, check: Callable[[], None]) -> list[Tensor]:
        """Return every member's tensor, which is on the CPU. `check` is called during a long wait, and may raise."""
        gathered = [torch.empty_like(own) for _ in range(self._size)]
        self._run("allgather", dist.distributed_c10d.AllgatherOptions(), check, [gathered], [own])
        return gathered

    def sum(self, flat: Tensor, check: Callable[[], None]) -> None:
        """Replace a tensor with the sum of all members' tensors."""
        self._run("allreduce", dist.AllreduceOptions(), check, [flat])

    def broadcast(self, flat: Tensor, source: int, check: Callable[[], None]) -> None:
        """Replace a tensor with that of the member `source`."""
        options = dist.BroadcastOptions()
        options.rootRank = source
        self._run("broadcast", options, check, [flat])

    def _run(self, name: str, options: Any, check: Callable[[], None], *tensors: Any) -> None:
        if not tensors[-1][0].is_cpu:
            if (nccl := self._nccl) is None:
                raise RuntimeError("NCCL has been aborted")
            self._last_on_gpu = getattr(nccl, name)(*tensors, options)
            self._last_on_gpu.wait()  # the current stream waits, and the host goes on
            return
        work = getattr(self._gloo, name)(*tensors, options)
        try:
            while not _has_ended(work):
                check()
        except BaseException:
            # gloo's destructor would wait for this call, and so keep the process from exiting.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._gloo))
            raise
        work.wait()

    def abort(self) -> None:
        """End the kernels that wait for a member that is gone. Any thread may call this."""
        nccl, self._nccl = self._nccl, None
        if nccl is not None:
            self._was_cut_short = not self.is_idle
            nccl.abort()

    def drain(self) -> bool:
        """Give the GPU some seconds to finish its collectives, and return whether it has."""
        deadline = time.perf_counter() + _DRAIN_SECONDS
        while self._nccl and not self.is_idle and time.perf_counter() < deadline:
            time.sleep(0.01)
        return self.is_idle

    def close(self) -> None:
        """Let the GPU finish its last collective, and free NCCL's memory. No other member has to take part."""
        self.drain()
        self.abort()
        _last_closed.append(self._gloo)


def _connect_gloo(store: dist.Store, rank: int, size: int) -> Any:
    options: Any = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    # In torch 2.6 a single call cannot have a timeout of its own (pytorch#158128), so the group has the long one.
    options._timeout = _GLOO_TIMEOUT
    return dist.ProcessGroupGloo(dist.PrefixStore("gloo", store), rank, size, options)


def _connect_nccl(store: dist.Store, rank: int, size: int, gpu: torch.device) -> Any:
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = _NCCL_TIMEOUT
    nccl: Any = dist.ProcessGroupNCCL(dist.PrefixStore("nccl", store), rank, size, options)
    if gpu.type == "cuda":
        torch.cuda.set_device(gpu)  # a new thread defaults to the first GPU
    # NCCL connects only at its first collective. Nothing waits for it on the training's stream, in case it never ends.
    work = nccl.allreduce([torch.ones(1, device=gpu)], dist.AllreduceOptions())
    deadline = time.perf_counter() + _DRAIN_SECONDS
    while not work.is_completed():
        if time.perf_counter() > deadline:
            nccl.abort()
            raise RuntimeError("its first all-reduce has not ended; NCCL_P2P_DISABLE=1 may help")
        time.sleep(0.01)
    work.wait()
    return nccl


def _connect_in_time(library: str, connect: Callable[[], Any]) -> Any:
    """Return the result of `connect`, or raise a RuntimeError if it takes too long.

    Connecting cannot be cancelled, so it runs on a thread that can be left behind.
    """
    result = Future[Any]()

    def run() -> None:
        try:
            result.set_result(connect())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name=f"connecting {library}", daemon=True).start()
    seconds = _CONNECT.total_seconds()
    try:
        return result.result(seconds)
    except TimeoutError:
        raise RuntimeError(f"{library} has not connected within {seconds:.0f} s") from None


def _has_ended(work: Any) -> bool:
    """Wait a little for a call of gloo, and return whether it has succeeded or failed."""
    try:
        work.wait(_POLL)
    except RuntimeError:  # a wait that times out leaves the call running
        return bool(work.is_completed())
    return True
