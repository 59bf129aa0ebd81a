"""The swaps with one neighbour: encodes this worker's messages, and decodes the difference between the two workers."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from threading import Event
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor

from lightning_decgan.gossip.compression.auto import AutoCodec
from lightning_decgan.gossip.compression.base import check_state
from lightning_decgan.gossip.exchange.exact_buffers import Piece
from lightning_decgan.gossip.exchange.outliers import OutlierFilter
from lightning_decgan.gossip.tensors.fragments import Buffer, Span
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector

if TYPE_CHECKING:
    from lightning_decgan.gossip.compression import Codec

_NOTHING = torch.empty(0, dtype=torch.uint8, device="cpu")


class Head(NamedTuple):
    """The header that is sent with a message.

    Attributes:
        version: identifies the tensors that gossip, and whether `Auto` is used. Ends that differ discard the swap.
        stamp, appendix_bytes: for sites with their own data, a stamp of `ledger.py`, and the size of what
            the correction for sites has appended to the message.
        norm: the norm of the snapshot. If it is not finite, the message is empty.
        stake: the mixing weight of the swap. In an asynchronous run it is the sender's weight in the mean of all
            workers, divided among its simultaneous swaps; both ends compute their mixing weights from the two stakes
            (`asynchronous.py`).
        swaps: how many swaps the sender has counted on this link. If the two ends differ, both reset the link.
        amount, tolerance, is_stale: how much training the snapshot holds, in an asynchronous run
            (`progress/freshness.py`).
        is_ahead: whether the sender's previous swap was still open. `swaps` then counts that one too.
        step: the step after which the snapshot was taken, by `FinishedStep.number`.
        damping: the sender's factor of `optimizers/damping.py`.
        trained: which parameters the sender gossips (`model/trained.py`), if it has met a neighbour that differs.
    """

    version: int
    norm: float
    stake: float
    swaps: int = 0
    stamp: tuple[Any, ...] = ()
    appendix_bytes: int = 0
    amount: float = 0.0
    tolerance: float = 0.0
    is_stale: bool = False
    is_ahead: bool = False
    step: int = 0
    damping: float = 1.0
    trained: str = ""


@dataclass(eq=False)
class Posted:
    """This end's half of a swap. `number` identifies the swap, and is the same at both ends."""

    number: int
    head: Head
    message: Tensor = _NOTHING
    buffers: list[Piece] = field(default_factory=list)

    @property
    def buffer_bytes(self) -> int:
        """The size of the exact buffers that follow the message."""
        return sum(piece.values.nbytes for piece in self.buffers)

    def take_message(self) -> Tensor:
        """Return the message, and keep it no longer."""
        message, self.message = self.message, _NOTHING
        return message


