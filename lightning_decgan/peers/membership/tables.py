"""Encodes membership tables as JSON, either whole or as the changes since the last table on the same link."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lightning_decgan.peers.membership.members import Row, Table
from lightning_decgan.utils.masks import from_mask, to_mask

_REMEMBERED_NAMES = 1024  # above this, both ends of a link begin anew: a run may see thousands of workers
_MOST_NAMES = 8192  # limits the memory that one table can take


def encode(table: Table) -> list[Any]:
    """Encode a whole table as JSON values."""
    return TableStream().encode(table)


def decode(encoded: Any) -> Table:
    """Decode a table that `encode` has produced. Raises a ValueError for anything else."""
    return TableStream().decode(encoded)


class TableStream:
    """Encodes and decodes the tables on one link. For a row that was sent before, only the changed fields are sent.

    A worker's name is sent once, and has a small index from then on. A set of workers takes a bit for each index: in a
    star, each row lists nearly all workers as unreachable.

    Attributes:
        sent: the last version that was sent of each row, by name. The row that was sent longest ago comes first.

    Example:
        >>> sender, receiver = TableStream(), TableStream()
        >>> _ = receiver.decode(sender.encode([(Row(name=70, apart=(10, 20)), 0.0)]))
        >>> (changes := sender.encode([(Row(name=70, apart=(10, 20, 30), heartbeat=1), 0.5)]))
        [[30], [(0, {'heartbeat': 1, 'apart': 'e'}, 0.5)]]
        >>> receiver.decode(changes)[0][0].apart
        (10, 20, 30)
    """

    def __init__(self) -> None:
        self.sent: dict[int, Row] = {}
        self._indices: dict[int, int] = {}  # of the names that were sent
        self._received: dict[int, Row] = {}
        self._names: list[int] = []  # those that were received, by index

    @property
    def is_full(self) -> bool:
        """Whether the next table that is encoded begins the stream anew."""
        return len(self._indices) > _REMEMBERED_NAMES

    def encode(self, table: Table) -> list[Any]:
        """Encode the next table to send. The other end must decode every table, in the same order."""
        if self.is_full:
            self.sent, self._indices = {}, {}
        known = len(self._indices)
        indices = [self._index(row.name) for row, _ in table]
        rows = [(index, self._changes(row), round(age, 2)) for index, (row, age) in zip(indices, table, strict=True)]
        return [[*self._indices][known:], rows]

    def encode_names(self, names: Iterable[int]) -> str:
        """Encode a set of workers whose rows were sent before."""
        return to_mask(map(self._index, names))

    def _index(self, name: int) -> int:
        return self._indices.setdefault(name, len(self._indices))

    def _changes(self, row: Row) -> dict[str, Any]:
        before = self.sent.pop(row.name, None)
        self.sent[row.name] = row
        changes = _differences(vars(before or Row(row.name)), vars(row))
        if "apart" in changes:
            changes["apart"] = self.encode_names(row.apart)
        if before and "status" in changes and before.status.keys() <= row.status.keys():
            changes["status_changes"] = _differences({**before.status}, changes.pop("status"))
        return changes

    def decode(self, encoded: Any) -> Table:
        """Decode the next table that has arrived. Raises a ValueError if it is malformed."""
        if len(self._names) > _REMEMBERED_NAMES:
            self._received, self._names = {}, []
        try:
            new_names, rows = encoded
            self._names += new_names
            if not 0 < len(rows) <= len(self._names) <= _MOST_NAMES:  # the sender's own row must be there
                raise ValueError(f"a table of members has {len(rows)} rows, and names {len(self._names)} workers")
            return [(self._update(self._names[index], changes), float(age)) for index, changes, age in rows]
        except (TypeError, LookupError) as error:
            raise ValueError(f"a table of members is damaged: {error!r}") from error

    def decode_names(self, mask: str) -> list[int]:
        """Decode the result of `encode_names`."""
        return [self._names[index] for index in from_mask(mask)]

    def _update(self, name: int, changes: dict[str, Any]) -> Row:
        fields = vars(self._received.get(name) or Row(name)) | changes
        if "apart" in changes:
            fields["apart"] = sorted(self.decode_names(changes["apart"]))
        if "status_changes" in fields:
            fields["status"] = fields["status"] | fields.pop("status_changes")
        self._received[name] = Row.from_json(fields)
        return self._received[name]


def _differences(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in now.items() if key not in before or before[key] != value}
