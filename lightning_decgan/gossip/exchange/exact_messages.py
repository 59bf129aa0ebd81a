"""Exact messages, which hold the bytes of a whole snapshot and need no codec."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from lightning_decgan.gossip.exchange.link import Posted
from lightning_decgan.gossip.tensors.buffer import FlatBuffer
from lightning_decgan.gossip.tensors.vector import FlatVector


class ExactMessages:
    """Provides the bytes that an exchange sends, and the same values again when the neighbour's message has come.

    A snapshot in main memory is sent as it is. One on a GPU is copied once, for all neighbours, to memory that those on
    this machine read in place.

    Args:
        vector: the layout of a snapshot.
        new_payload: returns main memory for a message of the given size in bytes.
        outlast_snapshot: whether a swap may stay open after the next snapshot, so that every message must be a copy.
    """

    def __init__(self, vector: FlatVector, new_payload: Callable[[int], Tensor], outlast_snapshot: bool) -> None:
        self._vector = vector
        self._new_payload = new_payload
        self._outlast_snapshot = outlast_snapshot
        self._copy: FlatBuffer | None = None  # of the snapshot, as long as that has the same values

    def forget_snapshot(self) -> None:
        """Note that the snapshot has been overwritten."""
        self._copy = None

    def outgoing(self, snapshot: FlatBuffer) -> FlatBuffer:
        """Return the snapshot's values in main memory that can be sent."""
        if snapshot.bytes.is_cpu and not self._outlast_snapshot:
            return snapshot
        if self._copy is None:
            self._copy = snapshot.copy_to_host(self._vector.over(self._new_payload(self._vector.size_bytes)))
        return self._copy

    def take_sent(self, posted: Posted, snapshot: FlatBuffer) -> FlatBuffer:
        """Return the values that this end has sent in a swap, and let the swap release their memory.

        On a GPU the first difference overwrites the snapshot. So all later ones read these values from the message.
        """
        message = posted.take_message()
        is_snapshot = self._copy is not None and message is self._copy.bytes
        self.forget_snapshot()
        if is_snapshot or not len(message):
            return snapshot
        return self._vector.over(message)
