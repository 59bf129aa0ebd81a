"""Gives one worker of a script for torchrun the mean of all, whatever the others do at that time.

Often rank 0 alone validates or saves. It then calls the others to a mean, and names the number of its training passes.
Each comes when it has done as many and begins the next, waits for anything, or wants the mean itself. So ranks that
validate after the same step get the same model. Only the leaders of groups meet, and each passes the result on.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.driver import hidden_from_autograd
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.utils.temporary import changed

_CALL, _MEAN = "call to a mean", "mean"


class _Call(NamedTuple):
    """A call to the mean of this `number`, from a worker that has done so many training passes and collectives."""

    session: int
    number: int
    passes: int
    collectives: int


class ScriptMeans:
    """One worker's part in these means.

    Attributes:
        has_ended: whether the script has ended on this worker, which then comes to any mean at once.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine, self._consensus = engine, engine.consensus
        self._mesh, self._collectives = engine.peers.mesh, engine.peers.collectives
        self.has_ended = self._is_busy = False
        self._thread = threading.current_thread()
        self._passes = self._means = 0
        self._call: _Call | None = None  # another leader's
        self._followers: list[Message] = []  # the calls of this leader's followers
        self._latest: dict[str, Tensor] | None = None  # the mean, as long as no training has followed it
        self._is_decided = False  # whether `apply` has done its work since the last training
        self._mesh.on(_CALL, self._hear)
        self._mesh.errand = self._errand

    def close(self) -> None:
        """Come to no more means."""
        self._mesh.errand = lambda: None

    def before_training(self, is_new_pass: bool) -> None:
        """Give the networks their own weights back. Call this before a pass with gradients, and before a step."""
        if is_new_pass and self._is_called(self._passes):
            self._take()
        if self._latest is not None:
            self._unseen(self._consensus.restore)
            self._consensus.forget()
        self._latest, self._is_decided = None, False
        self._passes += is_new_pass

    def note_equal_weights(self) -> None:
        """Note that all workers have just been given their mean for good, and need none before they train again."""
        self._is_decided = True

    def apply(self) -> None:
        """Give the networks the mean of all workers, unless the script has just loaded weights of its own."""
        if self._is_decided or self._is_busy or threading.current_thread() is not self._thread:
            return
        self._is_decided = True
        if self._has_loaded_weights():
            return
        if not self._engine.group.is_leader:
            self._fetch_from_leader()
        elif self._latest is None:
            self._take()
        if self._latest:
            self._unseen(self._consensus.apply)

    def _has_loaded_weights(self) -> bool:
        with self._engine.gossiper.reloads.updating():
            return self._engine.gossiper.reloads.is_reloaded_now()

    def _unseen(self, change: Callable[[], None]) -> None:
        """Change the weights, without that counting as a load, or spoiling a backward pass."""
        with (
            self._engine.gossiper.reloads.updating(),
            hidden_from_autograd(self._consensus.inventory.tensors().values()),
        ):
            change()

    def _own_call(self) -> _Call:
        return _Call(self._mesh.session, self._means + 1, self._passes, self._collectives.meetings)

    def _take(self) -> None:
        """Call the other leaders, and compute the mean with them."""
        engine, was_applied = self._engine, self._consensus.is_applied
        leaders = sorted({*engine.roster.leaders.values()})
        calls = self._open_calls()
        for worker in {*leaders} - {self._mesh.worker}:
            self._mesh.send(worker, _CALL, min(calls, default=self._own_call())._replace(number=self._means + 1))
        self._unseen(self._consensus.restore)
        with changed(self, _is_busy=True), changed(self._collectives, everybody=leaders):
            self._unseen(engine.take_average)
        with self._mesh.changed:
            self._means += 1
            self._call, self._latest = None, self._consensus.export()
            self._answer_followers()
        if was_applied:
            self._unseen(self._consensus.apply)

    def _fetch_from_leader(self) -> None:
        mesh, leader = self._mesh, self._engine.group.workers[0]
        inbox = mesh.inbox[_MEAN]
        inbox.clear()
        mesh.send(leader, _CALL, self._own_call())
        mesh.wait(lambda: inbox or leader not in mesh.view.workers, lambda: [leader], "to pass the mean on")
        self._latest = unpack(inbox.popleft().body) if inbox else {}
        self._consensus.adopt(self._latest)

    # ---- the calls of others ----

    def _hear(self, message: Message) -> None:
        call = _Call(*message.head)
        if call.session != self._mesh.session:
            return
        if message.worker in self._engine.group.workers:
            self._followers.append(message)
            self._answer_followers()
        elif call.number > self._means:
            self._call = max(call, self._call or call)

    def _open_calls(self) -> list[_Call]:
        with self._mesh.changed:
            return [*filter(None, [self._call]), *(_Call(*message.head) for message in self._followers)]

    def _is_called(self, passes: int) -> bool:
        return any(call.passes <= passes for call in self._open_calls())

    def _errand(self) -> Callable[[], None] | None:
        """Return `_take` if this worker waits for something, and cannot get any nearer to a caller's position."""
        if self._is_busy or threading.current_thread() is not self._thread:
            return None
        collectives = self._collectives
        is_in_later_collective = collectives.count % 2 and any(
            call.collectives <= collectives.meetings for call in self._open_calls()
        )
        is_due = self._is_called(self._passes - 1) or is_in_later_collective or (self.has_ended and self._open_calls())
        return self._take if is_due else None

    def _answer_followers(self) -> None:
        """Send the mean to the followers that ask for it, if this leader has it. Call this with the lock held."""
        if self._latest is None:
            return
        asking = [
            message for message in self._followers if self.has_ended or _Call(*message.head).passes <= self._passes
        ]
        self._followers = [message for message in self._followers if all(message is not each for each in asking)]
        if asking:  # packing a model takes too long for the thread that sends heartbeats
            threading.Thread(target=self._send, args=(asking, self._latest), name="mean").start()

    def _send(self, followers: list[Message], means: dict[str, Tensor]) -> None:
        body: np.ndarray = pack(means)
        for follower in followers:
            self._mesh.send(follower, _MEAN, None, body)
