"""Keeps `global_step` equal on all workers if one of them leaves out an optimizer's step, as after a NaN.

Under DDP all workers see the same gradients, and so skip alike. Here one may skip alone. With its count behind, it
would save and stop at other batches than the rest, and all would wait for each other for ever.

So a worker whose batch has fewer steps than its program's pattern predicts asks the others, and counts as many as they
have taken. No other batch waits. At the next end of an epoch at which the workers meet, all take the skipped steps off
their count, as DDP's lacks them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.progress.clock import Position
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.peers.transport.dispatcher import Message

_KEPT_BATCHES = 128
_QUESTION, _ANSWER = "optimizer steps?", "optimizer steps"


def predict(history: Sequence[int]) -> int:
    """Return the next number of a pattern that has come at least twice, or else the largest number so far.

    Example:
        >>> predict([0, 0, 1, 0, 0, 1, 0]), predict([0, 1, 0, 0, 0])
        (0, 1)
    """
    periods = (period for period in range(1, len(history) // 2 + 1) if history[period:] == history[:-period])
    period = next(periods, None)
    return history[-period] if period and any(history) else max([1, *history])


class StepCounts:
    """Records this worker's optimizer steps in each batch, and compares them with the others' when one is missing.

    Attributes:
        asked_in: the first epoch in which any worker has asked since the counts were last corrected, or infinity.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine, self._mesh = engine, engine.connection._mesh
        self._history = deque[tuple[Position, int]](maxlen=_KEPT_BATCHES)  # the steps of each recent batch
        self._questions: list[Message] = []
        self._skipped: dict[str, int] = {}  # by the batch's position
        self.asked_in = math.inf
        self._mesh.on(_QUESTION, self._hear)

    def take_over(self, asked_in: float) -> None:
        """Adopt another worker's `asked_in`, when this one joins the run."""
        self.asked_in = asked_in

    def count_missing(self, position: Position, steps: int, others: Callable[[], Iterable[int]]) -> int:
        """Record a batch's optimizer steps, and return how many more the `others`, who train it too, have taken."""
        is_short = steps < max([1, *(count for _, count in self._history)])
        expected = predict([count for _, count in self._history]) if is_short else steps
        self.note(position, steps)
        if steps >= expected:
            return 0
        missing = max(self._ask(position, others) - steps, 0)
        if missing:
            self._history[-1] = position, steps + missing
            self._skipped[str(position)] = missing
        return missing

    def note(self, position: Position, steps: int) -> None:
        """Record the steps of a batch, and answer those who have asked for them."""
        with self._mesh.changed:
            self._history.append((position, steps))
            questions, self._questions = self._questions, []
            for question in questions:
                self._hear(question)

    def end_epoch(self) -> int:
        """If the workers have just met, return the skipped steps to take off the count. All must call this."""
        collectives, (epoch, *_) = self._engine.connection.collectives, self._engine.connection.world.moment
        _, last_meeting = collectives.last
        if last_meeting[:2] != (epoch, LAST) or self.asked_in > epoch:  # after a meeting, all have heard each question
            return 0
        self.asked_in = math.inf
        reports = collectives.gather_values("a count of skipped steps", self._skipped).values()
        skipped = {batch: steps for report in reports for batch, steps in report.items()}
        self._skipped = {}
        return sum(skipped.values())

    def _hear(self, question: Message) -> None:
        session, *position = question.head
        if session == self._mesh.session:
            self.asked_in = min(self.asked_in, position[0])
        is_known = bool(self._history) and self._history[-1][0] >= tuple(position)
        if session == self._mesh.session and not is_known:
            self._questions.append(question)
        else:
            self._mesh.send(question, _ANSWER, [question.head, dict(self._history).get(tuple(position), 0)])

    def _ask(self, position: Position, others: Callable[[], Iterable[int]]) -> int:
        """Return the most steps that another worker has taken in a batch."""
        mesh, inbox, question = self._mesh, self._mesh.inbox[_ANSWER], [self._mesh.session, *position]
        asked: dict[int, object] = {}  # with the state of each connection, which loses messages if it breaks

        def answers() -> dict[int, int]:
            return {message.worker: message.head[1] for message in inbox if message.head[0] == question}

        def missing() -> set[int]:
            return {*others()} - self._engine.roster.skipping - {mesh.worker, *answers()}

        def have_answered() -> bool:
            for worker in {*self._engine.connection.world.present()} - {mesh.worker, *answers()}:
                if asked.get(worker, False) != (connection := mesh.connection_to(worker)):
                    asked[worker] = connection
                    mesh.send(worker, _QUESTION, question)
            return not missing()

        with mesh.changed:
            inbox.clear()
            self.asked_in = min(self.asked_in, position[0])
            mesh.wait(have_answered, missing, "to say whether they have skipped a step too")
            return max(answers().values(), default=0)
