"""Runs collectives: each worker sends its share to all others, and all compute the same result from the shares.

If a worker is lost during a call, the others restart the call without it. A worker that has already finished the call
answers them with its result. So all surviving workers get the same result, and this costs no extra message as long as
no worker is lost.

Calls are matched across workers by their order. Each call carries a description, and if two matched calls differ, the
error names both.

A call may have several phases, in each of which workers send each other shares. Phase 0 scatters the shards of a
tensor, phase 1 gathers the shares that make up the result, and higher phases are free for the caller's own use.

In `reduce_to` only the root waits. The others keep their shares until the root is heard in a later call, and send them
again if the root's own message shows that it may lack them.
"""

from __future__ import annotations

import json
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.peers.errors import WorkerLost
from lightning_decgan.peers.membership.members import FINISHED
from lightning_decgan.peers.protocols.world import Participants, World
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.peers.transport.mesh import ConnectionState, Mesh
from lightning_decgan.utils.casting import convert, flattened
from lightning_decgan.utils.masks import from_mask, to_mask
from lightning_decgan.utils.temporary import changed

_EMPTY = torch.empty(0, dtype=torch.uint8, device="cpu")
_URGENT_BYTES = 1 << 16  # shares up to this size overtake gossip; for larger tensors, each worker reduces one shard
_MOST_POSTED = 256  # a worker waits if it is this many calls ahead of their roots
_SCATTER_PHASE, _RESULT_PHASE = 0, 1
_NO_MOMENT = (-1, -1, -1)  # fills the place of a moment in a `Key`, and sorts before every epoch

Key = tuple[str, tuple[int, ...]]
"""Identifies a call by its series (the group that makes it) and its position in that series."""


class Share(NamedTuple):
    """One worker's contribution to a collective: a JSON value and a tensor of bytes."""

    value: Any = None
    body: Tensor = _EMPTY


Shares = dict[int, Share]
"""The shares by worker number, in ascending order."""


@dataclass
class _Call:
    """Everything that this worker has received for one collective call."""

    what: dict[int, str] = field(default_factory=dict)  # each worker's description of the call
    shares: dict[tuple[Any, ...], Shares] = field(default_factory=lambda: defaultdict(dict))  # by workers and phase
    absent: set[int] = field(default_factory=set)  # the workers that have skipped this call
    result: Shares = field(default_factory=dict)  # as sent by workers that have finished the call
    result_size: int = -1  # how many shares the whole result has, or -1 while no worker has sent any of it
    round: int = 0  # the highest number that any worker has for its next gossip exchange
    # The state of the connection to each worker when this worker sent its shares.
    connections: dict[int, ConnectionState | None] = field(default_factory=dict)


class _Finished(NamedTuple):
    """A call that this worker has finished, kept for workers that still need its result."""

    key: Key
    result: Shares
    round: int


@dataclass
class _Posted:
    """This worker's share in a call that it has left without waiting."""

    what: str
    root: int
    share: Share
    connection: ConnectionState | None  # the state of the connection to the root when the share was sent
    unconfirmed: tuple[int, ...]  # the workers of the attempt that it was sent for, until the root is heard in the call


class _BeginAgain(Exception):
    """Aborts an attempt, because the participants have changed or another worker has sent the result."""


