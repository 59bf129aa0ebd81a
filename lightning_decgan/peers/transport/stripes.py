"""Further connections of a link, called stripes, for a line on which random losses hold one connection back.

A loss slows down only the connection that it hits, so sixteen carry up to sixteen times as much. Stripes carry nothing
but pieces of bodies. Every frame still goes over the link's first connection, and names the stripe that has its piece.
So messages keep their order, and the receiver has nothing to sort. If a stripe breaks, its link ends.
"""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from typing import NamedTuple

from lightning_decgan.peers.transport.tcp import Flow

NUMBERS = range(1, 17)
"""The numbers of a link's stripes. In a frame, 0 stands for the link's first connection."""

PIECE_BYTES = 1 << 13
"""The size of a piece on a stripe. All later messages wait for it, and a stripe may carry only 1 Mbit/s."""

_MOST_IN_PROCESS = 128  # a process may often open no more than 1,024 files, and many links fill a line in any case
_of_process: weakref.WeakSet[Flow] = weakref.WeakSet()


class Stripe(NamedTuple):
    """A connection whose other end has proved the link's key."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    flow: Flow


class Stripes:
    """The stripes of one link.

    Attributes:
        open: the stripes by their numbers.
    """

    def __init__(self) -> None:
        self.open: dict[int, Stripe] = {}
        self._turns = deque[int]()  # the stripes that the other end knows too
        self._is_closed = False

    @property
    def are_in_use(self) -> bool:
        """Whether pieces go over stripes."""
        return bool(self._turns)

    @property
    def may_grow(self) -> bool:
        """Whether the link is open, and this process can afford another connection."""
        return not self._is_closed and len(_of_process) < _MOST_IN_PROCESS

    def add(self, number: int, stripe: Stripe) -> None:
        """Accept pieces on a new stripe. Raises a ValueError if there is no place for it."""
        if type(number) is not int or number not in NUMBERS or number in self.open or not self.may_grow:
            raise ValueError(f"this link has no place for a stripe {number!r:.20}")
        stripe.flow.keep_unsent_below(PIECE_BYTES // 2)
        self.open[number] = stripe
        _of_process.add(stripe.flow)

    def use(self, number: int) -> None:
        """Send pieces on a stripe from now on. Raises a ValueError unless it is open and unused."""
        if type(number) is not int or number not in self.open or number in self._turns:
            raise ValueError(f"this link has no new stripe {number!r:.20}")
        self._turns.append(number)

    def next_free(self) -> int | None:
        """Return the next stripe that has room for a piece, if any. Raises an OSError if one has broken."""
        for _ in range(len(self._turns)):
            self._turns.rotate()
            transport = self.open[self._turns[0]].flow.transport
            if transport.is_closing():
                raise ConnectionResetError("a stripe has ended")
            if not transport.get_write_buffer_size():
                return self._turns[0]
        return None

    def abort(self) -> None:
        """Close all stripes, and accept no more."""
        self._is_closed = True
        for stripe in self.open.values():
            stripe.flow.transport.abort()
            _of_process.discard(stripe.flow)
