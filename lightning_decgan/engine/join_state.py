"""Sends a joining worker its join state: the exact training state at the first batch in which it takes part.

The worker's copy of the training (`gossip/joining/`) is some steps old by then. Gossip corrects the weights. But
the counters, the attributes of the user's objects, the state of checkpoint callbacks and the plan of the epoch must be
exactly those of the other workers. So each worker that reaches that batch sends them, and the joining worker uses the
first join state that arrives.

The others may learn of that batch too late, when they are already in a collective. There they wait for the worker, and
cannot send the state. The worker then announces a later first batch, which lets them go on.

Of a group only the leader sends or gets a join state, and it passes it on.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.peers import RunEnded
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.transport.dispatcher import Message

_WHAT = "the wait for a join state"
_ASK_SECONDS = 2.0  # after this long, a joining worker asks again, as a broken link may have lost its join state


class JoinStates:
    """Sends join states to joining workers, and waits for this worker's own join state.

    Args:
        engine: this worker's engine, which must not have joined yet.
        describe: returns what a newcomer needs, as plain values and tensors.
    """

    def __init__(self, engine: Engine, describe: Callable[[], dict[str, Any]]) -> None:
        self._engine, self._describe = engine, describe
        self._mesh, self._world = engine.connection._mesh, engine.connection.world
        self._since = self._mesh.members.own.since  # a worker announces a new first batch each time it joins
        self._known = self._members()
        self._sent: dict[int, tuple[Any, np.ndarray]] = {}  # the head and body of the message to each newcomer
        self._mesh.on("join state again", self._send_again)

    @property
    def is_due(self) -> bool:
        """Whether this worker has joined, and has yet to `wait` for its join state."""
        return self._mesh.members.own.since != self._since

    def send_to_newcomers(self) -> bool:
        """Send a join state to each worker that takes part from the current batch on; return whether there is one."""
        members = self._members()
        newcomers = [worker for worker, since in members.items() if self._known.get(worker) != since]
        self._known = members
        self._sent = {worker: join_state for worker, join_state in self._sent.items() if worker in members}
        if self._world.is_outside or not self._engine.group.is_leader:
            return bool(newcomers)
        for worker in {*newcomers} & {*self._engine.roster.leaders.values()}:
            if worker != self._mesh.worker and members[worker] > self._since:
                self._sent[worker] = [*members[worker]], pack(self._describe())
                self._mesh.send(worker, "join state", *self._sent[worker])
        return bool(newcomers)

    def wait(self) -> dict[str, Any] | None:
        """Wait for this worker's join state and return it; None if no worker is left to send one.

        Raises:
            RunEnded: the training has ended before this worker's first batch.
        """
        mesh, group, swaps = self._mesh, self._engine.group, self._engine.connection._peers.swaps
        inbox = mesh.inbox["join state"]
        asked = time.perf_counter()

        def earlier_workers() -> list[int]:
            """Return the workers that take part from an earlier batch than this one, and so can send the state."""
            since, rows = mesh.members.own.since, mesh.view.rows
            return [worker for worker in mesh.view.workers if rows[worker].since < since]

        def is_done_waiting() -> bool:
            with mesh.changed:
                # Drop join states for a first batch that this worker has since replaced with another.
                while inbox and tuple(inbox[0].head) != mesh.members.own.since:
                    inbox.popleft()
                return bool(inbox) or not earlier_workers() or is_over(mesh)

        def is_in_vain() -> bool:
            """Ask for the join state again if that is due, and return whether the others can no longer send one."""
            nonlocal asked
            if time.perf_counter() - asked < _ASK_SECONDS:
                return False
            asked = time.perf_counter()
            mesh.send_all("join state again", None)
            return any(worker in self._engine.connection.collectives.awaited for worker in earlier_workers())

        def should_wake() -> bool:
            # The others may take a mean before they come here, and for that they wait for the answers to their swaps.
            swaps.close()
            return is_done_waiting() or is_in_vain()

        self._engine.between_batches()  # this pauses while there are too few workers
        while not group.decide(_WHAT, is_done_waiting):
            purpose = "to come to this worker's first batch"
            self._engine.wait(should_wake, earlier_workers, purpose)
            if not group.decide(_WHAT, is_done_waiting):
                self._engine._joiner.announce_first_batch()
        swaps.open(has_rounds=False)
        if group.decide(_WHAT, lambda: not inbox and is_over(mesh)):
            self._engine.end()
            raise RunEnded("the training has ended before this worker could take part")
        self._since = mesh.members.own.since
        return group.share(_WHAT, unpack(inbox.popleft().body) if inbox else None)

    def go_on_alone(self) -> BatchRecord:
        """Return the furthest record that is known, and take part from its epoch on. Call this if `wait` gave None."""
        mesh, clock = self._mesh, self._engine.clock
        own_record = self._engine._joiner.own_record()
        clock.drop_lost_progress()
        furthest = BatchRecord._make(self._engine.group.decide("a look at the run", lambda: clock.furthest))
        record = furthest if furthest.position > own_record.position else own_record
        if record.is_last:
            record = record._replace(epoch=record.epoch + 1, batch=0, is_last=False)
        mesh.update(since=min(mesh.members.own.since, (mesh.session, record.epoch, 0)))
        self._since = mesh.members.own.since
        return record

    def _members(self) -> dict[int, tuple[int, ...]]:
        """Return the current workers, each with the batch from which it takes part."""
        rows = self._mesh.view.rows
        return {worker: rows[worker].since for worker in self._world.workers if worker in rows}

    def _send_again(self, request: Message) -> None:
        if request.worker in self._sent:
            self._mesh.send(request, "join state", *self._sent[request.worker])
