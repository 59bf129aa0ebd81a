"""Tracks the progress of a run, which is the progress of its fastest worker.

The first worker to complete a batch sends the others a batch record: the program's counters and learning rates after
that batch. A slower worker advances its counters and schedulers to a record, and trains the next batch. So steps,
epochs and learning rates mean the same on all machines.

A message with records is lost if its link breaks. So each worker also keeps the furthest record in its status, which
the heartbeats repeat. A worker that waits for the run to reach a batch therefore learns when it has, even if no further
record is sent.

A batch is skipped only after some worker has completed it. If a program calls a collective in a batch, no worker
completes that batch before all have reached it, so such programs need no special rule.
"""

from __future__ import annotations

import itertools
import math
import random
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_decgan.peers.membership.members import Row, State
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.mesh import Mesh

Position = tuple[int, int]
"""An epoch, and how many of its batches are done."""

_SEND_SECONDS = 0.05  # the least time between two messages with records
_DELIVERY_SECONDS = 0.5  # the time within which a message is expected to reach all workers
_KEPT_RECORDS = 4096
CHOICES = 12
"""A worker that skips batches continues from one of this many latest records."""


class BatchRecord(NamedTuple):
    """A program's counters and learning rates after a batch.

    Attributes:
        epoch: the number of the epoch.
        batch: how many batches of that epoch are done.
        is_last: whether the batch is the last of its epoch.
        steps: the number of gossip steps so far.
        counts: the front end's own counters.
        schedules: how often each learning rate scheduler has stepped.
        rates: the learning rates of all parameter groups of all optimizers.
        length: the number of batches in the epoch.
        is_within_step: whether gradients are still being accumulated, so that no worker can start training here.
        values: what the program's shared attributes were set to in this step, as JSON.
        is_for_all: whether every worker must train this batch.
        is_for_first: whether the worker of rank 0 must train it.
    """

    epoch: int = 0
    batch: int = 0
    is_last: bool = False
    steps: int = 0
    counts: Sequence[int] = ()
    schedules: Sequence[int] = ()
    rates: Sequence[float] = ()
    length: float = math.inf
    is_within_step: bool = False
    values: str = ""
    is_for_all: bool = False
    is_for_first: bool = False

    @property
    def position(self) -> Position:
        """The epoch, and how many of its batches are done."""
        return self.epoch, self.batch


def _frozen(fields: Sequence[Any]) -> BatchRecord:
    """Build a record whose lists are tuples, so that it compares equal after a round trip through JSON."""
    return BatchRecord._make(tuple(field) if isinstance(field, list) else field for field in fields)


def _merged(known: BatchRecord, new: BatchRecord) -> BatchRecord:
    """Merge two workers' records of one batch, keeping the higher counts and any reason not to skip the batch."""
    record = new if (new.is_last, new.steps, new.counts) > (known.is_last, known.steps, known.counts) else known
    return record._replace(
        is_for_all=known.is_for_all or new.is_for_all, is_for_first=known.is_for_first or new.is_for_first
    )


def read_schedules(schedulers: Iterable[Any], optimizers: Iterable[Optimizer]) -> dict[str, Any]:
    """Return the fields `schedules` and `rates` of a batch record, as keyword arguments."""
    return {
        "schedules": [int(getattr(scheduler, "last_epoch", 0)) for scheduler in schedulers],
        "rates": [float(group.get("lr") or 0.0) for optimizer in optimizers for group in optimizer.param_groups],
    }


def move_schedules(schedulers: Iterable[Any], optimizers: Iterable[Optimizer], record: BatchRecord) -> None:
    """Step each scheduler up to the record's count, then set the record's learning rates.

    It does not matter who usually steps the schedulers. `ReduceLROnPlateau` is not stepped.
    """
    with warnings.catch_warnings(action="ignore"):  # torch warns that the optimizer has not stepped
        for scheduler, count in zip(schedulers, record.schedules, strict=False):
            if not isinstance(scheduler, ReduceLROnPlateau):
                for _ in range(count - getattr(scheduler, "last_epoch", count)):
                    scheduler.step()
    set_rates(optimizers, record.rates)


