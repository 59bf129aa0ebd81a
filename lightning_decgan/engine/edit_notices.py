"""Sends the other workers the changes that hooks have made to the first worker's model (`averaging/edits.py`)."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from lightning_decgan.engine.connection import Connection
from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.averaging.edits import Edits
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.link import Lane

_BULK_BYTES = 1 << 16  # a larger notice is sent at low priority, so that it does not delay control messages
_UNPROMISED_SECONDS = 10.0  # the wait for a notice that was not promised, once another worker has begun the epoch


class Notices:
    """Sends or applies a notice of the first worker's changes before the first batch of each epoch.

    If the workers run in lockstep, the first worker can promise a notice for the next epoch, and the others wait for
    it. Otherwise a worker waits if its own hooks have changed the model, as the notice will replace that.
    """

    def __init__(self, engine: Engine, edits: Edits, has_epoch_hooks: Callable[[], bool]) -> None:
        self._mesh, self._world = engine.connection._mesh, engine.connection.world
        self._engine = engine
        self._edits, self._has_epoch_hooks = edits, has_epoch_hooks
        parts = engine._parts
        self._sharing = parts.sites.sharing_in_training(parts.sharing.declarations.module)
        self._may_wait = not engine.plan.shares_progress and parts.settings.max_delay == 0
        # The worker that has promised a notice for the next epoch, if any.
        self._promised_by = None if self._world.is_outside else self._world.workers[0]
        self._is_joining = self._world.is_outside  # then the notice of its first epoch may have been sent without it
        self._is_due = True  # whether the next batch is the first of an epoch

    def end_epoch(self) -> None:
        """Make a notice due before the next batch."""
        self._is_due = True

    @property
    def is_due_each_epoch(self) -> bool:
        """Whether the model has buffers or the user has written epoch hooks, so that any epoch may bring changes."""
        return self._edits.has_buffers or self._has_epoch_hooks()

    def exchange(self, epoch: int) -> None:
        """Before each batch, send a notice if this is the first worker and one is due, and apply those received."""
        mesh = self._mesh
        inbox = mesh.inbox["edits"]
        this_epoch = [mesh.session, epoch]
        is_due, self._is_due = self._is_due, False
        is_joining, self._is_joining = self._is_joining, False
        if is_due and self._world.is_first and len(mesh.view.rows) > 1:
            notice = self._edits.make_notice(self._sharing)
            promises_next = self._may_wait and self.is_due_each_epoch
            if notice or self.is_due_each_epoch or self._promised_by == mesh.worker:
                body = pack(notice)
                lane = Lane.BULK if len(body) > _BULK_BYTES else Lane.CONTROL
                mesh.send_all("edits", [this_epoch, promises_next], body, lane)
            self._promised_by = mesh.worker if promises_next else None
        elif is_due and (first := self._promised_by) is not None and first != mesh.worker:
            self._wait_for(first, this_epoch, lambda _: False)
        elif is_due and self._edits.has_edits and not (self._world.is_first or is_joining):
            self._wait_for(self._world.workers[0], this_epoch, partial(self._is_overdue, epoch))
        while inbox and _epoch_of(inbox[0]) <= this_epoch:
            message = inbox.popleft()
            (session, _), promises_next = message.head
            if session == mesh.session:
                self._promised_by = message.worker if promises_next else None
                self._edits.follow(unpack(message.body), self._sharing)

    def _is_overdue(self, epoch: int, seconds: float) -> bool:
        """Whether a notice that was not promised may be lost. At equal pace, the first worker's hooks may take long."""
        has_begun = self._engine.plan.may_skip or self._engine.clock.furthest.epoch >= epoch
        return seconds > self._mesh.world_timeout / 2 or (has_begun and seconds > _UNPROMISED_SECONDS)

    def _wait_for(self, first: int, epoch: list[int], is_overdue: Callable[[float], bool]) -> None:
        mesh, began = self._mesh, time.perf_counter()

        def is_done_waiting() -> bool:
            has_come = any(_epoch_of(message) >= epoch for message in mesh.inbox["edits"])
            return has_come or first not in mesh.view.workers or is_overdue(time.perf_counter() - began)

        mesh.wait(is_done_waiting, lambda: [first], "to begin an epoch")


def drop_notices(connection: Connection) -> None:
    """Drop the notices that have arrived, because this worker has copied a model that includes their changes."""
    connection._mesh.inbox["edits"].clear()


def _epoch_of(notice: Message) -> list[int]:
    """Return when a notice was sent: the number of the `fit` call (the session), and the epoch in it."""
    session_and_epoch, _ = notice.head
    return session_and_epoch