class Link:
    """This worker's end of the link to one neighbour.

    Attributes:
        posted: this end's half of the swap that is read next.
        ahead: its half of a second swap, which it has begun while the first was open.
        is_pending: whether `posted` waits for its answer beyond the exchange that sent it, as it may at own pace.
        is_sent: an event that is set when the last message has been sent.
        last: the round of the last swap.
        gap: by how much the training in the two snapshots of that swap differed.
        auto: the link's codec with `compression="auto"`; otherwise None.
    """

    def __init__(
        self, neighbor: int, vector: FlatVector, make_codec: Callable[[], Codec | None], round_number: int
    ) -> None:
        self.neighbor = neighbor
        self._vector = vector
        self._make_codec = make_codec
        self.last = round_number
        self.gap = 0.0
        self.posted = Posted(0, Head(version=0, norm=0.0, stake=0.0))
        self.ahead: Posted | None = None
        self.is_pending = False
        self.is_sent = Event()
        self.begin_anew()

    def begin_anew(self) -> None:
        """Forget all swaps so far."""
        self._codec = self._make_codec()
        self.swaps = 0
        self._has_read_last = False  # whether the last swap was read, so that both ends have the same state
        self.outliers = OutlierFilter()
        self.auto: AutoCodec | None = None
        if isinstance(self._codec, AutoCodec):
            self.auto = self._codec

    @property
    def sent(self) -> Head:
        """This end's header in the swap that is read next."""
        return self.posted.head

    @property
    def may_post(self) -> bool:
        """Whether this end may post a swap: none is open, or the two ends have agreed on a message ahead of it."""
        may_post_ahead = self.ahead is None and self._has_read_last and bool(self.auto and self.auto.ahead)
        return not self.is_pending or may_post_ahead

    @property
    def next_span(self) -> Span:
        """The blocks that the next call of `message` encodes, with `compression="auto"`."""
        assert self.auto is not None
        if self.is_pending:
            return self.auto.span_ahead
        return self.auto.span

    @property
    def message_bytes(self) -> int:
        """The size of a message in the swap that is read next."""
        if self._codec is None:
            return self._vector.size_bytes
        return self._codec.message_bytes

    @property
    def passes(self) -> float:
        """How often the link has carried as much as it takes to replace all parameters."""
        if self.auto:
            return self.auto.passes
        return self.swaps * self.message_bytes / max(self._vector.size_bytes, 1)

    def message(self, number: int, point: Buffer, head: Head) -> Posted:
        """Encode a snapshot for the swap with this number."""
        swaps = self.swaps
        if self.is_pending:
            swaps += 1
        posted = Posted(number, head._replace(swaps=swaps, is_ahead=self.is_pending))
        if math.isfinite(head.norm):
            posted.message = self._encode(number, point)
        if self.is_pending:
            self.ahead = posted
        else:
            self.posted = posted
        return posted

    def _encode(self, number: int, point: Buffer) -> Tensor:
        whole = cast(FlatBuffer, point)  # only `AutoCodec` gets fragments
        if self._codec is None:
            return whole.bytes
        if self.auto and self.is_pending:
            return self.auto.encode_ahead(point)
        message = self.posted.message
        # At own pace the neighbour's message may complete a swap while this end's message is still being sent.
        if len(message) != self.message_bytes or not self.is_sent.is_set():
            message = torch.zeros(self.message_bytes, dtype=torch.uint8, device="cpu")
        self._codec.encode(number, whole, message)
        return message

    def is_in_step(self, head: Head) -> bool:
        """Whether both messages of a swap fit the codec's state. If one end has missed a swap, both begin anew."""
        if head.swaps == self.sent.swaps == self.swaps:
            return True
        if not (head.is_ahead or self.sent.is_ahead):  # otherwise it was made for a state that has not come about
            self.begin_anew()
        return False

    def end_swap(self) -> None:
        """Close the open swap, whether or not it was read. The swap ahead of it, if any, takes its place."""
        self._has_read_last = self.swaps > self.sent.swaps
        self.is_pending = self.ahead is not None
        self.posted = self.ahead or self.posted
        self.ahead = None

    def read_difference(self, head: Head, payload: Tensor, point: Buffer, target: Buffer, weight: float) -> float:
        """Write `weight * (s_neighbour - s_own)` to `target`; returns the norm of the difference."""
        self.swaps += 1
        if not math.isfinite(self.sent.norm + head.norm):
            return math.nan  # at least one end has sent nothing
        own = cast(FlatBuffer, point)
        difference = cast(FlatBuffer, target)
        if self._codec is None:
            return difference.set_difference_(self._vector.over(payload), own, weight)
        return self._codec.decode(self.posted.number, self.posted.message, payload, difference, weight)

    def reject(self) -> None:
        """Reset the codec after both ends have rejected the difference."""
        if self._codec is not None:
            self._codec.reset()

    def state_dict(self) -> dict[str, Any]:
        """Return the link's state for a checkpoint."""
        codec_state = None
        if self._codec is not None:
            codec_state = self._codec.state_dict()
        return {
            "codec": codec_state,
            "outliers": {"accepted": list(self.outliers.accepted)},
            "last": self.last,
            "swaps": self.swaps,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore `state_dict`; raises a ValueError if the state belongs to another kind of codec."""
        self.outliers = OutlierFilter(**state["outliers"])
        self.last = state.get("last", 0)
        self.swaps = state.get("swaps", 1)
        if self._codec is not None:
            self._codec.load_state_dict(state["codec"] or {})
        else:
            check_state(not state["codec"])
