"""Compression that adapts to each link's bandwidth: a message holds a fragment of the model, in a few bits a number."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.compression.base import Codec, check_state
from lightning_decgan.gossip.compression.levels import quantize, unpack
from lightning_decgan.gossip.compression.line import Interval, Line, Size, choose, choose_streamed
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.tensors.device import CPU, copy_, move, upload, written_on
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks, Fragments, Span, chunk_blocks
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector
from lightning_decgan.utils.checks import check_number

_HEADER = struct.Struct("<QIIdQd??HIdq")  # the fields of `_Header`, with `size` and `request` flattened
_CHECKSUM_START = _HEADER.size - 8  # the checksum comes last, so that a device writes it together with the body
_FIRST_BYTES = 8_500  # the size of the first messages: just enough to measure the bandwidth of a slow link
_TINY_BLOCKS = 16  # a model this small is hardly larger than that, and is sent exactly until the link is measured
_FEW_BLOCKS = 1024  # this many blocks are always allowed, as they take little time to process
_GOLDEN = 0.618  # multiples of the golden ratio, modulo 1, spread evenly
_TRUST = 2.0  # a block's difference counts in full once its mean square reaches half the squared quantization step


@dataclass(frozen=True)
class Auto:
    """Send as much as each link carries in one step: anything from a tiny fragment of the model to all of it.

    Each message holds the next fragment of the model, in blocks of 256 numbers. Let s be a worker's block, and z the
    link's public point: a reference copy of the weights that both ends know. The message holds `q = round(s - z)` in 1,
    2, 4 or 8 bits a number, with one quantization step per block. Both ends then compute

        d = q_neighbor - q_own
        difference = min(1, 2 mean(d^2) / (step_own step_neighbor)) d
        z += (q_own + q_neighbor) / 2

    The rounding error remains in `s - z`, and is sent later. The point starts at the run's initial weights, so a new
    link needs no copy of the model. While the point is far from both workers, d is mostly rounding error, and the
    factor damps it. A worker keeps points for 8 links, or for as many as fit into 256 MB if that is more; its other
    links carry smaller fragments, exactly. As messages depend on the network, a seed may give a different result.

    Args:
        max_mbit: as for the strategy.

    Source: the public point is from Koloskova et al., ICML 2019 (arXiv:1902.00340).
    """

    max_mbit: float | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if self.max_mbit is not None:
            check_number("max_mbit", self.max_mbit, "(0, inf)")

    def codec(self, vector: FlatVector, edge: tuple[int, int], worker: int, seed: int) -> AutoCodec:
        """Make the codec of one end of an edge."""
        most_bytes_a_second = math.inf if self.max_mbit is None else self.max_mbit * 1e6 / 8
        return AutoCodec(vector, edge, most_bytes_a_second)


class SizeRequest(NamedTuple):
    """What one end requests for the next message.

    Attributes:
        room_bytes, allowed_bytes: the largest message by the link's speed, and by `max_mbit`.
        blocks: the most blocks that this end has the time and the memory for.
        step_seconds: the duration of its steps; 0 until it has measured the link.
        may_keep_point, may_send_ahead: whether it can keep a public point, and have two open swaps.
        interval_age, interval_steps: its `Interval` from one exchange to the next.
    """

    room_bytes: float
    blocks: int
    step_seconds: float
    may_keep_point: bool = True
    may_send_ahead: bool = False
    interval_age: int = 0
    interval_steps: int = 1
    allowed_bytes: float = math.inf


class _Header(NamedTuple):
    """The start of a message: which blocks it holds, the next size request, and the checksum of their public point."""

    first: int
    size: Size
    request: SizeRequest
    checksum: int


def _read_header(message: Tensor) -> _Header:
    first, blocks, bits, *request, checksum = _HEADER.unpack_from(message.numpy().data)
    return _Header(first, Size(blocks, bits), SizeRequest(*request), checksum)


def _split(body: Tensor, size: Size) -> tuple[Tensor, Tensor]:
    """Split a message's body into the quantization step of each block and the packed levels."""
    steps_bytes = size.blocks * torch.bfloat16.itemsize
    return body[:steps_bytes].view(torch.bfloat16), body[steps_bytes:].view(size.blocks, BLOCK * size.bits // 8)


def _new_chunk(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Return room for one chunk of a fragment. All chunks reuse it, so on a CPU it stays in the cache."""
    return values.new_empty(min(len(values), chunk_blocks(values.device)), BLOCK, dtype=dtype)


def _as_operand(point: Tensor, work: Tensor) -> Tensor:
    """Prepare a point for arithmetic in the dtype of `work`. A GPU converts as it reads, but a CPU would allocate."""
    return work.copy_(point) if point.is_cpu else point


class AutoCodec(Codec):
    """The codec of `Auto` at one end of a link. Snapshots and differences are whole buffers or `Fragments`.

    Attributes:
        size: the blocks and bits of the next message.
        ahead: those of the message after it, if that may be encoded before the next one is decoded; else None.
        is_measured: whether both ends have measured the link's speed.
        allowed_delay: the number of steps by which an exchange may be late.
        their_interval: the other end's interval between exchanges, by its last message.
        origin: the weights at which the public point starts; with None it starts at zero.
        is_local: whether the other end is on this machine, so that `max_mbit` does not apply.
        may_keep_point: whether this end has the memory for a public point.
        is_replacing: whether one end takes the other's weights. Both ends set it alike, before `decode`.
        passes: how often this link has carried the whole model. A pass in fewer than 8 bits counts in proportion.
    """

    def __init__(self, vector: FlatVector, edge: tuple[int, int], most_bytes_a_second: float = math.inf) -> None:
        self.blocks, self._most_bytes_a_second = Blocks(vector), most_bytes_a_second
        self._host_memory = vector.host_memory
        # A worker's links start at different blocks, so that they carry any one block at different times.
        self._start = int((edge[1] - edge[0]) * _GOLDEN % 1 * self.blocks.count)
        first_bytes = _FIRST_BYTES if self.blocks.count > _TINY_BLOCKS else math.inf
        self._first_request = self._request = SizeRequest(first_bytes, self.blocks.count, 0.0)
        self._steps = self._transfer_steps = 1  # the steps that an exchange takes, with and without its arithmetic
        self.is_measured, self.may_keep_point = False, True
        self.is_local = self.is_replacing = False
        self.their_interval = Interval()
        self.origin: Origin | None = None
        self._begin()

    def _begin(self) -> None:
        """Reset the link to its first message, without a public point."""
        self._public: Tensor | None = None
        self._first = self._start  # the first block of the next message
        self._last_span = Span(0, 0)
        self.passes = 0.0
        self.ahead: Size | None = None
        self._agree(self._first_request, self._first_request)

    def _agree(self, *requests: SizeRequest) -> None:
        """Choose the size of the next message from both ends' requests; the two ends reach the same result."""
        self.is_measured = all(request.step_seconds for request in requests)
        growths = [1.0] * len(requests)
        if self.is_measured:  # a link to a slower worker is used less often, so each of its messages may be larger
            intervals = [request.interval_steps * request.step_seconds for request in requests]
            growths = [math.sqrt(max(intervals) / seconds) for seconds in intervals]
        line_bytes = min(request.room_bytes * growth for request, growth in zip(requests, growths, strict=True))
        allowed_bytes = min(request.allowed_bytes * growth for request, growth in zip(requests, growths, strict=True))
        room_bytes = min(line_bytes, allowed_bytes)
        exact_bits = 8 * self.blocks.dtype.itemsize
        blocks = min(request.blocks for request in requests)
        self.size = choose(room_bytes, blocks, exact_bits)
        # If there is bandwidth for 8 bits but only a part of the model is sent, compute time is the limit. Use 4 bits
        # then, so that there are fewer bytes to encrypt.
        if self.size.bits == 8 and self.size.blocks < self.blocks.count:
            self.size = self.size._replace(bits=4)
        self.size = self._fine_enough(self.size)
        # If the network can carry the whole model exactly within a step, allow no delay, even if encoding is slow.
        # Training then waits for each exchange, so its result does not depend on the load of the CPU.
        is_whole_and_exact = self.size.is_exact and self.size.blocks == self.blocks.count
        self.allowed_delay = 0 if is_whole_and_exact and self._transfer_steps == 1 else self._steps
        if not all(request.may_keep_point for request in requests):  # without a point, only exact numbers can be sent
            self._public = None
            fitting_blocks = max(room_bytes // Size(1, exact_bits).bytes, 1)
            self.size = Size(int(min(fitting_blocks, self.size.blocks)), exact_bits)
        streamed = None
        if all(request.may_keep_point and request.may_send_ahead for request in requests):
            streamed = choose_streamed(line_bytes, blocks, self.blocks.count, exact_bits, allowed_bytes)
            streamed = streamed and self._fine_enough(streamed)
        # A size that was agreed ahead stays, as its message may be under way.
        self.size, self.ahead = self.ahead or streamed or self.size, streamed
        self.message_bytes = _HEADER.size + self.size.bytes

    def _fine_enough(self, size: Size) -> Size:
        """Return a size of as many bytes in 8 bits, if one end takes the other's weights.

        Fewer bits hardly show a difference below the precision of the public point, however often they are sent.
        """
        return Size(max(size.blocks * size.bits // 8, 1), 8) if self.is_replacing and size.bits < 8 else size

    @property
    def has_point(self) -> bool:
        """Whether this end keeps a public point."""
        return self._public is not None

    @property
    def span_ahead(self) -> Span:
        """The blocks that `encode_ahead` takes, which follow those of `span`."""
        return Span(
            (self._first + self.size.blocks) % max(self.blocks.count, 1), self.ahead.blocks if self.ahead else 0
        )

    @property
    def span(self) -> Span:
        """The blocks that the next message carries. The whole model starts at block 0, so that it is one piece."""
        return Span(self._first if self.size.blocks < self.blocks.count else 0, self.size.blocks)

    def point(self) -> dict[int, Tensor]:
        """Return a flat view of the public point for each tensor of the vector, by its index."""
        pieces = () if self._public is None else self.blocks.pieces(Span(0, self.blocks.count), self._public)
        return {index: values[elements] for index, elements, values in pieces}

    def allowed_bytes(self, line: Line, links: float) -> float:
        """Return the largest message that `max_mbit` allows on this line, if it is divided among `links`."""
        return math.inf if self.is_local else line.allowed_bytes(self._most_bytes_a_second / links)

    def follow(
        self, line: Line, blocks: float = math.inf, links: float = 1, may_send_ahead: bool = False, age: int = 0
    ) -> None:
        """Request a message size that suits `line`, of at most `blocks` blocks.

        `max_mbit` is divided among `links`. `age` is that of the `Interval` of `line.every` steps.
        """
        self._request = SizeRequest(
            room_bytes=line.room_bytes,
            blocks=int(min(max(blocks, _FEW_BLOCKS), self.blocks.count)),
            step_seconds=line.step_seconds,
            may_send_ahead=may_send_ahead,
            interval_age=age,
            interval_steps=line.every,
            allowed_bytes=self.allowed_bytes(line, links),
        )
        self._steps = line.steps
        self._transfer_steps = line._replace(busy_seconds=0.0).steps

    def encode(self, number: int, snapshot: FlatBuffer | Fragments, message: Tensor) -> None:
        """Write the header and the next fragment of the snapshot to `message`."""
        self._encode(self.span, self.size, snapshot, message)

    def encode_ahead(self, snapshot: FlatBuffer | Fragments) -> Tensor:
        """Return the message that `encode` would write after the next `decode`."""
        assert self.ahead is not None
        message = torch.empty(_HEADER.size + self.ahead.bytes, dtype=torch.uint8, device=CPU)
        self._encode(self.span_ahead, self.ahead, snapshot, message)
        return message

    def _encode(self, span: Span, size: Size, snapshot: FlatBuffer | Fragments, message: Tensor) -> None:
        if isinstance(snapshot, Fragments):
            values = dict(snapshot.parts)[span]
        else:
            values = self.blocks.read(snapshot.views, span)
        request = self._request._replace(may_keep_point=self.may_keep_point)
        _HEADER.pack_into(message.numpy().data, 0, span.first, *size, *request, 0)
        if size.is_exact:
            copy_(message[_HEADER.size :], values.view(-1).view(torch.uint8))
            return
        with written_on(values.device, message[_CHECKSUM_START:]) as rest:
            checksum, body = rest.tensor_split([_HEADER.size - _CHECKSUM_START])
            self._round(span, size, values, body, checksum)

    def _round(self, span: Span, size: Size, values: Tensor, body: Tensor, checksum: Tensor) -> None:
        """Write the quantized `values - public point` to `body`, and the `checksum` of that part of the point."""
        if self._public is None and self.may_keep_point:
            memory = self._host_memory.zeros(self.blocks.count * BLOCK * torch.bfloat16.itemsize)
            self._public = memory.view(torch.bfloat16).view(self.blocks.count, BLOCK)
            if self.origin is not None:
                self.origin.write(self.blocks, self._public)
        block_sums = torch.zeros(size.blocks, dtype=torch.int64, device=values.device)
        work = _new_chunk(values, values.dtype)
        for point_rows, (rows, sums, steps, levels) in self._chunks(span, values, block_sums, *_split(body, size)):
            errors = work[: len(rows)]
            if point_rows is None:
                errors.copy_(rows)
            else:
                public = upload(point_rows, values.device)
                torch.sum(public.view(torch.int64), 1, out=sums)
                torch.sub(rows, _as_operand(public, errors), out=errors)
            chunk_steps, chunk_levels = quantize(errors, size.bits)
            steps.copy_(chunk_steps)
            levels.copy_(chunk_levels)
        # Each block counts by its position. The sums overflow in the same way on every device.
        block_sums.mul_(torch.arange(1, 2 * size.blocks, 2, device=values.device))
        checksum.copy_(block_sums.sum(0, keepdim=True).view(torch.uint8))

    def decode(
        self, number: int, sent: Tensor, received: Tensor, difference: FlatBuffer | Fragments, weight: float = 1.0
    ) -> float:
        """Overwrite `difference`, and agree on the next message; returns the norm of the difference without weight."""
        mine, theirs = _read_header(sent), _read_header(received)
        self.their_interval = Interval(theirs.request.interval_steps, theirs.request.interval_age)
        span = self.span
        blocks, device = (
            (difference.blocks, difference.device) if isinstance(difference, Fragments) else (self.blocks, CPU)
        )
        expected = span.first, self.size
        have_same_blocks = (mine.first, mine.size) == (theirs.first, theirs.size) == expected and span.blocks > 0
        if not have_same_blocks or mine.checksum != theirs.checksum:
            if have_same_blocks:  # the points differ: these blocks are sent again, from zero
                self._last_span = span
                self.reset()
                if self.ahead:  # in the next pass, as the following blocks may be under way
                    self._first = self.span_ahead.first
                self._agree(mine.request, theirs.request)
            else:  # one end has reset its link
                self._begin()
            span = Span(0, 0)
            values = blocks.empty(span, device)
            norm = 0.0
        else:
            values = blocks.empty(span, device)
            subtract = self._subtract_exact if self.size.is_exact else self._subtract_rounded
            norm = subtract(sent[_HEADER.size :], received[_HEADER.size :], weight, values)
            self._first = (self._first + span.blocks) % self.blocks.count
            self._last_span = span
            self.passes += min(self.size.bits / 8, 1.0) * span.blocks / self.blocks.count
            self._agree(mine.request, theirs.request)
        if isinstance(difference, FlatBuffer):
            difference.bytes.zero_()
            self.blocks.add_(difference.views, span, values)
        else:
            difference.parts = [(span, values)]
        return norm

    def _subtract_exact(self, sent: Tensor, received: Tensor, weight: float, values: Tensor) -> float:
        """Write the weighted difference of two exact messages to `values`; returns its norm without the weight."""
        mine, theirs = (body.view(values.dtype).view(-1, BLOCK) for body in (sent, received))
        for point_rows, (difference, my_rows, their_rows) in self._chunks(self.span, values, mine, theirs):
            my_rows, their_rows = upload(my_rows, values.device), upload(their_rows, values.device)
            torch.sub(their_rows, my_rows, out=difference)
            if point_rows is not None:
                point_rows.copy_(((my_rows + their_rows) / 2).to(torch.bfloat16), non_blocking=True)
        norm = torch.linalg.vector_norm(values)
        values.mul_(weight)
        return float(move(norm, CPU))  # this also waits for the copies to the point

    def _subtract_rounded(self, sent: Tensor, received: Tensor, weight: float, values: Tensor) -> float:
        """Do what `_subtract_exact` does for two quantized messages, and move the public point by their mean."""
        dtype, device, bits = values.dtype, values.device, self.size.bits
        norms = torch.empty(self.size.blocks, 1, dtype=dtype, device=device)
        own_steps, own_levels = _split(upload(sent, device), self.size)
        their_steps, their_levels = _split(upload(received, device), self.size)
        own_steps, their_steps = own_steps.to(torch.float32)[:, None], their_steps.to(torch.float32)[:, None]
        own_work, their_work = _new_chunk(values, torch.float32), _new_chunk(values, torch.float32)
        chunks = self._chunks(self.span, values, norms, own_steps, own_levels, their_steps, their_levels)
        for point_rows, (difference, norm, own_step, own_packed, their_step, their_packed) in chunks:
            # Levels times steps are exact, so the two ends get opposite differences and the same point.
            mine = unpack(own_packed, bits, own_work[: len(difference)])
            theirs = unpack(their_packed, bits, their_work[: len(difference)]).mul_(their_step)
            torch.addcmul(theirs, mine, own_step, value=-1, out=difference)
            torch.linalg.vector_norm(difference, dim=1, keepdim=True, out=norm)
            if point_rows is not None:
                # z += (q_own + q_neighbor) / 2, in place: `theirs` takes the sum, and `mine` is free afterwards.
                theirs.addcmul_(mine, own_step)
                point = _as_operand(upload(point_rows, device), mine).add_(theirs, alpha=0.5)
                point_rows.copy_(point, non_blocking=True)
        # A block's difference counts in full from this squared norm on.
        thresholds = own_steps.to(dtype) * their_steps.to(dtype) * (BLOCK / _TRUST)
        trust = (norms * norms).div_(thresholds).nan_to_num_(1.0).clamp_(max=1.0)
        values.mul_(trust * weight)
        return float(move(torch.linalg.vector_norm(norms * trust), CPU))  # this also waits for the copies to the point

    def _chunks(self, span: Span, *tensors: Tensor) -> Iterator[tuple[Tensor | None, list[Tensor]]]:
        """Split tensors with a row for each block of a span into chunks that suit the first tensor's device.

        Yields each chunk's part of the public point or None, and its rows of each tensor.
        """
        most_blocks = chunk_blocks(tensors[0].device if tensors else CPU)
        wrapped = max(span.first + span.blocks - self.blocks.count, 0)
        parts = range(span.first, span.first + span.blocks - wrapped), range(wrapped)
        chunks = [part[start : start + most_blocks] for part in parts for start in range(0, len(part), most_blocks)]
        for chunk, *rows in zip(chunks, *(tensor.split([*map(len, chunks)]) for tensor in tensors), strict=True):
            yield None if self._public is None else self._public[chunk.start : chunk.stop], rows

    def reset(self) -> None:
        """Zero the part of the public point that the last messages covered, because they may have corrupted it."""
        for point_rows, _ in self._chunks(self._last_span):
            if point_rows is not None:
                point_rows.zero_()

    def free_point(self) -> None:
        """Free the memory of the public point."""
        self._public = None

    def state_dict(self) -> dict[str, Any]:
        """Return the state without the public point, which takes half a model; a resumed link starts a new point."""
        request = self._request  # checkpoints hold it under the key "wish"
        wish = [min(request.room_bytes, request.allowed_bytes), request.blocks, request.step_seconds]
        return {"first": self._first, "size": [*self.size], "wish": wish}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`. A state of version 0.2.0, which sent the whole model, only resets the codec."""
        check_state(state.keys() in ({"first", "size", "wish"}, {"place", "wish", "codec"}))
        self._begin()
        if "size" in state:
            self._first = state["first"]
            self.size = Size(*state["size"])
            self._request = SizeRequest(*state["wish"])
            self.message_bytes = _HEADER.size + self.size.bytes