class Collectives:
    """The collectives of one worker.

    Attributes:
        outlive_losses: whether to continue without a lost worker. If it is false, a loss is an error.
        is_by_moment: whether to restart the count of calls at each `Moment`, because workers may skip some moments.
        only_root_waits: whether `reduce_to` lets the other workers go on. Gossip must then have no rounds.
        advice: is appended to the error that workers have made different calls.
        meetings: the number of this session's collectives in which all workers have waited for each other.
        prepare: a callback that runs before each collective in which all workers wait for each other.
        arrive: a callback that runs after that, and waits for the other workers of this one's group.
        explain_loss: a callback that runs when a worker has gone, and raises an error if it knows the cause.
        on_wait: a callback that runs, with the mesh's lock held, when this worker begins to wait.
        last: the description and the moment of the latest collective of all workers.
        seconds: the total time that this worker has spent in collectives with others.
        missed_broadcasts: the shapes of the large broadcasts of which this worker, having come late, has another value.
        is_between_sites: returns whether the workers have data of their own, and so may belong to different owners.
    """

    def __init__(self, mesh: Mesh, world: World) -> None:
        self.mesh, self.world = mesh, world
        self.outlive_losses = self.is_by_moment = self.only_root_waits = False
        self.advice, self.meetings = "", 0
        self.forget_gossip()
        self.prepare: Callable[[], object] = lambda: None
        self.arrive: Callable[[], None] = lambda: None
        self._everybody: dict[threading.Thread, Sequence[int]] = {}
        self.on_wait: Callable[[], None] = lambda: None
        self.last: tuple[str, tuple[int, ...]] = "", ()
        self.seconds = 0.0
        self.missed_broadcasts: list[torch.Size] = []
        self.is_between_sites: Callable[[], bool] = lambda: False
        mesh.limits.is_between_sites = lambda: self.is_between_sites()  # the attribute is replaced later
        self._calls = defaultdict[Key, _Call](_Call)
        self._counts = Counter[str]()  # calls begun plus calls ended, by series, so it is odd during a call
        self._finished: dict[str, _Finished] = {}  # the last call of each series
        self._posted: dict[Key, _Posted] = {}
        self._known_losses: set[int] = set()
        self._missing: Callable[[], set[int]] = set
        self._session = mesh.session
        mesh.on("share", self._hear_share)
        mesh.on("result", self._hear_result)
        mesh.on("absent", lambda message: self._hear_absent(_key(message.head), message.worker))
        world.on_enter = self._enter_moment

    def follow_gossip(
        self, before: Callable[[], int], after: Callable[[int], object], *, outlive_losses: bool, only_root_waits: bool
    ) -> None:
        """Keep the collectives in step with a training's gossip, until `forget_gossip`.

        Args:
            before: runs before a collective of any group. It returns the number of the next gossip exchange.
            after: runs after a collective of all workers. It gets the highest number that `before` returned on any
                worker, and all workers continue from that exchange.
            outlive_losses: whether to continue without a lost worker, also after the training.
            only_root_waits: whether `reduce_to` lets the other workers go on, also after the training.
        """
        self.before: Callable[[], int] = before
        self.after: Callable[[int], object] = after
        self.outlive_losses, self.only_root_waits = outlive_losses, only_root_waits

    def forget_gossip(self) -> None:
        """Reset the callbacks of `follow_gossip`, and `explain_loss`."""
        self.explain_loss: Callable[[], None] = lambda: None
        self.before = lambda: 0
        self.after = lambda round_number: None

    def only_among(self, leaders: Sequence[int]) -> AbstractContextManager[None]:
        """Return a context within which this thread's calls that name no group include only these workers."""
        return changed(self, _everybody={threading.current_thread(): leaders})

    def may_unpickle(self) -> bool:
        """Whether other workers' objects may be unpickled: all have proved the key, so it is if they are one site."""
        return not self.is_between_sites()

    @property
    def missing(self) -> set[int]:
        """The workers whose shares this worker is waiting for in the current collective."""
        return self._missing()

    @property
    def count(self) -> int:
        """A counter that grows by one when a collective of all workers begins, and again when it ends."""
        return self._counts["all"]

    @property
    def awaited(self) -> dict[int, str]:
        """The workers that wait for this worker in a collective that it has not begun, and the call of each."""
        with self.mesh.changed:
            # Calls from before this worker's first batch are left over from the time before it was evicted.
            since = self.mesh.members.own.since if self.is_by_moment else ()
            calls = [
                call
                for (series, position), call in self._calls.items()
                if series in ("all", "any") and position >= since
            ]
            is_in_call = self._counts["all"] % 2 == 1 or self._counts["any"] % 2 == 1
            if is_in_call:
                return {}
            active = self.mesh.view.workers
            return {worker: what for call in calls for worker, what in call.what.items() if worker in active}

    @property
    def is_alone(self) -> bool:
        """Whether collectives currently run without any other worker."""
        return self.world.participants is not Participants.ALL or self.world.is_outside

    def gather(
        self, what: str, share: Share | Callable[[Attempt], Share], group: Sequence[int] | str = "all"
    ) -> Shares:
        """Send this worker's share to the group, and return the shares of all its workers.

        Args:
            what: a description of the call, in terms that the user knows. It must be the same on all workers.
            share: this worker's share, or a function that computes it together with the other workers.
            group: a list of workers, `"all"`, or `"any"` for the workers that make this call at this moment.

        Raises:
            WorkerLost: a worker was lost, and this run cannot continue without it.
            RuntimeError: another worker has made a different call.
            TimeoutError: a worker is alive but has not made the call in time.
        """
        group = self._everybody.get(threading.current_thread(), group) if group == "all" else group
        if group == "all" and not self.is_alone:
            self.prepare()
            self.arrive()
        shares = self._gather(what, share, group)
        self.meetings += group == "all"
        return shares

    def _gather(self, what: str, share: Share | Callable[[Attempt], Share], group: Sequence[int] | str) -> Shares:
        mesh, series = self.mesh, _series(group)
        if self.is_alone:  # every rank gets this worker's own share
            own_share = share if isinstance(share, Share) else share(Attempt(self, ("", ()), what, (mesh.worker,)))
            workers = (mesh.worker,) if self.world.participants is Participants.SOLO else self.world.workers
            return dict.fromkeys(workers if isinstance(group, str) else group, own_share)
        round_number, began = self.before(), time.perf_counter()
        with mesh.changed:
            self._counts[series] += 1
            key = self._next_key(series)
            call = self._calls[key]
            call.round = max(call.round, round_number)
            call.what[mesh.worker] = what
            self._decline_skipped_calls()
        try:
            result = self._run(key, what, share, None if isinstance(group, str) else group)
            with mesh.changed:
                self._finished[series] = _Finished(key, result, call.round)
                # Send the result to workers that have restarted the call, or whose link broke and may have lost this
                # worker's share.
                other_attempts = (shares for (workers, _), shares in call.shares.items() if workers != tuple(result))
                cut_off = {
                    worker
                    for worker, connection in call.connections.items()
                    if mesh.connection_to(worker) != connection
                }
                for worker in cut_off.union(*other_attempts) - {mesh.worker}:
                    self._send_result(worker, series)
        finally:
            with mesh.changed:
                self._counts[series] += 1
                self._calls.pop(key, None)
                self.seconds += time.perf_counter() - began
        if series == "all":
            self.last = what, self.world.moment
            self.after(call.round)
        return result

    def gather_values(self, what: str, value: Any, group: Sequence[int] | str = "all") -> dict[int, Any]:
        """Gather one JSON value from each worker of the group."""
        own_share = Share(json.loads(json.dumps(value)))  # as the others get it: a tuple becomes a list, for example
        return {worker: share.value for worker, share in self.gather(what, own_share, group).items()}

    def reduce(
        self, what: str, tensor: Tensor, combine: Callable[[Tensor], Tensor], group: Sequence[int] | str = "all"
    ) -> Tensor:
        """Reduce a tensor over the workers, element by element. `combine` reduces dim 0 of their stacked tensors."""
        flat = widened(tensor)
        what = f"{what} of {len(flat)} {str(flat.dtype).removeprefix('torch.')}"
        if flat.nbytes <= _URGENT_BYTES or self.is_alone:
            shares = self.gather(what, Share(body=flat.view(torch.uint8)), group)
            reduced = combine(torch.stack([share.body.view(flat.dtype) for share in shares.values()]))
        else:

            def reduce_part(attempt: Attempt) -> Share:
                parts = [share.body.view(flat.dtype) for share in attempt.scatter(flat).values()]
                return Share(body=combine(torch.stack(parts)).view(torch.uint8))

            reduced = torch.cat([share.body for share in self.gather(what, reduce_part, group).values()])
        return reduced.view(flat.dtype).view(tensor.shape).to(tensor.device, tensor.dtype)

    def reduce_to(
        self, root: int, what: str, tensor: Tensor, combine: Callable[[Tensor], Tensor], group: Sequence[int] | str
    ) -> Tensor | None:
        """Do what `reduce` does, but return None on all workers except `root`."""
        flat, worker = widened(tensor), self.mesh.worker
        if not self.only_root_waits or self.is_alone or flat.nbytes > _URGENT_BYTES:
            reduced = self.reduce(what, tensor, combine, group)
            return reduced if worker == root else None
        what = f"{what} of {len(flat)} {str(flat.dtype).removeprefix('torch.')}"
        own = Share(body=flat.view(torch.uint8))
        if worker != root:
            self._post(root, what, own, group)
            return None
        shares = self._gather(what, Share(), group) | {worker: own}
        reduced = combine(torch.stack([share.body.view(flat.dtype) for share in shares.values()]))
        return reduced.view(tensor.shape).to(tensor.dtype).to(tensor.device)

    def check_losses(self) -> None:
        """Record the lost workers, and raise WorkerLost if this run cannot continue without them."""
        view = self.mesh.view
        if view.gone.keys() - self._known_losses:
            self.explain_loss()
        if view.gone.keys() - self._known_losses and not self.outlive_losses:
            # The worker that notices a loss first exits because of it. Name the cause, not that worker.
            reasons = {**view.blamed, **view.gone}
            worker = min(reasons.keys() - self._known_losses, key=lambda worker: (reasons[worker] == FINISHED, worker))
            self.mesh.check()
            advice = f". {self.advice}" if self.advice and reasons[worker] == FINISHED and self.count % 2 else ""
            raise WorkerLost(f"{self.mesh.label(worker)} was lost: {reasons[worker]}{advice}")
        self._known_losses = set(view.gone)

    # ---- one call ----

    def _run(
        self, key: Key, what: str, share: Share | Callable[[Attempt], Share], group: Sequence[int] | None
    ) -> Shares:
        """Make attempts at a call until one succeeds, or until another worker has sent the whole result."""
        call = self._calls[key]
        series, _ = key

        def current_workers() -> tuple[int, ...]:
            present = (worker for worker in self.world.present() if group is None or worker in group)
            if self.world.is_outside:
                return (self.mesh.worker,)
            return tuple(worker for worker in present if worker not in call.absent)

        while len(call.result) != call.result_size:
            self.mesh.check()
            if series != "any":
                self.check_losses()
            attempt = Attempt(self, key, what, current_workers(), current_workers)
            try:
                own_share = share if isinstance(share, Share) else share(attempt)
                return attempt.all_to_all(dict.fromkeys(attempt.workers, own_share), _RESULT_PHASE)
            except _BeginAgain:
                continue
        return dict(sorted(call.result.items()))

    def _post(self, root: int, what: str, share: Share, group: Sequence[int] | str) -> None:
        """Take part in a call by sending the root a share, and leave the call at once."""
        mesh, series = self.mesh, _series(group)

        def has_room() -> bool:
            self.check_losses()
            return sum(key[0] == series and each.root == root for key, each in self._posted.items()) < _MOST_POSTED

        mesh.wait(has_room, lambda: [root], f"in {what}")
        with mesh.changed:
            self._counts[series] += 1
            key = self._next_key(series)
            self._counts[series] += 1
            call = self._calls.pop(key, _Call())
            workers = tuple(each for each in self.world.present() if isinstance(group, str) or each in group)
            unconfirmed = () if root in call.what else workers
            self._posted[key] = _Posted(what, root, share, mesh.connection_to(root), unconfirmed)
            for receiver in {root, *call.what}:
                for attempt in {workers, *(its_workers for its_workers, _ in call.shares)}:
                    self._send_posted(receiver, key, attempt)
            self._check_same_call(what, call)

    def _send_posted(self, worker: int, key: Key, workers: Sequence[int]) -> None:
        posted = self._posted[key]
        head = {"key": key, "what": posted.what, "workers": to_mask(workers), "phase": _RESULT_PHASE, "round": 0}
        self.mesh.send(worker, "share", head | {"value": None, "is_posted": True}, posted.share.body.numpy())

    def _check_same_call(self, own: str, call: _Call) -> None:
        for worker, what in sorted(call.what.items()):
            if what != own:
                raise RuntimeError(
                    f"{self.mesh.label()} called {own}, {self.mesh.label(worker)} called {what}. All workers must"
                    f" make the same calls in the same order. {self.advice}".rstrip()
                )

    def _next_key(self, series: str) -> Key:
        """Return the key of the current call. Between calls, the key sorts after the last call and before the next."""
        session, counts = self.mesh.session, self._counts
        moment = (*self.world.moment, *_NO_MOMENT)[: len(_NO_MOMENT)]  # padded, so that keys compare field by field
        if series == "any":
            return series, (session, *moment, counts["all"], counts[series])
        if not self.is_by_moment:
            moment = _NO_MOMENT
        return series, (session, *moment, counts[series])

    def _enter_moment(self) -> None:
        """Update the call counters when the program enters another moment."""
        if self.is_by_moment or self._session != self.mesh.session:
            self._counts.clear()
            self.meetings = 0
        self._counts["any"] = 0
        self._session = self.mesh.session
        self._decline_skipped_calls()

    def _is_past(self, key: Key) -> bool:
        """Whether this worker has already finished or skipped a call."""
        series, _ = key
        return key < self._next_key(series)

    def _decline_skipped_calls(self) -> None:
        """Tell the workers that wait in a call which this worker has skipped that it will not take part."""
        for key in [key for key in self._calls if self._is_past(key)]:
            for worker in self._calls.pop(key).what.keys() - {self.mesh.worker}:
                self.mesh.send(worker, "absent", key)

    def _hear_share(self, message: Message) -> None:
        head = message.head
        key, workers = _key(head["key"]), from_mask(head["workers"])
        series, _ = key
        for earlier, each in [*self._posted.items()]:
            if each.root == message.worker and earlier[0] == series and earlier < key:
                del self._posted[earlier]
        if head.get("is_posted") and self._is_past(key):
            return  # the sender waits for no answer
        if (posted := self._posted.get(key)) is not None:
            found = message.worker, workers, self.mesh.connection_to(message.worker)
            if found != (posted.root, posted.unconfirmed, posted.connection):
                self._send_posted(message.worker, key, workers)
            posted.unconfirmed = ()
        elif series in self._finished and self._finished[series].key == key:
            self._send_result(message.worker, series)
        elif self._is_past(key):
            self.mesh.send(message, "absent", key)
        else:
            call = self._calls[key]
            call.what[message.worker] = head["what"]
            call.round = max(call.round, head["round"])
            share = Share(head["value"], as_tensor(message.body))
            call.shares[workers, head["phase"]][message.worker] = share

    def _hear_absent(self, key: Key, worker: int) -> None:
        if key in self._calls:
            self._calls[key].absent.add(worker)

    def _send_result(self, worker: int, series: str) -> None:
        """Send a worker the result of the last finished call of a series, one message for each share."""
        key, result, round_number = self._finished[series]
        for source, share in result.items():
            head = {"key": key, "source": source, "value": share.value, "size": len(result), "round": round_number}
            self.mesh.send(worker, "result", head, share.body.numpy(), _lane(share))

    def _hear_result(self, message: Message) -> None:
        head = message.head
        if (call := self._calls.get(_key(head["key"]))) is not None:
            call.result[head["source"]] = Share(head["value"], as_tensor(message.body))
            call.result_size = head["size"]
            call.round = max(call.round, head["round"])


