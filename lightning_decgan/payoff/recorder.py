"""Measures a worker's training, publishes the figures in its status, and logs whether the run pays."""

from __future__ import annotations

import logging
import sys
import time
from collections import defaultdict
from dataclasses import astuple, dataclass, replace

from lightning_decgan.payoff.figures import Figures, Machine, by_machine, figures_of
from lightning_decgan.payoff.summary import describe, describe_slow_line, estimate
from lightning_decgan.peers.errors import GroupBroken
from lightning_decgan.peers.membership.members import Row
from lightning_decgan.peers.membership.status import Status
from lightning_decgan.peers.rendezvous.entrance import is_first_of_machine
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.waits import Wait, count_into

_log = logging.getLogger("lightning_decgan")

_UPDATE_SECONDS = 1.0
_VERDICT_SECONDS, _VERDICT_STEPS = 60.0, 20  # the shared training before the first verdict; messages start small


@dataclass
class _Counts:
    """A worker's totals. `bits` are for each weight of the model."""

    seconds: float = 0.0
    waited_seconds: float = 0.0
    steps: int = 0
    samples: float = 0.0
    bytes_sent: int = 0
    bits: float = 0.0

    def add_change(self, before: _Counts, after: _Counts) -> None:
        for name, total in vars(self).items():
            setattr(self, name, total + getattr(after, name) - getattr(before, name))


