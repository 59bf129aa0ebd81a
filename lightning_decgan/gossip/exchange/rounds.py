"""One exchange: t rounds in which a worker swaps snapshots with its neighbours and sums what to add.

In a round with the symmetric, doubly stochastic matrix W, worker i adds

    increments_i += sum_j W[i, j] (s_j - s_i)

The two ends of a swap add opposite amounts or nothing, so the mean over workers does not move: not when a swap is late,
refused, or a message is rejected. Only a connection that breaks during a swap can leave one end with its half.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from lightning_decgan.gossip.compression import PowerGossip, Sparse
from lightning_decgan.gossip.compression.auto import Auto
from lightning_decgan.gossip.compression.exact import Exact
from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.exchange.budget import Budget
from lightning_decgan.gossip.exchange.drift import Drift
from lightning_decgan.gossip.exchange.exact_buffers import ExactBuffers
from lightning_decgan.gossip.exchange.exact_messages import ExactMessages
from lightning_decgan.gossip.exchange.forecast import Forecast
from lightning_decgan.gossip.exchange.link import Head, Link
from lightning_decgan.gossip.exchange.neighborhood import Neighborhood
from lightning_decgan.gossip.exchange.outliers import OutlierFilter
from lightning_decgan.gossip.exchange.report import GossipReport, Tally
from lightning_decgan.gossip.model.memory import most_fragment_bytes, most_points
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.outer import OuterNesterov, OuterState
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.gossip.tensors.device import has_streams
from lightning_decgan.gossip.tensors.fragments import Buffer, Fragments, Recycler, Span
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector, Targets

if TYPE_CHECKING:
    from lightning_decgan.gossip.compression import Codec, Compression
    from lightning_decgan.peers.protocols.swaps import Arrived, Swaps

Tamper = Callable[[Any], None]
"""A function that corrupts the `sections` of an outgoing snapshot, for fault injection."""

_NO_BUFFER = FlatVector([]).new_buffer()
_MOST_IDLE_ROUNDS = 1000  # a link that has not been used for more rounds is dropped
_MOST_NON_FINITE_ROUNDS = 3  # a worker leaves the run after this many consecutive rounds with non-finite parameters


class Exchange:
    """Turns a worker's `snapshot` into `increments`, what to add to its parameters: `(W_t ... W_1 - I) s`.

    With `Auto` both hold only the fragments that are swapped, unless a second round or an outer step needs the whole
    vector. With exact messages on a GPU, both are one buffer there: the first difference replaces the snapshot.

    Args:
        vector: the layout of the snapshot.
        neighborhood: the neighbours and their weights.
        messenger: carries the messages; a worker without neighbours needs none.
        rounds: t, the number of gossip rounds in an exchange.
        compression: how messages are encoded; `None` sends everything in full precision.
        outer: the outer optimizer that is applied to the change since the last exchange, if any.
        seed: the seed for the compression's random numbers.
        drift: records the distance to each neighbour, and warns if it stays large. It also holds the event log.
        origin: the weights that all workers began with, for the links of `Auto`.
        count_swap: is called for each swap with the neighbour, the fraction of the model, and the bytes sent.
        momentum: predicts the next updates, which fragments include (`forecast.py`).
        has_device_room: whether a GPU has the memory for the arithmetic of exact swaps. Otherwise the CPU does it.
        trained: tells a neighbour which parameters are in the vector (`TrainedParameters.encode`).

    Attributes:
        budget: limits the time and the bytes that `Auto` uses.
        has_increments: false if the increments of the last exchange are zero.
    """

    _keeps_swaps_open = False  # whether a swap may stay open beyond the exchange that has begun it

    def __init__(
        self,
        vector: FlatVector,
        neighborhood: Neighborhood,
        messenger: Swaps | None = None,
        rounds: int = 1,
        compression: Compression | None = None,
        outer: OuterNesterov | None = None,
        seed: int = 0,
        drift: Drift | None = None,
        origin: Origin | None = None,
        count_swap: Callable[[int, float, int], None] = lambda *_: None,
        momentum: Momentum | None = None,
        has_device_room: bool = True,
        trained: str = "",
    ) -> None:
        self._trained = trained
        self._differing: set[int] = set()  # the neighbours that gossiped other tensors in their last swap
        self._heard: set[str] = set()
        self._count_swap = count_swap
        self._forecast = Forecast(momentum or Momentum())
        self.neighborhood = neighborhood
        self.rounds = rounds
        self.tag = vector.tag
        self._vector = vector
        self._seed = seed
        self._origin = origin
        self._compression = compression
        if isinstance(compression, Exact):  # it needs no codec: see `ExactMessages`
            self._compression = None
        self._version = _message_version(vector, compression)
        has_fragments = uses_fragments(compression, rounds, outer)
        self._recycler = Recycler()  # the snapshot and the increments take turns with the same memory
        self._new_buffer: Callable[[], Any] = vector.new_buffer
        if has_fragments:
            self._new_buffer = partial(Fragments, vector, self._recycler)
        self._exact = ExactMessages(
            vector, lambda size_bytes: self._messenger.new_payload(size_bytes), self._keeps_swaps_open
        )
        self._is_exact_on_device = has_device_room and is_exact_on_device(vector, compression, rounds, outer)
        self.snapshot: Any = _NO_BUFFER
        self.increments: Any = _NO_BUFFER
        if self._is_exact_on_device:  # `prepare` takes the memory, so that a worker without neighbours needs none
            self._new_buffer = vector.new_buffer_on_device
        else:
            self.snapshot, self.increments = self._new_buffer(), self._new_buffer()
        self._buffers = ExactBuffers(vector.exact or FlatVector([]))
        self.has_increments = True
        self._step = FinishedStep()  # the step after which the last exchange has begun
        self._beside_training: AbstractContextManager[None] = nullcontext()
        self._messenger = cast("Swaps", messenger)
        self._outer: OuterState | None = None
        if outer is not None:
            self._outer = OuterState(outer, vector)
        self.begin_outer_step()
        self._drift = drift or Drift(EventLog(neighborhood.worker))
        self._events = self._drift.events
        device_bytes = None  # the limit on fragments, if they are kept on a GPU
        if has_fragments and has_streams(vector.device):
            device_bytes = most_fragment_bytes(vector.size_bytes)
        self.budget = Budget(
            self._events,
            rounds,
            device_bytes,
            keeps_swaps_open=self._keeps_swaps_open,
            may_send_ahead=self._keeps_swaps_open and has_fragments,
        )
        self._links: dict[int, Link] = {}
        self._round_links = 1  # the most links that a round has had with the present members
        self._restarts_outer = False
        self._non_finite_rounds = 0  # counts consecutive rounds only

    @cached_property
    def _scratch(self) -> Any:
        """A buffer for the differences to further neighbours in a round; the default topology needs none."""
        return self._new_buffer()

    @cached_property
    def _mixed(self) -> FlatBuffer:
        """A buffer for the snapshot plus the increments so far, which is what the rounds after the first send."""
        return self._vector.new_buffer()

    def begin_anew(self) -> None:
        """Forget all links and restart the outer step, because this worker was alone or got other parameters."""
        self._links = {}
        self._restarts_outer = True

    def forget_old_weights(self) -> None:
        """Restart what remembers weights that the program has replaced. No exchange may be running."""
        self._restarts_outer = True
        for link in self._links.values():
            if not link.auto:  # `Auto` damps what a distant point adds, and must keep its place in the model
                link.begin_anew()

    def close(self) -> None:
        """Free the buffers that only another exchange would need. What a checkpoint holds stays."""
        self.snapshot = _NO_BUFFER
        self._exact.forget_snapshot()
        if self._is_exact_on_device and self.increments is not _NO_BUFFER:
            with suppress(RuntimeError):  # a GPU that has failed must not hide the error that has ended the training
                self.increments = self._vector.over(self.increments.save())
        for name in ("_scratch", "_mixed"):
            vars(self).pop(name, None)
        self._recycler.clear()
        for link in self._links.values():
            if link.auto:
                link.auto.free_point()

    def begin_outer_step(self) -> None:
        """Start the outer step from the current parameters, which a hook may have set since this object was created."""
        if self._outer is not None:
            self._write_codebooks()
            self._vector.write(self._outer.point)
            self._vector.wait_until_written()

    def prepare(self, number: int, has_snapshot: bool = True, after: FinishedStep | None = None) -> None:
        """Update the neighbours and take the snapshot. Call this on the training thread before `run`.

        Args:
            number: the number of this exchange.
            has_snapshot: false if the exchange sends nothing, and only collects answers.
            after: the step that has just been trained; by default one whose duration is not known.
        """
        self._step = after or FinishedStep()
        self.budget.begin_exchange(self._step)
        self._take_snapshot(number, has_snapshot)

    def _take_snapshot(self, number: int, has_snapshot: bool) -> None:
        began = time.thread_time()
        partners = self._partners(number * self.rounds)
        if has_snapshot:
            self._write_codebooks()
            self._buffers.take_snapshot()
        if isinstance(self.snapshot, Fragments):
            self._forecast.take(self.snapshot, (link for link in partners if link.auto))
            self._beside_training = self._vector.beside_training()
        elif self._is_exact_on_device:
            self.snapshot = self.increments = self._vector.staging_buffer()
            if has_snapshot:
                self._vector.write(self.snapshot)
            self._beside_training = self._vector.beside_training()
        elif has_snapshot:
            self._vector.write(self.snapshot)
        self.budget.spend(time.thread_time() - began)

    def _write_codebooks(self) -> None:
        for codebook in self._vector.codebooks.values():
            codebook.write()

    def _partners(self, round_number: int) -> Iterable[Link]:
        """Update the members now, and return a lazy iterator over the links to the neighbours of a round."""
        self._follow_members(round_number)
        return (
            self._link(neighbor, round_number)
            for neighbor in self._fitting(self.neighborhood.weights(round_number), round_number)
        )

    def _fitting(self, neighbors: Collection[int], round_number: int) -> list[int]:
        """Return the neighbours whose next fragments fit into one snapshot: at least one, and the idlest first."""
        if not isinstance(self.snapshot, Fragments):
            return [*neighbors]
        # Ties are broken by number, so both ends of the run's idlest link choose it.
        links = sorted(
            (self._link(neighbor, round_number) for neighbor in sorted(neighbors)), key=lambda link: link.last
        )
        totals = itertools.accumulate(link.next_span.blocks for link in links)
        count = sum(total <= self.budget.most_blocks(self.snapshot.blocks) for total in totals)
        fitting = {link.neighbor for link in links[: max(count, 1)]}
        return [neighbor for neighbor in neighbors if neighbor in fitting]

    def add_early(self, targets: Targets, unless: Tensor | None = None) -> None:
        """Add the increments of some tensors ahead of the others. Call this on the training thread after `run`."""
        began = time.thread_time()
        if self.has_increments:
            self._cancel_fragments(unless)
            if isinstance(self.increments, Fragments):
                self.increments.add_to(targets)
            else:
                self._vector.add_(self.increments, unless, targets)
        self.budget.spend(time.thread_time() - began)

    def _cancel_fragments(self, is_cancelled: Tensor | None) -> None:
        if is_cancelled is not None and isinstance(self.increments, Fragments):
            for section in self.increments.sections:
                section.masked_fill_(is_cancelled, 0)

    def drop_increments(self) -> None:
        """Discard the increments that `run` has computed, because they belong to weights that were replaced."""
        self.has_increments = False

    def take_heard(self) -> set[str]:
        """Return the `trained` of neighbours that gossip other parameters, once. No exchange may be running."""
        heard, self._heard = self._heard, set()
        return heard

    def add_increments(self, targets: Targets | None = None, unless: Tensor | None = None) -> None:
        """Add the increments to all tensors, or to `targets`, and end the exchange that `run` has computed.

        `unless` is a boolean on a GPU that cancels the increments there, so that the host need not wait for it.
        """
        began = time.thread_time()
        if self.has_increments:
            if targets != []:
                self._cancel_fragments(unless)
            if isinstance(self.increments, Fragments):
                self.increments.add_to_vector(targets)
            elif targets != []:
                self._vector.add_(self.increments, unless, targets)
            self._buffers.vector.add_(self._buffers.increments, unless=unless)
            for codebook in self._vector.codebooks.values():
                codebook.read()
        if self._is_exact_on_device:  # the vector keeps the buffer, and can free it now
            self.snapshot = self.increments = _NO_BUFFER
        self.budget.spend(time.thread_time() - began)

    def run(self, number: int, step: int, tamper: Tamper | None = None) -> GossipReport:
        """Swap `snapshot` with the neighbours and compute the increments; runs on the gossip thread.

        Args:
            number: the number of this exchange, which is the same at both ends of a swap.
            step: the batch after which the snapshot was taken.
            tamper: corrupts what is sent, for fault injection.

        Raises:
            PeerError: this worker has been evicted, or another worker has failed.
        """
        # A GPU copies the snapshot only after the batch's kernels that were queued before. So this wait includes
        # training time, and is not counted as time of the exchange.
        self._vector.wait_until_written()
        self._buffers.begin_exchange()
        self._exact.forget_snapshot()
        with self._beside_training:
            return self._swap(number, Tally(step), tamper)

    def _swap(self, number: int, tally: Tally, tamper: Tamper | None) -> GossipReport:
        """Go through the rounds of an exchange. Each round mixes the result of the one before."""
        point = self.snapshot
        for rounds_done in range(self.rounds):
            if rounds_done and not tally.is_empty:
                point = self._mixed.copy_(self.snapshot).add_(self.increments)
            distances_before = len(tally.distances)
            self._mix_round(number * self.rounds + rounds_done, point, tally, tamper)
            if rounds_done:  # only the first round's distances are reported
                del tally.distances[distances_before:]
        return self._finish(tally, has_snapshot=True)

    def _mix_round(self, round_number: int, point: Buffer, tally: Tally, tamper: Tamper | None) -> None:
        """Swap `point`, s_i, with each neighbour j of a round, and add `W[i, j] (s_j - s_i)` to the increments."""
        weights = self.neighborhood.weights(round_number)
        # The fragments of a round are sized to fit together. After a change of members that takes a few swaps.
        self._round_links = max(self._round_links, len(weights))
        neighbors = self._messenger.begin(round_number, self._fitting(weights, round_number))
        links = [self._link(neighbor, round_number) for neighbor in neighbors]
        if links:
            norm = self._check(point, tally.step, tamper)
            for link in links:
                self._post(link, round_number, point, Head(self._version, norm, stake=weights[link.neighbor]))
        self._free_snapshot()

        began = time.perf_counter()
        answers = [self._messenger.take(link.neighbor) for link in links]
        for link in links:
            self._messenger.wait_until_sent(link.neighbor, link.is_sent)
        tally.waited_seconds += time.perf_counter() - began

        for link, arrived in zip(links, answers, strict=True):
            weight = weights[link.neighbor]
            # Ends that see different members may have different weights.
            if arrived is not None and Head(*arrived.head).stake == weight:
                link.last = round_number
                self._add(link, arrived, point, weight, tally)

    def _follow_members(self, round_number: int) -> None:
        """Update the neighbourhood, and drop the links that are idle or whose neighbour has gone."""
        has_changed = self.neighborhood.update()
        members = self.neighborhood.workers
        # A link may take as much memory as the model, so idle links are dropped.
        kept = (link for link in self._links.values() if self._idle_rounds(link, round_number) <= _MOST_IDLE_ROUNDS)
        self._links = {link.neighbor: link for link in kept if link.neighbor in members}
        self._differing.intersection_update(members)
        if has_changed:
            self._round_links = 1
            # A worker that has joined may have moved a neighbour far, so earlier distances say little.
            for link in self._links.values():
                link.outliers = OutlierFilter()

    def _idle_rounds(self, link: Link, round_number: int) -> float:
        """Return for how many rounds a link could have been used, and was not."""
        return round_number - link.last

    def _check(self, point: Buffer, step: int, tamper: Tamper | None) -> float:
        """Return the norm of what is about to be sent, and leave the run if the parameters stay non-finite."""
        norm = point.norm()
        if math.isfinite(norm):
            self._non_finite_rounds = 0
            if tamper is not None:
                tamper(point)
        else:
            self._non_finite_rounds += 1
            self._events.add("not_published", step, None, "this worker's parameters are not finite")
            if self._non_finite_rounds == _MOST_NON_FINITE_ROUNDS:
                self._messenger.resign("its parameters are not finite")
        return norm

    def _post(self, link: Link, number: int, point: Buffer, head: Head, appendix: Tensor | None = None) -> None:
        """Encode this worker's message for a swap, and start sending it."""
        if link.auto is not None:
            link.auto.is_local = self._messenger.is_local(link.neighbor)
        self.budget.count_post(link.auto, link.is_pending)
        if link.auto is not None and not link.auto.has_point:
            kept_points = sum(other.auto.has_point for other in self._links.values() if other.auto)
            link.auto.may_keep_point = kept_points < most_points(self._vector.size_bytes)
            link.auto.origin = self._origin
        if link.auto and link.auto.blocks.count:
            buffers = self._buffers.select(link.next_span, link.auto.blocks.count)
        else:
            buffers = self._buffers.select(Span(0, 1), blocks=1)
        if self._compression is None and math.isfinite(head.norm):
            point = self._exact.outgoing(cast(FlatBuffer, point))
        if self._differing:
            head = head._replace(trained=self._trained)
        posted = link.message(number, point, head._replace(step=self._step.number))
        posted.buffers = buffers
        for codebook in self._vector.codebooks.values():
            codebook.note_post(posted)
        payload = posted.message
        if buffers:
            payload = torch.cat([payload, *(piece.values.view(torch.uint8) for piece in buffers)])
        if appendix is not None:
            payload = torch.cat([payload, appendix])
        if link.is_pending:
            link.is_sent = self._messenger.post(link.neighbor, posted.head, payload, is_ahead=True)
        else:
            link.is_sent = self._messenger.post(link.neighbor, posted.head, payload)

    def _free_snapshot(self) -> None:
        """Free the snapshot's fragments once their messages are encoded, because the differences need the memory."""
        if isinstance(self.snapshot, Fragments):
            self.snapshot.zero_()

    def _add(self, link: Link, arrived: Arrived, point: Buffer, weight: float, tally: Tally) -> bool:
        """Add a swap to the increments; returns whether it was accepted. Both ends reach the same decision."""
        head = Head(*arrived.head)
        if not self._has_same_tensors(link, head, tally.step) or not link.is_in_step(head):
            return False
        is_outdated = min(head.step, link.sent.step) < self._step.oldest_number
        if is_outdated and not link.auto:
            link.begin_anew()
            return False
        tally.swaps += 1
        sent_bytes = link.message_bytes + link.posted.buffer_bytes
        tally.bytes_sent += sent_bytes
        further_bytes = link.sent.appendix_bytes + link.posted.buffer_bytes
        codec_part = 1 / (1 + further_bytes / max(link.message_bytes, 1))
        self._count_swap(link.neighbor, self._part_of_model(link), sent_bytes)
        target = self._buffer_for_difference(tally)
        span = None
        if link.auto:
            span = link.auto.span  # reading moves on to the next fragment
            tally.decoded_blocks += span.blocks
        end = len(arrived.payload) - link.posted.buffer_bytes
        if self._compression is None:
            point = self._exact.take_sent(link.posted, cast(FlatBuffer, point))
        distance = link.read_difference(head, arrived.payload[:end], point, target, weight)
        reason = link.outliers.check((link.sent.norm, head.norm), distance)
        if reason is not None:
            tally.rejected += 1
            self._events.add("payload_rejected", tally.step, link.neighbor, reason)
            self._drift.see_failure(tally.step, link.neighbor, reason)
            link.reject()
        elif not is_outdated:
            self._drift.see_swap(tally.step, link.neighbor, distance, link.sent.norm, self._vector.names, target)
            tally.distances.append(distance)
            for name, codebook in self._vector.codebooks.items():
                carried = [slice(0, len(codebook.rows))]
                if link.auto and span:
                    carried = link.auto.blocks.elements_in(span, self._vector.names.index(name))
                codebook.note_swap(link.posted, link.last, weight, carried, has_outer=self._outer is not None)
            if target is not self.increments:  # the first difference was written there directly
                self.increments.add_(target)
            self._buffers.mix(link.posted.buffers, arrived.payload[end:], weight)
            tally.is_empty = False
        if link.auto is not None:
            speed = self._messenger.measure(link.neighbor)
            self.budget.follow(link.auto, link.neighbor, speed, tally.step, self._round_links, codec_part)
        return reason is None and not is_outdated

    def _has_same_tensors(self, link: Link, head: Head, step: int) -> bool:
        """Whether a neighbour gossips the same tensors. If not, the two tell each other which they train."""
        if head.version == link.sent.version:
            self._differing.discard(link.neighbor)
            return True
        self._drift.see_failure(step, link.neighbor, "the two do not train the same parameters")
        self._differing.add(link.neighbor)
        if head.trained:
            self._heard.add(head.trained)
        return False

    def _buffer_for_difference(self, tally: Tally) -> Any:
        """Return where the next difference is written. The first goes straight to the increments, to save a copy."""
        if tally.is_empty:
            return self.increments
        return self._scratch

    def _part_of_model(self, link: Link) -> float:
        """Return the fraction of the weights that a link's message carries, in whatever precision."""
        if link.auto:
            return link.auto.span.blocks / max(link.auto.blocks.count, 1)
        if isinstance(self._compression, Sparse | PowerGossip):
            return link.message_bytes / max(self._vector.size_bytes, 1)
        return 1.0

    def _finish(self, tally: Tally, has_snapshot: bool) -> GossipReport:
        """Complete the increments with the outer step, if there is one, and return the report of the exchange."""
        self.has_increments = not tally.is_empty or self._outer is not None
        if tally.is_empty:
            self.increments.zero_()
        if isinstance(self.increments, Fragments):
            self._scratch.zero_()  # or its last difference would outlive the increments
        core_seconds = time.thread_time() - tally.core_started
        busy_seconds = time.perf_counter() - tally.started - tally.waited_seconds
        self.budget.end_exchange(core_seconds, busy_seconds, tally.decoded_blocks)
        if self._outer is not None and has_snapshot:
            if self._restarts_outer:
                self._outer.begin(self.snapshot)
            self._outer.step(self.snapshot, self.increments)
            self._restarts_outer = False
        elif self._outer is not None:
            self._outer.point.add_(self.increments)
        if self.has_increments and isinstance(self.increments, FlatBuffer):
            self._vector.prefetch(self.increments)
        return tally.report(self.rounds)

    @property
    def allowed_delay(self) -> int:
        """By how many steps an exchange may be late, as `compression="auto"` has found."""
        links = list(self._links.values())  # a copy, because the gossip thread may add a link meanwhile
        return max((link.auto.allowed_delay for link in links if link.auto is not None), default=0)

    def only_point(self) -> dict[str, Tensor]:
        """Return the public point of this worker's only link as flat views by name; nothing if it has other links."""
        codecs = [link.auto for link in self._links.values()]
        if len(codecs) != 1 or codecs[0] is None:
            return {}
        point = codecs[0].point()
        return {self._vector.names[index]: values for index, values in point.items()}

    def _link(self, neighbor: int, round_number: int = 0) -> Link:
        """Return the link to a neighbour, creating it on first use."""
        if neighbor not in self._links:
            worker = self.neighborhood.worker
            make_codec = partial(_make_codec, self._compression, self._vector, worker, neighbor, self._seed)
            self._links[neighbor] = Link(neighbor, self._vector, make_codec, round_number)
        return self._links[neighbor]

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the links and of the outer optimizer, for a checkpoint."""
        outer_state = None
        if self._outer is not None:
            outer_state = self._outer.state_dict()
        state = {
            "topology": self.neighborhood.topology.describe(),
            "is_auto": isinstance(self._compression, Auto),
            "links": {neighbor: link.state_dict() for neighbor, link in self._links.items()},
            "outer": outer_state,
        }
        if self._vector.exact is not None:
            return state | {"buffers": self._buffers.increments.save()}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> str:
        """Restore `state_dict`; returns "", or the mismatch (such as "another topology") that resets the links."""
        self._restarts_outer = False
        self.has_increments = True
        if "buffers" in state:
            self._buffers.increments.load(state["buffers"])
        if self._outer is not None and state["outer"] is not None:
            self._outer.load_state_dict(state["outer"])
        if state["links"] and state["topology"] != self.neighborhood.topology.describe():
            return "another topology"  # for example after a worker was lost and the others were renumbered
        try:
            for neighbor, link_state in state["links"].items():
                self._link(neighbor).load_state_dict(link_state)
        except ValueError:  # a codec does not know the state
            self._links = {}
            return "another compression"
        return ""

    def load_increments(self, saved: Any) -> None:
        """Restore the increments that were in flight, whether they were saved whole or as fragments."""
        if isinstance(self.increments, FlatBuffer) and not isinstance(saved, Tensor):
            saved = Fragments(self._vector).load(saved).whole().bytes
        self._vector.free_device_memory()  # it may hold the increments that these replace
        if self._is_exact_on_device:
            self.increments = self._vector.staging_buffer()
        self.increments.load(saved)


def uses_fragments(compression: Compression | None, rounds: int, outer: OuterNesterov | None) -> bool:
    """Whether snapshots hold only the swapped fragments. A second round or an outer step needs the whole vector."""
    return isinstance(compression, Auto) and rounds == 1 and outer is None


def is_exact_on_device(
    vector: FlatVector, compression: Compression | None, rounds: int, outer: OuterNesterov | None
) -> bool:
    """Whether a GPU does the arithmetic of exact swaps. A second round or an outer step needs further whole buffers."""
    is_exact = compression is None or isinstance(compression, Exact)
    return is_exact and has_streams(vector.device) and rounds == 1 and outer is None


def _message_version(vector: FlatVector, compression: Compression | None) -> int:
    """Return a number that differs between workers that gossip other tensors, or of which only one uses `Auto`.

    Workers may switch to `Auto` at different steps, and must not swap until both have.
    """
    if isinstance(compression, Auto):
        return vector.tag ^ 1
    return vector.tag


def _make_codec(
    compression: Compression | None, vector: FlatVector, worker: int, neighbor: int, seed: int
) -> Codec | None:
    if compression is None:
        return None
    edge = min(worker, neighbor), max(worker, neighbor)
    return compression.codec(vector, edge, worker, seed)
