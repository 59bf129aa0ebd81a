"""One exchange: t rounds in which a worker swaps snapshots with its neighbours and sums what to add.

In a round with the symmetric, doubly stochastic matrix W, worker i adds

    increments_i += sum_j W[i, j] (s_j - s_i)

The two ends of a swap add opposite amounts or nothing, so the mean over workers does not move: not when a swap is late,
refused, or a message is rejected. Only a connection that breaks during a swap can leave one end with its half.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from threading import Event
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor

from lightning_decgan.gossip.compression.auto import CHOICES, Network, _AutoCodec
from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.neighborhood import Neighborhood
from lightning_decgan.gossip.outer import OuterNesterov, OuterState
from lightning_decgan.gossip.outliers import OutlierFilter
from lightning_decgan.gossip.vector import FlatBuffer, FlatVector
from lightning_decgan.peers import memory

if TYPE_CHECKING:
    from lightning_decgan.gossip.compression import Codec, Compression
    from lightning_decgan.peers.swaps import Swaps


_ROUNDS = 9  # of which the median says how long the arithmetic takes
_LONG_AGO = 1000  # rounds
_MOST_UNSOUND_ROUNDS = 3  # rounds in a row without finite parameters, and this worker leaves


@dataclass(frozen=True)
class GossipReport:
    """What one exchange cost this worker, and what it saw.

    Attributes:
        step: the batch after which the snapshot was taken, counted from 1.
        rounds: gossip rounds.
        swaps: finished swaps, one per neighbour and round.
        bytes_sent: as many were received.
        exchange_seconds: from the snapshot until the increments are ready and all neighbours have read the snapshot;
            mostly hidden behind compute.
        wait_seconds: what the training thread waited for.
        late_steps: by how many steps the increments came late.
        rejected: swaps that were not added.
        neighbor_distance: mean of `|s_j - s_i|` over the first round's neighbours, as decoded: with `Sparse` and
            `PowerGossip` only of what was sent; `None` if there were none.
    """

    step: int
    rounds: int
    swaps: int
    bytes_sent: int
    exchange_seconds: float
    wait_seconds: float = 0.0
    late_steps: int = 0
    rejected: int = 0
    neighbor_distance: float | None = None


class Exchange:
    """Turns a worker's `snapshot` into `increments`, what to add to its parameters: `(W_t ... W_1 - I) s`.

    Args:
        vector: the layout of the snapshot.
        neighborhood: the neighbours and their weights.
        messenger: carries the messages; a worker without neighbours needs none.
        rounds: t.
        compression: what a swap carries; `None` is everything in full precision.
        outer: the outer optimizer through which the change goes, if any.
        seed: for the compression.
        events: where rejected messages are noted.
    """

    def __init__(
        self,
        vector: FlatVector,
        neighborhood: Neighborhood,
        messenger: Swaps | None = None,
        rounds: int = 1,
        compression: Compression | None = None,
        outer: OuterNesterov | None = None,
        seed: int = 0,
        events: EventLog | None = None,
    ) -> None:
        self.neighborhood, self.rounds = neighborhood, rounds
        self.tag = vector.tag
        self.snapshot, self.increments = vector.new_buffer(), vector.new_buffer()
        self.free_seconds = math.inf  # that an exchange may take before a step waits for it
        self._vector, self._compression, self._seed = vector, compression, seed
        self._messenger = cast("Swaps", messenger)
        self._mixed = vector.new_buffer() if rounds > 1 else None
        self._outer = None if outer is None else OuterState(outer, vector)
        self.begin_here()
        self._events = events or EventLog(neighborhood.worker)
        self._links: dict[int, _Link] = {}
        self._begins_anew = False
        self._unsound = 0  # snapshots in a row that were not finite
        self._waited_seconds = 0.0  # for messages, in this exchange
        self._busy_seconds = deque[float](maxlen=_ROUNDS)  # with the rest

    @cached_property
    def _scratch(self) -> FlatBuffer:
        """For the second neighbour of a round; with the default topology there is none."""
        return self._vector.new_buffer()

    def begin_anew(self) -> None:
        """The next snapshot has nothing to do with the last ones: this worker was alone, or got other parameters."""
        self._links, self._begins_anew = {}, True

    def begin_here(self) -> None:
        """Begin the outer step from the present parameters: a hook may have set them after this was made."""
        if self._outer is not None:
            self._vector.write(self._outer.point)
            self._vector.wait_until_written()

    def run(self, number: int, step: int, tamper: Callable[[FlatBuffer], None] | None = None) -> GossipReport:
        """Swap and mix what is in `snapshot`; runs on the gossip thread.

        Args:
            number: of this exchange; the two ends of a swap count alike.
            step: the batch of the snapshot.
            tamper: spoils what is sent, for fault injection.

        Raises:
            PeerError: this worker was given up by the others, or one of them has failed.
        """
        self._vector.wait_until_written()
        started, self._waited_seconds = time.monotonic(), 0.0
        before = self.neighborhood.members.number
        self.neighborhood.update()
        members, now = self.neighborhood.topology.members, number * self.rounds
        # A link may take as much memory as the model, so old ones go: by rounds, as both ends must forget together.
        self._links = {w: link for w, link in self._links.items() if w in members and now - link.last <= _LONG_AGO}
        if self.neighborhood.members.number != before:  # whoever has come may have moved a neighbour by much
            for link in self._links.values():
                link.outliers = OutlierFilter()
        point, is_empty = self.snapshot, True
        swaps, bytes_sent, rejected, distances = 0, 0, 0, []
        for done in range(self.rounds):
            if done:
                assert self._mixed is not None
                point = self._mixed.copy_(self.snapshot).add_(self.increments)
            round = number * self.rounds + done
            links, sent = self._swap(round, point, step, tamper)
            for link in links:
                # The first difference is written straight to the increments, which saves two passes over memory.
                target = self.increments if is_empty else self._scratch
                distance = link.read_difference(round, point, target)
                link.arrived, link.last = None, round  # frees the message: its sender on this machine waits for that
                reason = link.outliers.check(link.norms, distance)
                if reason is not None:
                    rejected += 1
                    self._events.add("payload_rejected", step, link.neighbor, reason)
                    link.reset()
                elif is_empty:
                    is_empty = False
                else:
                    self.increments.add_(target)
                if reason is None and not done:
                    distances.append(distance)
                self._follow_network(link, step)
                swaps, bytes_sent = swaps + 1, bytes_sent + link.message_bytes
            if is_empty:
                self.increments.bytes.zero_()
            # Neighbours on this machine read the snapshot in place, and wait for this worker to read theirs.
            for neighbor, event in sent:
                began = time.monotonic()
                self._messenger.wait_until_sent(neighbor, event)
                self._waited_seconds += time.monotonic() - began
        self._busy_seconds.append((time.monotonic() - started - self._waited_seconds) / self.rounds)
        if self._outer is not None:
            if self._begins_anew:
                self._outer.begin(self.snapshot)
            self._outer.step(self.snapshot, self.increments)
        self._begins_anew = False
        self._vector.prefetch(self.increments)
        return GossipReport(
            step=step,
            rounds=self.rounds,
            swaps=swaps,
            bytes_sent=bytes_sent,
            exchange_seconds=time.monotonic() - started,
            rejected=rejected,
            neighbor_distance=sum(distances) / len(distances) if distances else None,
        )

    def _swap(
        self, round: int, point: FlatBuffer, step: int, tamper: Callable[[FlatBuffer], None] | None
    ) -> tuple[list[_Link], list[tuple[int, Event]]]:
        """Swap with all neighbours at once; returns the links that took part, and what was sent to whom."""
        messenger, weights = self._messenger, self.neighborhood.weights(round)
        # By this both ends know that they have the same members and the same parameters, or they do not swap.
        members = self.neighborhood.members
        version = members.number ^ members.mark << 16 ^ self.tag
        neighbors = messenger.begin(round, version, weights)
        if not neighbors:
            return [], []
        norm = point.norm()
        self._unsound = 0 if math.isfinite(norm) else self._unsound + 1
        if self._unsound:
            self._events.add("not_published", step, None, "this worker's parameters are not finite")
            if self._unsound == _MOST_UNSOUND_ROUNDS:
                messenger.resign("its parameters are not finite")
        elif tamper is not None:
            tamper(point)
        links, sent = [self._link(neighbor, round) for neighbor in neighbors], []
        for link in links:
            link.begin_round(weights[link.neighbor])
            payload = link.message(round, point) if math.isfinite(norm) else torch.empty(0, dtype=torch.uint8)
            sent.append((link.neighbor, messenger.post(link.neighbor, round, norm, payload)))
        for link in links:
            began = time.monotonic()
            arrived = messenger.take(link.neighbor, round)
            self._waited_seconds += time.monotonic() - began
            if arrived is not None and arrived.version == version:
                link.arrived, link.norms = arrived.payload, (norm, arrived.norm)
        return [link for link in links if link.arrived is not None], sent

    def _follow_network(self, link: _Link, step: int) -> None:
        """Let `compression="auto"` see how fast the connection is, and tell the user what comes of it."""
        codec = link.auto
        if codec is None or (speed := self._messenger.measure(link.neighbor)) is None:
            return
        busy_seconds = statistics.median(self._busy_seconds) if self._busy_seconds else 0.0
        network = Network(*speed, self.free_seconds / self.rounds, busy_seconds)
        codec.follow(network)
        if codec.is_measured and codec.place != link.last_choice:
            if codec.decides and all(codec.place != other.last_choice for other in self._links.values()):
                self._events.add("network", step, link.neighbor, f"{network}: {CHOICES[codec.place].effect}")
            link.last_choice = codec.place

    @property
    def allowed_delay(self) -> int:
        """By how many steps an exchange may be late, as `compression="auto"` has found."""
        return max((link.auto.allowed_delay for link in list(self._links.values()) if link.auto is not None), default=0)

    def _link(self, neighbor: int, round: int = 0) -> _Link:
        """The link to a neighbour, made when it is first met."""
        if neighbor not in self._links:
            codec = None
            if self._compression is not None:
                worker = self.neighborhood.worker
                ends = (min(worker, neighbor), max(worker, neighbor))
                codec = self._compression.codec(self._vector, ends, worker, self._seed)
            self._links[neighbor] = _Link(neighbor, self._vector, codec, round)
        return self._links[neighbor]

    def state_dict(self) -> dict[str, Any]:
        """What a resumed run needs beside the snapshot."""
        return {
            "topology": self.neighborhood.topology.describe(),
            "links": {neighbor: link.state_dict() for neighbor, link in self._links.items()},
            "outer": None if self._outer is None else self._outer.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore `state_dict`. Links start anew if workers were lost, as the others' numbers have changed."""
        self._begins_anew = False
        if state["topology"] == self.neighborhood.topology.describe():
            for neighbor, link_state in state["links"].items():
                self._link(neighbor).load_state_dict(link_state)
        if self._outer is not None and state["outer"] is not None:
            self._outer.load_state_dict(state["outer"])


