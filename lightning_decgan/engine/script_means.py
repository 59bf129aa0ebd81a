"""Gives one worker of a script for torchrun the mean of all, whatever the others do at that time.

Often rank 0 alone validates or saves. It then calls the others to a mean, and names its position in the script. Each
comes when it has got as far and begins the next training pass, waits for anything, or wants the mean itself. So ranks
that validate after the same step get the same model. If the script does none of that for a while, as when it waits for
rank 0's file, a thread comes in its place. Only the leaders of groups meet, and each passes the result on.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

import numpy as np
from torch import Tensor

from lightning_decgan.engine.core import Engine
from lightning_decgan.engine.pending_passes import hidden_from_autograd
from lightning_decgan.peers import PeerError
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.utils.temporary import changed

_CALL, _MEAN = "call to a mean", "mean"


_IDLE_SECONDS = 1.0  # after this time a thread answers a call

_log = logging.getLogger("lightning_decgan")


class _Position(NamedTuple):
    """The script's collectives so far, the steps since the last one, and the training passes since either."""

    collectives: int
    steps: int = 0
    passes: int = 0


class _Call(NamedTuple):
    """A call to the mean of this `number`."""

    session: int
    number: int
    position: _Position

    @classmethod
    def of(cls, message: Message) -> _Call:
        session, number, position = message.head
        return cls(session, number, _Position(*position))


