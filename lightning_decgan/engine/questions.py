"""`Questions`: lets a joining worker ask a running one something, before it can take part in collectives."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from lightning_decgan.engine.connection import Connection
from lightning_decgan.peers.protocols.transfer import check_not_over

_ASK_SECONDS = 2.0  # after this long, a question is repeated


class Questions:
    """The questions of one topic. They and their answers are JSON values."""

    def __init__(self, connection: Connection, topic: str) -> None:
        self._mesh = connection._peers.mesh
        self._topic = topic

    def ask(self, question: Any, purpose: str) -> Any:
        """Return the first other worker's answer; raises RunEnded if the training is over. See `Mesh.wait`."""
        mesh = self._mesh

        def answer() -> Any:
            check_not_over(mesh)
            first = next((worker for worker in mesh.view.workers if worker != mesh.worker), None)
            return first is not None and mesh.ask(first, self._topic, question, _ASK_SECONDS)

        return mesh.wait(answer, tuple, purpose, mesh.world_timeout)

    def answer_with(self, answer: Callable[[Any], Any]) -> None:
        """Answer other workers' questions from now on. `answer` runs on another thread."""
        self._mesh.on(self._topic, lambda message: answer(message.head))

    def postponed(self) -> AbstractContextManager[Any]:
        """Return a context within which no question is answered. Keep it short, as it also holds back heartbeats."""
        return self._mesh.changed
