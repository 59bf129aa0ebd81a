"""Encodes membership tables as JSON, either whole or as the changes since the last table on the same link."""

from __future__ import annotations

from typing import Any

from lightning_decgan.peers.membership.members import Row, Table

_REMEMBERED_ROWS = 1024  # above this, both ends of a link clear their caches: a run may see thousands of workers


def encode(table: Table) -> list[Any]:
    """Encode a whole table as JSON values."""
    return TableStream().encode(table)


def decode(encoded: Any) -> Table:
    """Decode a table that `encode` has produced. Raises a ValueError for anything else."""
    return TableStream().decode(encoded)


class TableStream:
    """Encodes and decodes the tables on one link. For a row that was sent before, only the changed fields are sent.

    In a star, each row lists nearly all workers as unreachable, which is too much for the hub to send every second.

    Example:
        >>> sender, receiver = TableStream(), TableStream()
        >>> _ = receiver.decode(sender.encode([(Row(name=7, apart=(1, 2)), 0.0)]))
        >>> (changes := sender.encode([(Row(name=7, apart=(1, 2), heartbeat=1), 0.5)]))
        [({'heartbeat': 1, 'name': 7}, 0.5)]
        >>> receiver.decode(changes)[0][0].apart
        (1, 2)
    """

    def __init__(self) -> None:
        self._sent: dict[int, dict[str, Any]] = {}  # the fields of each row, by name
        self._received: dict[int, dict[str, Any]] = {}

    def encode(self, table: Table) -> list[Any]:
        """Encode the next table to send. The other end must decode every table, in the same order."""
        if len(self._sent) > _REMEMBERED_ROWS:
            self._sent.clear()
        encoded = []
        for row, age in table:
            before = self._sent.get(row.name, {})
            self._sent[row.name] = vars(row)
            changes = _changes(before, vars(row))
            if before and "status" in changes and before["status"].keys() <= row.status.keys():
                changes["status_changes"] = _changes(before["status"], changes.pop("status"))
            encoded.append((changes | {"name": row.name}, round(age, 2)))
        return encoded

    def decode(self, encoded: Any) -> Table:
        """Decode the next table that has arrived. Raises a ValueError if it is malformed."""
        if len(self._received) > _REMEMBERED_ROWS:
            self._received.clear()
        try:
            # The unpacking rejects an empty table: the sender's own row must be there.
            first, *others = ((self._update(changes), float(age)) for changes, age in encoded)
        except (TypeError, LookupError) as error:
            raise ValueError(f"a table of members is damaged: {error!r}") from error
        return [first, *others]

    def _update(self, changes: dict[str, Any]) -> Row:
        fields = self._received.get(changes["name"], {}) | changes
        if "status_changes" in fields:
            fields["status"] = fields["status"] | fields.pop("status_changes")
        row = Row.from_json(fields)
        self._received[row.name] = vars(row)
        return row


def _changes(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in now.items() if key not in before or before[key] != value}
