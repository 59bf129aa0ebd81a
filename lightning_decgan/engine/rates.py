"""Keeps a worker that has joined at the run's learning rates, whatever its script has planned.

A joining worker gets the state of the schedulers, and its script is told the world size with which the run began. That
is enough for most scripts. But a plan in a closure may rest on anything, such as this machine's batch size. So the
worker compares its rates with those of the oldest worker. Once they differ, it uses the last ones that it has heard.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.progress.clock import BatchRecord, Position, set_rates

_KEPT_BATCHES = 256
_TOLERANCE = 1e-4


class RunsRates:
    """Publishes this worker's learning rates, and replaces them if they are not the run's."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._mesh = engine, engine.connection._mesh
        self._own: dict[Position, Sequence[float]] = {}
        self._heard: dict[Position, Sequence[float]] = {}
        self._followed: Sequence[float] = ()  # empty while the script's own rates are used
        self._has_joined = False

    def note_join(self) -> None:
        """Compare the rates from now on, because this worker has joined the run late."""
        self._has_joined = True

    def after_batch(self, record: BatchRecord) -> BatchRecord:
        """Compare the rates after a batch that this worker has trained, and return its record with the run's."""
        if self._has_joined:
            self._compare(record)
        if self._followed:
            self.apply()
            record = record._replace(rates=self._followed)
        self._mesh.note(rates=[self._mesh.session, *record.position, record.rates])
        return record

    def follow_leader(self) -> None:
        """Use the same rates as the leader of this worker's group. All members must call this before a batch."""
        if self._has_joined:
            self._followed = self._engine.group.ask("a comparison of learning rates", lambda: self._followed)

    def apply(self) -> None:
        """Overwrite the rates that the script has set, if they have been found to differ."""
        if self._followed:
            set_rates(self._engine._parts.optimizers.given, self._followed)

    def _compare(self, record: BatchRecord) -> None:
        mesh, view = self._mesh, self._mesh.view
        oldest = min(view.workers, key=lambda worker: view.rows[worker].since, default=mesh.worker)
        if oldest == mesh.worker:  # from now on this worker's plan is the run's
            self._followed = ()
            return
        self._own[record.position] = record.rates
        session, epoch, batch, rates = mesh.statuses([oldest]).get(oldest, {}).get("rates") or (None, 0, 0, ())
        if session == mesh.session:
            self._heard[epoch, batch] = rates
        if (known := self._engine.clock.at(record.position)) is not None:
            self._heard.setdefault(record.position, known.rates)
        latest = max((position for position in self._heard if position <= record.position), default=None)
        if latest is not None:
            heard, own = self._heard[latest], self._own.get(latest, ())
            pairs = zip(own, heard, strict=False)
            if self._followed or not all(math.isclose(*pair, rel_tol=_TOLERANCE) for pair in pairs):
                self._followed = heard
                detail = (
                    f"this machine's script has planned the learning rates {[*own]} where the run has {[*heard]}, so"
                    " it follows the run's while an older worker is there"
                )
                self._engine.events.add_once("rates", record.steps, None, detail)
        for kept in (self._own, self._heard):
            while len(kept) > _KEPT_BATCHES:
                del kept[next(iter(kept))]
