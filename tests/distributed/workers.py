"""Real worker processes for tests: started quickly, watched, and never left behind."""

from __future__ import annotations

import collections
import faulthandler
import io
import multiprocessing
import os
import queue
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["tests.preloaded"])
_held_ports: collections.deque[socket.socket] = collections.deque()


class WorkerFailed(AssertionError):
    """A worker raised, ended early or did not finish in time."""


def free_port() -> int:
    """A port that is free on all addresses, as a worker needs it, and stays so until somebody listens there.

    Seconds pass until the first worker does, and other tests run beside. The port is therefore kept bound: only who
    sets SO_REUSEADDR, as every server does, can bind it too, and the system gives it to no connection (Linux).
    """
    holder = socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET)
    if holder.family == socket.AF_INET6:
        holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    holder.bind(("", 0))
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _held_ports.append(holder)
    if len(_held_ports) > 32:
        _held_ports.popleft().close()
    return int(holder.getsockname()[1])


def begin_alone() -> None:
    """Make the first worker of `decgan run` begin alone and then pause for `min_workers`, so that others get a copy."""
    from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher

    connect = ElasticLauncher.connect
    ElasticLauncher.connect = lambda run, timeout, world_timeout, _: connect(run, timeout, world_timeout, 1)


def start_workers(workers: int, function: Callable[..., Any], *args: Any) -> tuple[list, Any]:
    """Start `function(*args)` in N processes that see the environment torchrun would give them."""
    results = CONTEXT.Queue()
    port = free_port()
    processes = [
        CONTEXT.Process(target=_main, args=(results, rank, workers, port, list(sys.path), function, args), daemon=False)
        for rank in range(workers)
    ]
    for process in processes:
        process.start()
    return processes, results


def run_workers(
    workers: int, function: Callable[..., Any], *args: Any, timeout: float = 600.0, lost: Collection[int] = ()
) -> list[Any]:
    """What `function(*args)` returns in each of N processes, by rank; raises `WorkerFailed` with the traceback.

    Workers that are to be lost on the way return nothing and are left out.
    """
    processes, results = start_workers(workers, function, *args)
    try:
        return collect(processes, results, timeout, lost)
    finally:
        end(processes)


class Outcomes:
    """What came of each case on each worker: `outcomes[name]` is a list by rank."""

    def __init__(self, workers: list[dict[str, Any]]) -> None:
        self._workers = workers

    def __getitem__(self, name: str) -> list[Any]:
        for rank, found in enumerate(self._workers):
            if "error" in found[name]:
                raise WorkerFailed(f"worker {rank}, {name}:\n{found[name]['error']}")
        return [found[name]["value"] for found in self._workers]


def run_cases(workers: int, cases: Mapping[str, tuple], timeout: float = 840.0) -> Outcomes:
    """Let one set of workers go through many cases `(function, *args)`; `pytest -rP` shows how long each took."""
    found = run_workers(workers, go_through, dict(cases), timeout=timeout)
    for name in cases:
        print(f"{found[0][name]['seconds']:6.2f} s  {name}")
    return Outcomes(found)


def go_through(cases: dict[str, tuple]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, (function, *args) in cases.items():
        started = time.perf_counter()
        try:
            found[name] = {"value": function(*args)}
        except Exception:
            found[name] = {"error": traceback.format_exc()}
        found[name]["seconds"] = time.perf_counter() - started
    return found


def collect(processes: list, results: Any, timeout: float = 600.0, lost: Collection[int] = ()) -> list[Any]:
    values: dict[int, Any] = {}
    expected = [rank for rank in range(len(processes)) if rank not in lost]
    deadline = time.perf_counter() + timeout
    while len(values) < len(expected):
        try:
            rank, value, error = results.get(timeout=0.2)
        except queue.Empty:
            dead = [r for r in expected if processes[r].exitcode not in (None, 0) and r not in values]
            if dead and results.empty():
                raise WorkerFailed(f"worker {dead[0]} ended with {processes[dead[0]].exitcode}") from None
            if time.perf_counter() > deadline:
                missing = sorted(set(expected) - set(values))
                for rank in missing:  # each prints where it waits
                    os.kill(processes[rank].pid, signal.SIGUSR2)
                raise WorkerFailed(f"workers {missing} did not finish within {timeout} s") from None
            continue
        if error is not None:
            raise WorkerFailed(f"worker {rank}:\n{error}")
        values[rank] = torch.load(io.BytesIO(value), weights_only=True)
    return [values[rank] for rank in expected]


def end(processes: list) -> None:
    """No process outlives its test."""
    for process in processes:
        process.join(timeout=5.0)
        if process.is_alive():
            process.kill()
            process.join()


def _main(
    results: Any, rank: int, workers: int, port: int, path: list[str], function: Callable[..., Any], args: tuple
) -> None:
    sys.path[:] = path
    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), GROUP_RANK="0", WORLD_SIZE=str(workers), LOCAL_WORLD_SIZE=str(workers),
        MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), OMP_NUM_THREADS="1",
        # What torch's elastic agent sets, by which Lightning knows that the workers are there already.
        TORCHELASTIC_RUN_ID="test",
    )  # fmt: skip
    torch.set_num_threads(1)
    faulthandler.register(signal.SIGUSR2)
    try:
        # As bytes: a tensor in a queue would be shared memory that ends with this process.
        value = io.BytesIO()
        torch.save(function(*args), value)
        results.put((rank, value.getvalue(), None))
    except BaseException:
        results.put((rank, None, traceback.format_exc()))
    results.close()
    results.join_thread()
