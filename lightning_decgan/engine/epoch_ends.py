"""Finds the last batch of an epoch when no worker knows it in advance. The worker with the most batches decides it.

No message is sent until one worker has reached the end of its batches. From then on the others report their progress.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.progress.clock import Clock, Position
from lightning_decgan.peers.membership.status import Status


class _Progress(NamedTuple):
    """The batch that a worker has reached, and whether it is its last. The defaults mean that it has reported none."""

    session: int = -1
    epoch: int = -1
    batch: int = 0
    is_last: bool = False

    @property
    def epoch_id(self) -> tuple[int, int]:
        """The number of the `fit` call (the session) and the epoch in it. Later epochs compare as greater."""
        return self.session, self.epoch


class Ends:
    """Tracks at which batch each worker's epoch ends.

    Args:
        topic: the key under which each worker publishes its progress in its status.
        connection: the other workers.
        clock: this worker's `Clock`, which holds the batch records (the counters after each batch).
        sends_records: whether a worker that has reached its end needs those records, to follow the others. If the
            clock has kept them back, they are sent then.

    Attributes:
        is_near: whether some worker has reached its end in the epoch of the last call of `note`.
    """

    def __init__(
        self,
        topic: Literal["fetched", "begun", "shrunk"],
        connection: Connection,
        clock: Clock,
        sends_records: bool = False,
    ) -> None:
        self._sends_records = sends_records
        self._topic, self._mesh, self._clock = topic, connection._mesh, clock
        self._own = _Progress()
        self.is_near = False
        self._mesh.watchers.append(self._follow)

    def close(self) -> None:
        """Stop watching the other workers' statuses, at the end of the training."""
        with self._mesh.changed:
            self._mesh.watchers.remove(self._follow)

    def has_noted(self, epoch: int) -> bool:
        """Whether `note` was called in this epoch."""
        return self._own.epoch_id == (self._mesh.session, epoch)

    def note(self, epoch: int, batch: int, is_last: bool) -> None:
        """Record that this worker has reached `batch` of the epoch; `is_last` says that it has no more batches."""
        with self._mesh.changed:
            self.is_near &= self.has_noted(epoch)
            self._own = _Progress(self._mesh.session, epoch, batch, is_last)
            if is_last or self.is_near:
                self._publish()
            self._follow()

    def is_told(self, epoch: int) -> bool:
        """Whether any worker has reported the end of its batches in this epoch."""
        epoch_id = self._mesh.session, epoch
        reports = self._progress_of(self._mesh.view.workers).values()
        return any(theirs.epoch_id == epoch_id and theirs.is_last for theirs in reports)

    def have_ended(self, epoch: int, batch: int, workers: Iterable[int]) -> list[bool]:
        """Return, for each of these workers, whether it has reported that it has no batch after `batch`."""
        epoch_id = self._mesh.session, epoch
        reports = self._progress_of(workers).values()
        return [theirs.epoch_id == epoch_id and theirs.is_last and theirs.batch <= batch for theirs in reports]

    def goes_on(self, batch: int, workers: Callable[[], Iterable[int]]) -> bool:
        """Wait until it is known whether any of these workers has a batch after this one, and return that."""
        own = self._own

        def has_next_batch(theirs: _Progress) -> bool:
            if theirs.epoch_id != own.epoch_id:
                return False
            return theirs.batch > batch or (theirs.batch == batch and not theirs.is_last)

        def is_before_end(theirs: _Progress) -> bool:
            return theirs.epoch_id < own.epoch_id or (theirs.epoch_id == own.epoch_id and not theirs.is_last)

        def has_more() -> bool:
            reports = self._progress_of(workers()).values()
            is_next_trained = self._clock.at((own.epoch, batch + 1)) is not None
            return is_next_trained or any(map(has_next_batch, reports))

        def unfinished() -> list[int]:
            return [worker for worker, theirs in self._progress_of(workers()).items() if is_before_end(theirs)]

        self._mesh.wait(lambda: has_more() or not unfinished(), unfinished, "to come to the end of their data")
        return has_more()

    def _publish(self) -> None:
        status: Status = {}
        status[self._topic] = [*self._own]
        self._mesh.tell(**status)

    def _progress_of(self, workers: Iterable[int]) -> dict[int, _Progress]:
        statuses = self._mesh.statuses(workers)
        return {worker: _Progress(*status.get(self._topic, [])) for worker, status in statuses.items()}

    def _follow(self) -> None:
        """Start publishing this worker's progress as soon as another worker has reached its end."""
        has_noted_nothing = self._own == _Progress()
        if has_noted_nothing or self.is_near:
            return
        for row in self._mesh.members.living:
            theirs = _Progress(*row.status.get(self._topic, []))
            if theirs.epoch_id == self._own.epoch_id and theirs.is_last:
                self.is_near = True
                if self._sends_records and not self._clock.is_shared:
                    self._clock.flush(after=(theirs.epoch, theirs.batch))
                self._publish()
                return


def wait_for_record(connection: Connection, clock: Clock, position: Position, is_awaited: bool) -> None:
    """Wait until another worker has trained a batch that this one lacks, or cannot do so while this one waits.

    `is_awaited` says whether the others need this worker in their collectives.
    """
    mesh, (_, batch) = connection._mesh, position
    # When each worker was first seen waiting in a collective. Its batch record may still be on its way then.
    waiting_since: dict[int, float] = {}

    def others() -> list[int]:
        return [worker for worker in connection.world.present() if worker != mesh.worker]

    def is_done_waiting() -> bool:
        if clock.at(position) is not None:
            return True
        for worker, what in connection.collectives.awaited.items():
            if not is_awaited:
                return True
            if time.perf_counter() - waiting_since.setdefault(worker, time.perf_counter()) > mesh.members.timeout:
                raise RuntimeError(
                    f"{mesh.label(worker)} called {what} in batch {batch}, but {mesh.label()} has no more data in"
                    " this epoch. With collectives in its batches, each worker needs equally many."
                )
        return not others()

    mesh.wait(is_done_waiting, others, "to train on")