def set_rates(optimizers: Iterable[Optimizer], rates: Sequence[float]) -> None:
    """Set the learning rates of the optimizers' parameter groups, in order."""
    groups = (group for optimizer in optimizers for group in optimizer.param_groups)
    for group, rate in zip(groups, rates, strict=False):
        if isinstance(group.get("lr"), Tensor):
            group["lr"].fill_(rate)
        elif group.get("lr") is not None:
            group["lr"] = rate


class Clock:
    """Sends this worker's batch records, and stores the records of all workers from this worker's position on.

    Args:
        mesh: the connections to the other workers.
        on_record: gets the steps of the furthest record when records have arrived or were published. It runs on any
            thread, with the mesh's lock held.

    Attributes:
        is_shared: whether `publish` sends records by itself; otherwise they wait for a call of `flush`.
        furthest: the furthest record.
        end: the last record of the latest epoch that a worker has ended.
    """

    def __init__(self, mesh: Mesh, is_shared: bool, on_record: Callable[[int], None] = lambda steps: None) -> None:
        self._mesh, self._session, self.is_shared = mesh, mesh.session, is_shared
        self._records: dict[Position, BatchRecord] = {}
        self._unsent = deque[BatchRecord](maxlen=_KEPT_RECORDS)
        self._last_sent_time = -math.inf
        self._is_flush_scheduled = False
        self._random = random.Random()
        self._witnesses: set[int] = set()  # the names of the workers that were training when this one began to join
        self._own_record: Callable[[], BatchRecord] = BatchRecord
        self._beginnings = 0  # the calls of `begin_anew`, which the members of a group make together
        self.furthest, self.end = BatchRecord(), BatchRecord(epoch=-1)
        self._on_record = on_record
        mesh.on("batch records", self._hear_message)
        mesh.watchers.append(self.read_statuses)

    def close(self) -> None:
        """Stop following the other workers' statuses, at the end of the training."""
        with self._mesh.changed, suppress(ValueError):  # it may be closed already
            self._mesh.watchers.remove(self.read_statuses)

    def _hear_message(self, message: Message) -> None:
        session, records, beginnings = message.head
        sender = self._mesh.view.rows.get(message.worker)
        if sender is None or not self._is_abandoned(sender, beginnings):
            self.hear(session, records)

    def _is_abandoned(self, sender: Row, beginnings: int) -> bool:
        """Whether a worker's progress is not the run's, because that worker has been evicted since.

        A member of this worker's group may still look active, as the group's own calls overtake other news of it.
        """
        is_in_group = sender.name in (self._mesh.members.own.status.get("group") or ())
        return sender.state is State.JOINING or (is_in_group and beginnings < self._beginnings)

    def read_statuses(self) -> None:
        """Advance `furthest` to the furthest record in the statuses of the active workers."""
        with self._mesh.changed:
            for record in self._furthest_of_others():
                if record.position > self.furthest.position:
                    self.hear(self._session, [record])

    def _training(self) -> list[Row]:
        """Return the other active workers, except for those that wait for their first batch."""
        active = (row for row in self._mesh.members.living if row.state is State.ACTIVE)
        return [row for row in active if not row.status.get("is_waiting")]

    def _furthest_of_others(self) -> list[BatchRecord]:
        """Return the furthest record that each other active worker has published during this `fit` or `Node`."""
        published = ((row, row.status["furthest"]) for row in self._training() if row.status.get("furthest"))
        return [
            BatchRecord._make(fields)
            for row, (session, fields, beginnings) in published
            if session == self._session and not self._is_abandoned(row, beginnings)
        ]

    def begin_anew(self, own_record: Callable[[], BatchRecord]) -> None:
        """Replace all records by those in the active workers' statuses, because this worker joins the run again.

        While it was cut off, it may have trained further than the run, and in epochs of another length. `own_record`
        returns the progress of the state that this worker holds, which counts if no other worker has published any.
        All members of a group must call this.
        """
        with self._mesh.changed:
            self._own_record = own_record
            self._beginnings += 1
            self._replace_records()

    def _replace_records(self) -> None:
        with self._mesh.changed:
            self._witnesses = {row.name for row in self._training()}
            self._records, self.furthest, self.end = {}, BatchRecord(), BatchRecord(epoch=-1)
            self._unsent.clear()
            self.read_statuses()
            if not self._furthest_of_others():
                self.furthest = _frozen(self._own_record())
            self.flush()

    def drop_lost_progress(self) -> None:
        """Begin anew if all workers are gone whose progress this joining worker has followed.

        Their training has gone with them. The run goes on from this worker's copy, or from another's checkpoint.
        """
        with self._mesh.changed:
            if self._witnesses.isdisjoint(row.name for row in self._training()):
                self._replace_records()

    def hear(self, session: int, records: Iterable[Sequence[Any]]) -> None:
        """Store records and advance `furthest` and `end`; records of another session are ignored."""
        with self._mesh.changed:
            for record in (_frozen(fields) for fields in records if session == self._session):
                known = self._records.get(record.position, record)
                merged = _merged(known, record)
                self._records[record.position] = merged
                if merged.position >= self.furthest.position:
                    self.furthest = merged
                if merged.is_last and merged.position >= self.end.position:
                    self.end = merged
                if len(self._records) > _KEPT_RECORDS:
                    del self._records[next(iter(self._records))]  # the one that was stored first
            self._on_record(self.furthest.steps)

    def publish(self, record: BatchRecord, is_urgent: bool = False) -> None:
        """Publish the record of a batch that this worker has completed. Records are sent in bundles, unless urgent."""
        record = _frozen(record)
        with self._mesh.changed:
            known = self._records.get(record.position, record)
            if is_urgent or record.position > self.furthest.position or _merged(known, record) != known:
                self._unsent.append(record)
            self.hear(self._session, [record])
            self._drop_before(record.position)
            delay_seconds = 0.0 if is_urgent else self._last_sent_time + _SEND_SECONDS - time.perf_counter()
            if self.is_shared and delay_seconds <= 0:
                self.flush()
            elif self.is_shared and self._unsent and not self._is_flush_scheduled:
                self._is_flush_scheduled = True
                self._mesh.later(delay_seconds, self.flush)

    def flush(self, after: Position = (0, 0)) -> None:
        """Send the unsent records after a position, and put the furthest record into this worker's status."""
        with self._mesh.changed:
            if records := [record for record in self._unsent if record.position > after]:
                self._mesh.send_all("batch records", [self._session, records, self._beginnings])
                self._last_sent_time = time.perf_counter()
            self._unsent.clear()
            self._is_flush_scheduled = False
            self._mesh.note(furthest=[self._session, self.furthest, self._beginnings])

    def ahead(self, step_seconds: float) -> int:
        """Return a batch number so far ahead that a message sent now reaches all workers before any begins that batch.

        The number counts within the epoch of `furthest`.
        """
        delivery_steps = math.ceil(_DELIVERY_SECONDS / (step_seconds or math.inf))  # 0 if the step time is not known
        # The fastest worker is in the batch after `furthest` already, and may be about to begin the next.
        return self.furthest.batch + 2 + delivery_steps

    def at(self, position: Position) -> BatchRecord | None:
        """Return the record of a position, or None if it is not known."""
        return self._records.get(position)

    def after(self, position: Position) -> list[BatchRecord]:
        """Return the records after a position in order, and drop the records before it."""
        if self.furthest.position <= position:
            return []
        with self._mesh.changed:
            self._drop_before(position)
            return [self._records[stored] for stored in sorted(self._records) if position < stored]

    def _drop_before(self, position: Position) -> None:
        for passed in [stored for stored in self._records if stored < position]:
            del self._records[passed]

    def choose(
        self, position: Position, may_skip: Callable[[BatchRecord], bool], is_awaited: bool
    ) -> list[BatchRecord]:
        """Return the records of the batches that a worker at `position` should skip.

        The worker continues from one of the latest records, chosen at random. A worker at half speed that always took
        the latest would see only even batches, and might train only one player of a GAN.

        Args:
            position: the worker's position.
            may_skip: tells whether the batch of a record may be skipped.
            is_awaited: whether others are waiting for the worker, in which case it skips as far as it can.
        """
        ahead = self.after(position)
        skippable = [*itertools.takewhile(may_skip, ahead)]
        # The worker may skip only so many batches that it continues at the start of an optimizer step.
        counts = [0, *(count for count, record in enumerate(skippable, start=1) if not record.is_within_step)]
        is_in_a_hurry = is_awaited or len(skippable) < len(ahead)
        skip_count = counts[-1] if is_in_a_hurry else self._random.choice(counts[-CHOICES:])
        return skippable[:skip_count]
