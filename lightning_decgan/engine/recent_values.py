"""Reduces a step's value that was logged with `sync_dist=True`, at the time that the program reads it.

DDP reduces such a value in every step, which would add the line's delay to each. Here a worker only keeps its recent
values, and one that needs a result asks the others for theirs. That is no collective, so a single rank may do it.
"""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from lightning_decgan.engine.collective_calls import combine_values
from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.gossip.tensors.device import needs_training_thread
from lightning_decgan.peers.transport.dispatcher import Message

_QUESTION, _ANSWER = "a logged value?", "a logged value"
_KEPT_VALUES = 256  # of each name


@dataclass
class Logged:
    """A value of this worker.

    Attributes:
        when: the session, the epoch, the batch, and how often that batch has logged this name before.
        workers: those who took part in that batch.
        reduced: the result, once it has been asked for.
    """

    token: str
    when: tuple[int, ...]
    value: Tensor
    operation: Any
    workers: Sequence[int]
    reduced: Tensor | None = None


class RecentValues:
    """Keeps this worker's recent values, and answers the other workers' questions for them.

    The latest object of a process gets all questions. So make it before a collective that precedes the first batch: a
    faster worker's question would otherwise go to an earlier one, which never gets the value.
    """

    def __init__(self, connection: Connection) -> None:
        self._world, self._mesh = connection.world, connection._mesh
        self._kept = defaultdict[str, deque[Logged]](lambda: deque(maxlen=_KEPT_VALUES))
        self._passed: tuple[int, ...] = ()  # the last batch in which this worker will log nothing more
        self._questions: list[Message] = []  # for values that are still to come
        self._mesh.on(_QUESTION, self._hear)

    def add(self, name: str, value: Tensor, operation: Any, position: tuple[int, int]) -> Logged:
        """Keep a value of the batch at `position`, which is an epoch and a batch in it."""
        token, batch = token_for(name), (self._mesh.session, *position)
        value = value.detach().cpu() if needs_training_thread(value.device) else value.detach()
        with self._mesh.changed:
            kept = self._kept[token]
            count = kept[-1].when[-1] + 1 if kept and kept[-1].when[:-1] == batch else 0
            kept.append(Logged(token, (*batch, count), value, operation, self._world.present()))
            self._hear_again()
            return kept[-1]

    def pass_batch(self, position: tuple[int, int]) -> None:
        """Note that this worker logs nothing more up to the batch at `position`."""
        with self._mesh.changed:
            self._passed = self._mesh.session, *position
            self._hear_again()

    def reduce(self, logged: Logged) -> Tensor:
        """Return a value reduced over the workers that have logged it too. This waits for them once."""
        if logged.reduced is None:
            values = self._ask(logged) | {self._mesh.worker: float(logged.value)}
            parts = [value for _, value in sorted(values.items()) if value is not None]  # in one order on all workers
            logged.reduced = combine_values(parts, logged.operation)
        return logged.reduced

    def _ask(self, logged: Logged) -> dict[int, float | None]:
        mesh, inbox, question = self._mesh, self._mesh.inbox[_ANSWER], [logged.token, *logged.when]
        asked: dict[int, object] = {}  # with the state of each connection, which loses messages if it breaks

        def answers() -> dict[int, float | None]:
            return {message.worker: message.head[1] for message in inbox if message.head[0] == question}

        def missing() -> set[int]:
            return {*logged.workers}.intersection(mesh.view.workers) - {mesh.worker, *answers()}

        def have_answered() -> bool:
            for worker in missing():
                if asked.get(worker, False) != (connection := mesh.connection_to(worker)):
                    asked[worker] = connection
                    mesh.send(worker, _QUESTION, question)
            return not missing()

        inbox.clear()
        mesh.wait(have_answered, missing, "to log a value with sync_dist=True too")
        with mesh.changed:
            return answers()

    def _hear_again(self) -> None:
        questions, self._questions = self._questions, []
        for question in questions:
            self._hear(question)

    def _hear(self, question: Message) -> None:
        token, *when = question.head
        logged = next((each for each in reversed(self._kept.get(token, ())) if each.when == tuple(when)), None)
        if logged is None and self._passed < tuple(when[:-1]):
            self._questions.append(question)
        elif logged is None or logged.value.is_cpu:
            self._answer(question, logged)
        else:  # the thread that sends heartbeats must not wait for a device
            threading.Thread(target=self._answer, args=(question, logged), name="logged value", daemon=True).start()

    def _answer(self, question: Message, logged: Logged | None) -> None:
        self._mesh.send(question, _ANSWER, [question.head, logged and float(logged.value)])
