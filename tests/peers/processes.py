"""Real processes that meet as workers of one run; some may be killed on the way."""

from __future__ import annotations

import itertools
import os
import queue
import signal
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import torch

from lightning_decgan.peers.rendezvous.meeting import meet, wait_for
from lightning_decgan.peers.transport import dial
from lightning_decgan.peers.transport import mesh as mesh_module
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from tests.distributed.workers import CONTEXT, free_port

KEY = "the key of this test"
_runs = itertools.count()


def run(
    workers: int,
    function: Callable[..., Any],
    *args: Any,
    network: bool = False,
    timeout: float = 10.0,
    seconds: float = 200.0,
    apart: tuple[int, ...] = (),
) -> dict[int, Any]:
    """`function(peers, *args)` in N processes; what those who lived to the end return, by worker.

    No connection can be made between the two workers in `apart`.
    """
    answers: Any = CONTEXT.Queue()
    ports, name = [free_port() for _ in range(workers)], f"test {os.getpid()} {next(_runs)}"
    places = [
        Place(worker, workers, [("127.0.0.1", ports[0])] * bool(worker), {Key.SECRET: KEY}, ports[worker], "127.0.0.1")
        if network
        else Place.on_this_machine(worker, workers, name)
        for worker in range(workers)
    ]
    closed = [{ports[other] for other in apart} if worker in apart else set() for worker in range(workers)]
    processes = [
        CONTEXT.Process(target=_work, args=(answers, list(sys.path), its, place, timeout, function, args))
        for place, its in zip(places, closed, strict=True)
    ]
    for process in processes:
        process.start()
    found: dict[int, Any] = {}
    until = time.perf_counter() + seconds
    while any(process.is_alive() for process in processes) or not answers.empty():
        try:
            worker, answer, error = answers.get(timeout=0.1)
            found[worker] = answer if error is None else {"error": error}
        except queue.Empty:
            if time.perf_counter() > until:
                for process in processes:
                    process.kill()
                raise TimeoutError(f"only workers {sorted(found)} ended within {seconds} s: {found}") from None
    return found


def _work(answers, path, closed, place, timeout, function, args) -> None:
    sys.path[:] = path
    CLOSED_PORTS.update(closed)
    dial.call = partial(_call, dial.call)
    torch.set_num_threads(1)
    if place.address:  # as if each worker had a machine of its own
        mesh_module.machine_name = partial(str, place.worker)
    try:
        peers = meet(place, timeout, world_timeout=30)
        answers.put((place.worker, function(peers, *args), None))
        peers.mesh.close()
    except BaseException:
        traceback.print_exc()  # pytest shows it if the test fails, whatever the test does with the answer
        answers.put((place.worker, None, traceback.format_exc()))
    answers.close()
    answers.join_thread()


CLOSED_PORTS: set[int] = set()
"""Which this process cannot call, as behind a firewall."""


async def _call(call, address, port, *args, **kwargs):
    if port in CLOSED_PORTS:
        raise TimeoutError
    return await call(address, port, *args, **kwargs)


def meet_in_vain(place: Place) -> None:
    """Call `meet` with a timeout that ends when its first call to worker 0 has failed, however long that takes."""

    def wait_after_a_failure(mesh, *arguments):
        mesh.wait(lambda: mesh.board.problems, list, "for a call to fail", 60.0)
        wait_for(mesh, *arguments)

    with mock.patch("lightning_decgan.peers.rendezvous.meeting.wait_for", wait_after_a_failure):
        meet(place, world_timeout=0.0)


def cut(mesh, worker: int) -> None:
    """Break the connection to a worker, as a router does that has forgotten it."""
    if link := mesh.link_to(worker):
        mesh.later(0.0, link.writer.transport.abort)


def die() -> None:
    """End this process as the system ends one that has taken too much memory."""
    os.kill(os.getpid(), signal.SIGKILL)


def freeze(seconds: float) -> None:
    """Stop this process for a while, as a closed laptop does."""
    pid = os.getpid()
    if os.fork() == 0:
        time.sleep(seconds)
        os.kill(pid, signal.SIGCONT)
        os._exit(0)
    os.kill(pid, signal.SIGSTOP)
