"""Reduces the values of single steps that are logged with `sync_dist=True`, without making a step wait.

The other workers send the first one their values of each step that Lightning logs. The first keeps its row back until
they have arrived, and writes it at a later step.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from lightning_decgan.engine.collective_calls import combine_values
from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.sharing.policy import token_for

_TOPIC = "logged values"
_MOST_ROWS = 256  # a worker may never log what the first does

_When = tuple[int, ...]  # the session, the moment, and the step under which a row is logged


class _Row(NamedTuple):
    """A row that waits for the other workers' values. `operations` says how each of those is reduced."""

    when: _When
    values: dict[str, Any]
    operations: Mapping[str, Any]
    write: Callable[[dict[str, Any]], None]


class StepValues:
    """Sends this worker's values to the first worker, or on that worker reduces and writes them."""

    def __init__(self, connection: Connection) -> None:
        self._mesh, self._world = connection._mesh, connection.world
        self._rows = deque[_Row]()
        self._received = defaultdict[_When, dict[int, dict[str, float]]](dict)
        self._latest: dict[int, _When] = {}  # of each worker

    def add(
        self, step: int, values: dict[str, Any], operations: Mapping[str, Any], write: Callable[[dict[str, Any]], None]
    ) -> None:
        """Send this worker's values of a step to the first worker, which calls `write` with the reduced ones."""
        mesh, world = self._mesh, self._world
        when = mesh.session, *(*world.moment, -1, -1, -1)[:3], step
        if world.is_first:
            self._rows.append(_Row(when, values, operations, write))
            self.write_complete()
        else:
            mesh.send(world.workers[0], _TOPIC, [when, {token_for(name): float(values[name]) for name in operations}])
            write(values)

    def write_complete(self, is_last_call: bool = False) -> None:
        """Write the rows to which no worker can add any more, as each has sent a later one or is gone."""
        inbox = self._mesh.inbox[_TOPIC]
        while inbox:
            message = inbox.popleft()
            when, values = message.head
            self._latest[message.worker] = tuple(when)
            self._received[tuple(when)][message.worker] = values
        while self._rows and (is_last_call or self._is_complete(self._rows[0])):
            row = self._rows.popleft()
            theirs = self._received.pop(row.when, {}).values()
            for name, operation in row.operations.items():
                key = token_for(name)
                parts = [float(row.values[name]), *(each[key] for each in theirs if key in each)]
                row.values[name] = float(combine_values(parts, operation))
            row.write(row.values)
            for outdated in [when for when in self._received if when < row.when]:
                del self._received[outdated]

    def _is_complete(self, row: _Row) -> bool:
        others = {*self._world.present()} - {self._mesh.worker}
        is_overdue = len(self._rows) > _MOST_ROWS
        return is_overdue or all(self._latest.get(worker, ()) >= row.when for worker in others)