class Recorder:
    """Keeps one worker's `Figures`, and the last ones of all workers that it has met in this `fit`."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh, self._session = mesh, mesh.session
        self._waits = dict.fromkeys(Wait, 0.0)
        self._began = time.perf_counter()
        self._batches, self._models, self._workers = 0, 0.0, 1
        self._total, self._shared = _Counts(), _Counts()
        self._timed = _Counts()  # without the first batch, which may compile the model
        self._last: _Counts | None = None  # the totals at the last update
        self._rows: dict[int, Row] = {}  # these three are by the workers' names
        self._when_met: dict[int, Figures] = {}
        self._seconds_with = defaultdict[int, float](float)
        self._partners: list[int] = []  # the other workers at the last update, if any was on another machine
        self._elsewhere: set[int] = set()  # the numbers of the workers on other machines
        self._judged_lines: set[str] = set()  # the machines whose line was judged while they joined
        self._verdict, self._verdict_seconds = "", _VERDICT_SECONDS
        self._is_speaker = self._is_closed = False

    @property
    def machines(self) -> list[Machine]:
        """The figures of each machine, also of those that have left."""
        return by_machine(self._rows.values())

    def begin(self) -> None:
        """Start the clock. Call this on the training thread."""
        self._began = time.perf_counter()
        count_into(self._waits)
        self._follow_members()

    def count_swap(self, neighbor: int, models: float, size_bytes: int, weights: int) -> None:
        """Count a swap that has carried a fraction of a model of this many weights; runs on the gossip thread."""
        if neighbor in self._elsewhere:
            self._models += models
            self._total.bytes_sent += size_bytes
            self._total.bits += 8 * size_bytes / max(weights, 1)

    def count_batch(self, samples: float, has_stepped: bool) -> None:
        """Count a trained batch; `samples` is 0 if its size is unknown."""
        self._batches += 1
        self._total.samples += samples or 1
        self._total.steps += has_stepped
        if self._last is None or time.perf_counter() - self._began - self._last.seconds >= _UPDATE_SECONDS:
            self._update(is_training=True)
            if self._shared.seconds >= self._verdict_seconds and self._shared.steps >= _VERDICT_STEPS:
                self._verdict_seconds = 2 * self._shared.seconds
                self._log_new_verdict()

    def publish_line(self, bits: float, mbit: float) -> None:
        """Tell all machines what this joining worker's line carries. On a slow line, joining takes many minutes."""
        self._mesh.note(line=[bits, mbit])
        self._judge_line(self._mesh.members.own)

    def flush(self) -> None:
        """Send the figures now, as the training may end before the next heartbeat."""
        self._update()
        if self._partners:
            self._mesh.tell()

    def close(self) -> None:
        """Stop measuring. If several machines have trained, log the figures once on each."""
        self._update()
        is_quiet = self._is_closed or isinstance(sys.exception(), GroupBroken)  # the figures would hide that line
        if not is_quiet and self._is_speaker and len(machines := self.machines) > 1:
            _log.info("%s", "\n".join(describe(machines)))
        self._is_closed = True

    def _log_new_verdict(self) -> None:
        found = estimate(machines := self.machines)
        if found is not None and found.verdict != self._verdict and self._is_speaker:
            self._verdict = found.verdict
            level = logging.INFO if found.can_pay else logging.WARNING
            _log.log(level, "%s", "\n".join(describe(machines, is_running=True)))

    def _judge_line(self, row: Row) -> None:
        """Warn once if a worker that has yet to train has found its line too slow."""
        if "line" in row.status and "figures" not in row.status and row.endpoint.machine not in self._judged_lines:
            self._judged_lines.add(row.endpoint.machine)
            if lines := describe_slow_line(row.endpoint.host, *row.status["line"]):
                _log.warning("%s", "\n".join(lines))

    def _update(self, is_training: bool = False) -> None:
        if not self._batches or self._is_closed:
            return
        now = replace(self._total, seconds=time.perf_counter() - self._began, waited_seconds=sum(self._waits.values()))
        last, self._last = self._last or now, now
        self._timed.add_change(last, now)
        if self._partners:
            self._shared.add_change(last, now)
        for name in self._partners:
            self._seconds_with[name] += now.seconds - last.seconds
        self._follow_members()
        self._mesh.note(figures=astuple(self._figures(now, is_training)))
        self._keep(self._mesh.members.own)

    def _follow_members(self) -> None:
        with self._mesh.changed:
            own, view, rows = self._mesh.members.own, self._mesh.view, [*self._mesh.members.rows.values()]
            living = [*self._mesh.members.living]
        for row in rows:
            if row.run == own.run and "figures" in row.status and figures_of(row).session == self._session:
                self._keep(row)
        active = [view.rows[worker] for worker in view.workers]
        self._elsewhere = {row.number for row in view.rows.values() if row.endpoint.machine != own.endpoint.machine}
        self._workers = max(self._workers, len({*view.workers} - self._elsewhere))
        training = [row for row in active if row.name in self._rows and row.name != own.name]
        is_shared = self._batches and any(row.number in self._elsewhere for row in training)
        self._partners = [row.name for row in training] if is_shared else []
        for name in self._partners:
            self._when_met.setdefault(name, figures_of(self._rows[name]))
        if own.status.get("over") != self._session:  # after that, workers exit in any order
            self._is_speaker = is_first_of_machine(own, active)
        for row in living if self._is_speaker else ():
            self._judge_line(row)

    def _keep(self, row: Row) -> None:
        status = row.status
        kept = Status(figures=status["figures"], site=status.get("site"), group=status.get("group"))
        self._rows[row.name] = replace(row, status=kept)

    def _figures(self, now: _Counts, is_training: bool) -> Figures:
        timed, shared = self._timed, self._shared
        others = sum(self._shared_samples(name, is_training and name in self._partners) for name in self._when_met)
        return Figures(
            session=self._session,
            workers=self._workers,
            batches=self._batches,
            samples=round(now.samples),
            seconds=round(now.seconds, 1),
            waits=[round(seconds, 1) for seconds in self._waits.values()],
            models=round(self._models, 2),
            own_rate=_ratio(timed.samples, timed.seconds - timed.waited_seconds),
            shared_seconds=round(shared.seconds, 1),
            run_rate=_ratio(shared.samples + others, shared.seconds),
            waiting=round(_ratio(shared.waited_seconds, shared.seconds), 3),
            bits=_ratio(shared.bits, shared.steps),
            mbit=_ratio(8e-6 * shared.bytes_sent, shared.seconds - shared.waited_seconds),
        )

    def _shared_samples(self, name: int, trains_on: bool) -> float:
        """Return what another worker has trained in this worker's shared time, although its reports come late."""
        first, last = self._when_met[name], figures_of(self._rows[name])
        covered = _ratio(self._seconds_with[name], last.seconds - first.seconds)
        return (last.samples - first.samples) * (covered if trains_on else min(covered, 1.0))


def _ratio(amount: float, total: float) -> float:
    """Divide and keep four digits, as each heartbeat carries the result; 0 without a total."""
    return float(f"{amount / total:.4g}") if total > 0 else 0.0