class Attempt:
    """One attempt at a collective call among a fixed set of `workers`.

    `current_workers` returns the workers that should take part now. They differ from `workers` after a loss or a join.

    Attributes:
        meanwhile: work to do between sending shares and waiting for the others', so that the line is not idle for it.
    """

    def __init__(
        self,
        collectives: Collectives,
        key: Key,
        what: str,
        workers: tuple[int, ...],
        current_workers: Callable[[], tuple[int, ...]] = tuple,
    ) -> None:
        self._collectives, self._mesh = collectives, collectives.mesh
        self._key, self._what = key, what
        self.workers, self._current_workers = workers, current_workers
        self.meanwhile: Callable[[], None] = lambda: None
        self._sent: list[tuple[int, Shares]] = []  # each phase and its shares, to send again if a connection breaks
        self._connections = {
            worker: self._mesh.connection_to(worker) for worker in workers if worker != self._mesh.worker
        }

    @cached_property
    def _mask(self) -> str:
        return to_mask(self.workers)

    def scatter(self, flat: Tensor) -> Shares:
        """Send each worker its shard of a flat tensor, and return this worker's shard of every worker's tensor."""
        parts = (Share(body=part.view(torch.uint8)) for part in flat.tensor_split(len(self.workers)))
        return self.all_to_all(dict(zip(self.workers, parts, strict=True)), _SCATTER_PHASE)

    def all_to_all(self, shares: Shares, phase: int) -> Shares:
        """Send each worker its share, and return the share that each worker has for this one."""
        if not self._connections:
            return shares
        self.send(shares, phase)
        self.meanwhile()
        return self.receive(self.workers, phase)

    def send(self, shares: Shares, phase: int) -> None:
        """Send the given workers their shares. Phase 1 is reserved for the shares that make up the call's result."""
        with self._mesh.changed:
            call = self._collectives._calls[self._key]
            call.connections = self._connections
            if self._mesh.worker in shares:
                call.shares[self.workers, phase][self._mesh.worker] = shares[self._mesh.worker]
            self._sent.append((phase, shares))
            for worker in self._connections:
                self._send(worker, call, self._sent[-1:])

    def receive(self, workers: Sequence[int], phase: int) -> Shares:
        """Wait for the given workers' shares of a phase, and return them."""
        mesh, collectives = self._mesh, self._collectives
        with mesh.changed:
            call = collectives._calls[self._key]
            arrived = call.shares[self.workers, phase]  # the mesh's thread adds to this dict during the wait
            collectives._missing = lambda: {*workers} - arrived.keys() - call.absent
            collectives.on_wait()

        def have_arrived() -> bool:
            return self._check_shares(call, {*workers} - arrived.keys())

        try:
            mesh.wait(have_arrived, collectives._missing, f"in {self._what}")
        finally:
            collectives._missing = set
        mesh.end_round()
        return {worker: arrived[worker] for worker in workers}

    def _send(self, worker: int, call: _Call, phases: list[tuple[int, Shares]]) -> None:
        for phase, shares in phases:
            if worker not in shares:
                continue
            share = shares[worker]
            head = {"key": self._key, "what": self._what, "workers": self._mask, "phase": phase, "round": call.round}
            self._mesh.send(worker, "share", head | {"value": share.value}, share.body.numpy(), _lane(share))

    def _check_shares(self, call: _Call, missing: set[int]) -> bool:
        """Return whether all shares have arrived. While some are `missing`, restart or resend where that is needed."""
        self._collectives._check_same_call(self._what, call)
        if not missing:
            return True
        if len(call.result) == call.result_size:
            raise _BeginAgain
        # A worker may leave after sending its share. Either the others have that share too, or they restart the call.
        current = self._current_workers()
        if current != self.workers:
            other_attempts = (shares for (workers, _), shares in call.shares.items() if workers != self.workers)
            restarted = {worker for shares in other_attempts for worker in shares}
            left_without_share = missing - {*current}
            joined = {*current} - {*self.workers}
            if left_without_share or joined or missing & restarted:
                raise _BeginAgain
        for worker, connection in self._connections.items():
            if worker in current and self._mesh.connection_to(worker) != connection:  # shares may have been lost
                self._connections[worker] = self._mesh.connection_to(worker)
                self._send(worker, call, self._sent)
        return False


def as_tensor(body: np.ndarray) -> Tensor:
    """Wrap an array of bytes as a tensor, without a copy.

    An empty array is a special case: torch would give it a stride that prevents a view as another dtype.
    """
    return torch.from_numpy(body) if len(body) else _EMPTY


def widened(tensor: Tensor) -> Tensor:
    """Return a flat copy on the CPU, with half precision widened to float32.

    In mixed precision, one worker may hold float16 and another bfloat16.
    """
    is_half = tensor.dtype in (torch.float16, torch.bfloat16)
    return convert(flattened(tensor), "cpu", torch.float32 if is_half else tensor.dtype, copy=True)


def _series(group: Sequence[int] | str) -> str:
    return group if isinstance(group, str) else json.dumps(group)


def _lane(share: Share) -> Lane:
    return Lane.CONTROL if len(share.body) <= _URGENT_BYTES else Lane.BULK


def _key(encoded: Any) -> Key:
    """Rebuild a key that was sent as JSON, which turns tuples into lists."""
    series, position = encoded
    return series, tuple(position)
