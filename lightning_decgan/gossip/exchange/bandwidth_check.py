"""Checks whether exact messages arrive within a step. Without a `compression` setting a run sends them while they do.

The first worker that finds its link too slow tells all others, and each switches to `compression="auto"` at its next
exchange. They need not agree on a step: if the two ends of a swap use different compressions, both discard it.

A GPU's steps are too short for that estimate, and within a machine the cost lies in copies and not in the link. So
workers on GPUs also measure how long gossip makes them pause. A pause for a slower neighbour is one that no compression
would cure, so they switch only if all of them pause, the slowest one too.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Collection
from contextlib import AbstractContextManager, nullcontext

import numpy as np

from lightning_decgan.gossip.exchange.pauses import Pauses
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.utils.terminal import short

_log = logging.getLogger("lightning_decgan")

_SHORTEST_SECONDS = 0.05  # an exchange that is done within this time always fits: a busy processor may take as long
_FIRST_BYTES, _MOST_BYTES, _GROWTH = (
    1 << 13,
    1 << 26,
    4,
)  # the sizes of the probes before the first message to a machine
_LONGEST_PROBE_SECONDS = 0.2  # probing stops after a probe that takes longer than this
_HOPELESS_FACTOR = 10  # if a message would take this many steps, a shorter and less precise probe is enough
_NOISE_SECONDS = _SHORTEST_SECONDS / 5  # a probe that is no slower than this is too short to show the bandwidth
_LONGEST_PAUSE = 0.08  # as a fraction of a step; with the exchange's own kernels, a step is then a tenth longer


class BandwidthCheck:
    """Compares the time of an exact exchange with that of a step, before each exchange.

    Args:
        mesh: this worker's connections.
        pauses: measures the pauses of this worker's GPU; None if it has none.
    """

    def __init__(self, mesh: Mesh, pauses: Pauses | None = None) -> None:
        self._mesh, self._session = mesh, mesh.session
        self._pauses = pauses
        self._held_up = set[int]()  # the workers whose pauses are too long at present
        self._finding = ""  # why exact messages are too slow, once any worker has found that they are
        self._probed_machines: set[str] = set()
        mesh.on("too slow", self._hear)
        mesh.on("held up", self._hear_held_up)

    def timing(
        self, workers: Collection[int], step_seconds: float, ends_step: bool = True
    ) -> AbstractContextManager[None]:
        """Judge the pauses so far, and return a context manager for the gossip of a step among these workers."""
        if self._pauses is None or len(workers) < 2:
            return nullcontext()
        if not ends_step:
            return self._pauses.timing(ends_step=False)
        pause_seconds = self._pauses.seconds
        is_held_up = pause_seconds > _LONGEST_PAUSE * step_seconds
        with self._mesh.changed:
            if is_held_up != (self._mesh.worker in self._held_up):
                self._held_up ^= {self._mesh.worker}
                self._mesh.send_all("held up", [self._session, is_held_up])
            if self._held_up.issuperset(workers):
                self._tell_all(
                    f"swapping the parameters uncompressed adds {short(pause_seconds, 2)} s to a training step of"
                    f" {short(step_seconds, 2)} s"
                )
        return self._pauses.timing()

    def is_too_slow(self, neighbors: Collection[int], size_bytes: int, step_seconds: float) -> bool:
        """Whether this worker or any other has found that exact messages of this size take longer than a step."""
        if self._finding:
            return True
        allowed_seconds = max(step_seconds, _SHORTEST_SECONDS)
        rows = self._mesh.view.rows
        if not self._probed_machines:  # the first neighbour is often on this machine, but the uplink decides
            neighbors = [*self._workers_elsewhere()[:1], *neighbors]
        for neighbor in filter(rows.__contains__, neighbors):
            if self._pauses is not None and self._mesh.is_local(neighbor):
                continue  # the link does not carry these swaps, so only the pauses tell what they cost
            machine = rows[neighbor].endpoint.machine
            if machine in self._probed_machines:
                seconds = self._estimate_from_speed(neighbor, size_bytes)
            else:  # the first exact message would measure the bandwidth too, but on a slow link it takes minutes
                seconds = self._estimate_by_probes(neighbor, size_bytes, allowed_seconds)
            self._probed_machines.add(machine)
            if seconds > allowed_seconds:
                self._tell_all(
                    f"sending the parameters uncompressed would take {short(seconds, 2)} s, and a training step takes"
                    f" {short(step_seconds, 2)} s"
                )
            if self._finding:
                break
        return bool(self._finding)

    def tell_user(self) -> None:
        """Say in the log why the messages change."""
        _log.warning(
            "%s, so they are compressed from now on (compression='auto'). The same seed may then give another result."
            " To prevent that at the cost of speed, set compression='exact'",
            self._finding,
        )

    def _tell_all(self, finding: str) -> None:
        """Record why exact messages are too slow and tell all workers, unless that is known already."""
        if not self._finding:
            self._finding = finding
            self._mesh.send_all("too slow", [self._session, finding])

    def _workers_elsewhere(self) -> list[int]:
        """Return the workers of other machines, beginning after this one, so that not all machines probe the same."""
        own, rows = self._mesh.members.own, self._mesh.view.rows
        elsewhere = (worker for worker, row in rows.items() if row.endpoint.machine != own.endpoint.machine)
        return sorted(elsewhere, key=lambda worker: (worker < own.number, worker))

    def _hear(self, message: Message) -> None:
        session, finding = message.head
        if session == self._session:
            self._finding = self._finding or finding

    def _hear_held_up(self, message: Message) -> None:
        session, is_held_up = message.head
        if session != self._session:
            return
        if is_held_up:
            self._held_up.add(message.worker)
        else:
            self._held_up.discard(message.worker)

    def _estimate_from_speed(self, neighbor: int, size_bytes: int) -> float:
        """Estimate the seconds for a message from the link's measured speed; 0 until that is known."""
        speed = self._mesh.measure(neighbor)
        if speed is None or speed.is_lower_bound:
            return 0.0
        return size_bytes / speed.bytes_a_second + speed.latency_seconds

    def _estimate_by_probes(self, neighbor: int, size_bytes: int, allowed_seconds: float) -> float:
        """Estimate the seconds for a message from probes of growing size, stopping as soon as it is seen to fit."""
        round_trip_seconds = min(self._time_ping(neighbor, 0) for _ in range(2))
        probe_bytes = _FIRST_BYTES // _GROWTH
        largest_bytes = min(size_bytes, _MOST_BYTES)
        seconds = math.inf

        def time_probe() -> float:
            return max(self._time_ping(neighbor, probe_bytes) - round_trip_seconds, 0.0)

        def decides(probe_seconds: float) -> bool:
            is_hopeless = probe_seconds * size_bytes > _HOPELESS_FACTOR * allowed_seconds * probe_bytes
            longest_seconds = _SHORTEST_SECONDS if is_hopeless else _LONGEST_PROBE_SECONDS
            return probe_seconds > longest_seconds or probe_bytes == largest_bytes

        while seconds > allowed_seconds and not self._finding:
            probe_bytes = min(probe_bytes * _GROWTH, largest_bytes)
            probe_seconds = time_probe()
            if decides(probe_seconds):
                # This probe decides for the whole run, so a pause of either process must not pass for a slow link.
                probe_seconds = min(probe_seconds, time_probe())
            if probe_seconds > _NOISE_SECONDS or decides(probe_seconds):
                seconds = probe_seconds * size_bytes / max(probe_bytes, 1) + round_trip_seconds / 2
            if decides(probe_seconds):
                break
        return seconds

    def _time_ping(self, neighbor: int, size_bytes: int) -> float:
        """Return the seconds until a neighbour acknowledges a message; 0 on a timeout, which does not measure speed."""
        began = time.perf_counter()
        body = np.zeros(size_bytes, np.uint8)
        has_answered = self._mesh.ask(neighbor, "ping", None, self._mesh.members.timeout, Lane.SWAPS, body)
        return time.perf_counter() - began if has_answered else 0.0