class ScriptMeans:
    """One worker's part in these means."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._consensus = engine, engine.consensus
        self._mesh, self._collectives = engine.connection._mesh, engine.connection.collectives
        self._has_ended = self._is_busy = self._is_closed = self._is_between_steps = False
        self._thread, self._pid = threading.current_thread(), os.getpid()
        self._has_turn: threading.Thread | None = None
        self._counted, self._means = _Position(self._collectives.meetings), 0
        self._call: _Call | None = None  # another leader's
        self._followers: list[Message] = []  # the calls of this leader's followers
        self._latest: dict[str, Tensor] | None = None  # the mean, as long as no training has followed it
        self._is_decided = False  # whether `apply` has done its work since the last training
        self._mesh.on(_CALL, self._hear)
        self._until_closed = ExitStack()
        self._until_closed.enter_context(changed(self._mesh, errand=self._errand))

    def end_script(self) -> None:
        """Come to any mean at once from now on, because the script has ended on this worker."""
        self._has_ended = True

    def close(self) -> None:
        """Come to no more means."""
        with self._turn():
            self._until_closed.close()
            self._is_closed = True

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Wait until no other thread works on a mean, and keep them out within the block."""
        news, thread = self._mesh.changed, threading.current_thread()
        with news:
            news.wait_for(lambda: self._has_turn in (None, thread))
            before, self._has_turn = self._has_turn, thread
        try:
            yield
        finally:
            with news:
                self._has_turn = before
                news.notify_all()

    def before_training(self, is_new_pass: bool) -> None:
        """Give the networks their own weights back. Call this before a pass with gradients, and before a step."""
        with self._turn():
            self._is_between_steps = False
            if is_new_pass:
                self._come_if_called()
            if self._latest is not None:
                self._unseen(self._consensus.restore)
                self._consensus.forget()
            self._latest, self._is_decided = None, False
            position = self._position
            self._counted = position._replace(passes=position.passes + is_new_pass)

    def before_gossip(self) -> None:
        """Note that the engine is about to end a step, perhaps one that only other members of the group have run."""
        self._is_between_steps = False

    def count_step(self) -> None:
        """Note that all optimizers have stepped, and that the step's gossip has begun."""
        position = self._position
        self._counted = _Position(position.collectives, position.steps + 1)

    def after_step(self) -> None:
        """Note that the script goes on after a step."""
        self._is_between_steps = True

    def is_script_between_steps(self) -> bool:
        """Whether the caller is the script's own code, after a step and before the next training pass."""
        return self._is_between_steps and self._is_in_script and self._has_turn is not self._thread

    @property
    def _position(self) -> _Position:
        return max(self._counted, _Position(self._collectives.meetings))

    def note_equal_weights(self) -> None:
        """Note that all workers have just been given their mean for good, and need none before they train again."""
        self._is_decided = True

    def apply(self) -> None:
        """Give the networks the mean of all workers, unless the script has just loaded weights of its own."""
        if not self._is_in_script:
            return
        with self._turn():
            if self._is_decided or self._is_busy:
                return
            self._is_decided = True
            if self._has_loaded_weights():
                return
            try:
                if not self._engine.group.is_leader:
                    self._fetch_from_leader()
                elif self._latest is None:
                    self._take()
            except PeerError as error:  # a script that saves in `finally` must not lose its model too
                _log.warning("there is no mean any more, so the script goes on with this worker's weights: %s", error)
            if self._latest:
                self._unseen(self._consensus.apply)

    @property
    def _is_in_script(self) -> bool:
        """Whether this is the script's own thread, and not its copy in a forked process."""
        return threading.current_thread() is self._thread and os.getpid() == self._pid

    def _has_loaded_weights(self) -> bool:
        with self._engine._parts.gossiper.reloads.updating():
            return self._engine._parts.gossiper.reloads.is_reloaded_now()

    def _unseen(self, change: Callable[[], None]) -> None:
        """Change the weights, without that counting as a load, or spoiling a backward pass."""
        with (
            self._engine._parts.gossiper.reloads.updating(),
            hidden_from_autograd(self._consensus.inventory.tensors().values()),
        ):
            change()

    def _own_call(self) -> _Call:
        return _Call(self._mesh.session, self._means + 1, self._position)

    def _take(self) -> None:
        """Call the other leaders, and compute the mean with them."""
        engine, was_applied = self._engine, self._consensus.is_applied
        leaders = sorted({*engine.roster.leaders.values()})
        calls = self._open_calls()
        for worker in {*leaders} - {self._mesh.worker}:
            self._mesh.send(worker, _CALL, min(calls, default=self._own_call())._replace(number=self._means + 1))
        self._unseen(self._consensus.restore)
        with changed(self, _is_busy=True), self._collectives.only_among(leaders):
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
        call = _Call.of(message)
        if call.session != self._mesh.session:
            return
        if message.worker in self._engine.group.workers:
            self._followers.append(message)
            self._answer_followers()
        elif call.number > self._means:
            self._call = max(call, self._call or call)
        threading.Thread(target=self._come_if_idle, name="mean", daemon=True).start()

    def _open_calls(self) -> list[_Call]:
        with self._mesh.changed:
            return [*filter(None, [self._call]), *map(_Call.of, self._followers)]

    def _is_called(self) -> bool:
        return any(self._has_ended or call.position <= self._position for call in self._open_calls())

    def _come_if_called(self) -> None:
        with self._turn():
            if self._is_called():
                self._take()

    def _errand(self) -> Callable[[], None] | None:
        """Return what the script's thread must do while it waits for something else."""
        return self._come_if_called if self._has_turn is None and self._is_in_script and self._is_called() else None

    def _come_if_idle(self) -> None:
        with suppress(PeerError):  # the script's thread will notice that too
            while self._open_calls() and not self._is_closed:
                time.sleep(_IDLE_SECONDS)
                with self._turn():
                    if self._is_between_steps and not self._is_closed:
                        self._come_if_called()

    def _answer_followers(self) -> None:
        """Send the mean to the followers that ask for it, if this leader has it. Call this with the lock held."""
        if self._latest is None:
            return
        asking = [
            message for message in self._followers if self._has_ended or _Call.of(message).position <= self._position
        ]
        self._followers = [message for message in self._followers if all(message is not each for each in asking)]
        if asking:  # packing a model takes too long for the thread that sends heartbeats
            threading.Thread(target=self._send, args=(asking, self._latest), name="mean").start()

    def _send(self, followers: list[Message], means: dict[str, Tensor]) -> None:
        body: np.ndarray = pack(means)
        for follower in followers:
            self._mesh.send(follower, _MEAN, None, body)