class _Link:
    """The swaps with one neighbour: what is sent, and the difference that comes of it."""

    def __init__(self, neighbor: int, vector: FlatVector, codec: Codec | None, round: int) -> None:
        self.neighbor, self._vector, self._codec, self.last = neighbor, vector, codec, round
        self.auto = codec if isinstance(codec, _AutoCodec) else None
        self.last_choice: int | None = None  # of `compression="auto"`
        self.outliers = OutlierFilter()
        self._message = torch.empty(0, dtype=torch.uint8)
        self.begin_round(0.0)

    def begin_round(self, weight: float) -> None:
        """The neighbour has this weight now, and nothing of it has arrived yet."""
        self._weight = weight
        self.message_bytes = self._vector.size_bytes if self._codec is None else self._codec.message_bytes
        if self._codec is not None and len(self._message) != self.message_bytes:
            self._message = memory.take(self.message_bytes).zero_()  # neighbours on this machine read it in place
        self.arrived: Tensor | None = None  # the neighbour's message
        self.norms = (0.0, 0.0)  # of the two snapshots

    def message(self, round: int, point: FlatBuffer) -> Tensor:
        """What to send of a snapshot."""
        if self._codec is None:
            return point.bytes
        self._codec.encode(round, point, self._message)
        return self._message

    def read_difference(self, round: int, point: FlatBuffer, target: FlatBuffer) -> float:
        """Write `weight * (s_neighbour - s_own)` to `target`; returns the norm of the difference."""
        if self.arrived is None or not all(map(math.isfinite, self.norms)):
            return math.nan  # at least one end has sent nothing
        if self._codec is None:
            return target.set_difference_(self._vector.over(self.arrived), point, self._weight)
        return self._codec.decode(round, self._message, self.arrived, target, self._weight)

    def reset(self) -> None:
        """The difference was rejected, at both ends."""
        if self._codec is not None:
            self._codec.reset()

    def state_dict(self) -> dict[str, Any]:
        """What a resumed run needs."""
        return {
            "codec": None if self._codec is None else self._codec.state_dict(),
            "outliers": {"accepted": list(self.outliers.accepted)},
            "last": self.last,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore `state_dict`."""
        self.outliers, self.last = OutlierFilter(**state["outliers"]), state.get("last", 0)
        if self._codec is not None:
            self._codec.load_state_dict(state["codec"] or {})
