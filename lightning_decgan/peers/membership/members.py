"""Tracks which workers take part in a run. It is a state machine with no socket, thread or clock inside.

Each worker owns one row of the membership table, and sends the table to three random workers twice a second. When
two versions of a row meet, the higher heartbeat wins. This one mechanism handles the start of a run, workers that join,
are lost or return, and the end of a network partition:

                 the worker has received the run's state
      JOINING  ------------------------->  ACTIVE  ------>  LEFT
               <-------------------------
                 a partition that has trained more has evicted the worker

If workers are behind routers, random recipients alone would leave some workers without updates. So a worker that
lacks a link to some member also sends its table to the neighbours that relay for it, and its neighbours reply with
their own tables. Such a reply may leave out rows without news, and only name their workers as alive
(`transport/router.py`).

A worker whose heartbeat does not advance for `timeout` seconds is evicted. Each worker decides
that for itself, and lists its `evictions` in its own row. A worker that finds its own name there increments its
`incarnation` number, which cancels the eviction. Of the two partitions, the one whose weights hold more training goes
on. If they hold about the same, it is the larger one, and then the one with the oldest worker. The workers of the other
partition join the run again; in a run with a fixed number of workers they leave instead.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from lightning_decgan.peers.membership.labels import label
from lightning_decgan.peers.membership.routes import Route, find_routes
from lightning_decgan.peers.membership.status import ROUTINE, Status

TICK_SECONDS = 0.5
"""The interval between two heartbeats."""

# The reasons why a worker can be gone.
FINISHED = "it has ended its run"
FAILED = "its script has failed"
GROUP_BROKEN = "one worker of its group has died or hangs"
ENDED = "its process has ended"
CLOSED = "its connection was closed, by its machine or by a tunnel on the way"
SILENT = "it has not answered"
_OTHER_RUN = "it trains in another run"

_FANOUT = 3  # how many random workers get the table at each tick
_ANSWER_TICKS = 2  # minimum ticks between a table sent to a worker and the next reply to it
_PROBE_TICKS = 6  # ticks between two attempts to contact evicted workers
_SUSPECT_TICKS = 5  # ticks within which a worker whose connection has ended must be heard from
_REMEMBERED_LOSSES = 50  # lost workers to keep in the table: a run may see thousands come and go


class State(enum.StrEnum):
    """Whether a worker is joining the run, is training, or has left."""

    JOINING = "joining"
    ACTIVE = "active"
    LEFT = "left"


class Endpoint(NamedTuple):
    """Where a worker listens and runs. Workers with the same `machine` can reach each other at 127.0.0.1."""

    address: str = ""
    port: int = 0
    machine: str = ""
    host: str = ""
    pid: int = 0


class Trained(NamedTuple):
    """How much training a worker's weights hold in a `session`. `gossip/progress/freshness.py` describes the fields."""

    session: int = 0
    amount: float = 0.0
    tolerance: float = 0.0
    steps: int = 0
    is_stale: bool = False

    def exceeds(self, other: Trained) -> bool:
        """Whether these weights hold clearly more training than the `other` ones."""
        margin = min(self.tolerance, other.tolerance) / 2
        return (self.session, self.amount) > (other.session, other.amount + margin)


@dataclass(frozen=True)
class Row:
    """One worker's entry in the membership table. Only that worker changes it.

    Attributes:
        name: a random ID, which is new for each process.
        number: the worker number that users see. The oldest worker has the lowest; -1 means that none is assigned yet.
        state: whether the worker is joining, is active, or has left.
        incarnation: how often the worker has come back from an eviction. An eviction applies to one incarnation only.
        heartbeat: a counter that grows with every tick and every change of the row.
        run: the run's ID, which tells it from a new run at the same address. It is empty until the worker has a run.
        since: the session, epoch and batch from which the worker takes part in collectives.
        seat: the position in the topology that the worker asks for; see `seating`.
        given: how many worker numbers have been assigned, which is also the next unused number.
        endpoint: the worker's address and port, and the machine and process that it runs in.
        apart: the names of the workers that this worker has failed to connect to.
        lacks_links: whether the worker has no direct link to some members, and hears of them only through others.
        evictions: the name, the `incarnation` and the reason for each worker that this worker has evicted.
        side: the size of the worker's partition: itself and the active workers that it has heard from recently.
        step: the training step that the worker has reached.
        trained: how much training its weights hold.
        reason: why the worker has left, or has to join again.
        status: what the higher layers publish to the other workers.
    """

    name: int
    number: int = -1
    state: State = State.JOINING
    incarnation: int = 0
    heartbeat: int = 0
    run: str = ""
    since: tuple[int, ...] = ()
    seat: int = 0
    given: int = 0
    endpoint: Endpoint = field(default_factory=Endpoint)
    apart: tuple[int, ...] = ()
    lacks_links: bool = False
    evictions: tuple[tuple[int, int, str], ...] = ()
    side: int = 1
    step: int = 0
    trained: Trained = field(default_factory=Trained)
    reason: str = ""
    status: Status = field(default_factory=Status)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Row:
        """Rebuild a row from its `vars`, after they were sent as JSON."""
        converted = {
            "state": State(fields["state"]),
            "endpoint": Endpoint(*fields["endpoint"]),
            "trained": Trained(*fields["trained"]),
            "since": tuple(fields["since"]),
            "apart": tuple(fields["apart"]),
            "evictions": tuple(map(tuple, fields["evictions"])),
        }
        return cls(**{**fields, **converted})

    @property
    def terminal(self) -> str:
        """A name that the workers of one command share."""
        command, _ = self.status.get("sibling") or (self.endpoint.machine, None)
        return str(command)

    def has_evicted(self, other: Row) -> bool:
        """Whether this worker has evicted any incarnation of the `other` one."""
        return any(name == other.name for name, _, _ in self.evictions)

    @property
    def label(self) -> str:
        """The worker's machine and number, for a message."""
        return label([self.number], {self.number: self.endpoint.host})

    @property
    def standing(self) -> tuple[Any, ...]:
        """The fields that a `View` depends on. When one of them changes, the view is rebuilt."""
        return self.number, self.state, self.incarnation, self.run, self.since, self.seat, self.apart

    @property
    def news(self) -> tuple[Any, ...]:
        """All that does not change with every tick or step."""
        status = {key: value for key, value in self.status.items() if key not in ROUTINE}
        others = self.given, self.endpoint, self.lacks_links, self.evictions, self.reason
        return self.standing, others, self.trained.session, self.trained.is_stale, status


class Loss(NamedTuple):
    """The record of a lost worker: why and when it was lost, its `incarnation` then, and whether it was training.

    `own_since` is the `since` that the worker who keeps this record had at that time.
    """

    reason: str
    time: float
    incarnation: int
    was_active: bool
    own_since: tuple[int, ...]


@dataclass(frozen=True)
class View:
    """A snapshot of the membership, indexed by worker number.

    Attributes:
        workers: the numbers of the active workers, oldest first.
        rows: the rows of the active and the joining workers. Their status may be stale; `Members.status` has the
            newest.
        gone: the reason why each recently lost worker is gone.
        blamed: the workers that were evicted by a worker that has since finished, with the reasons. This worker may not
            have noticed those losses yet.
    """

    workers: tuple[int, ...] = ()
    rows: Mapping[int, Row] = field(default_factory=dict)
    gone: Mapping[int, str] = field(default_factory=dict)
    blamed: Mapping[int, str] = field(default_factory=dict)

    @property
    def apart(self) -> set[tuple[int, int]]:
        """The pairs of workers that have no direct link, each with the lower number first."""
        numbers = {row.name: number for number, row in self.rows.items()}
        pairs = ((number, numbers[name]) for number, row in self.rows.items() for name in row.apart if name in numbers)
        return {(min(pair), max(pair)) for pair in pairs}


Table = Sequence[tuple[Row, float]]
"""A list of rows, each with the seconds since its worker was last heard from."""

Messages = list[tuple[int, Table]]
"""The tables to send, each with the name of its recipient."""


class Members:
    """One worker's copy of the membership table. Methods that handle an event return the messages to send.

    Args:
        own: this worker's initial row.
        timeout: seconds of silence after which a worker is evicted.
        is_open: whether workers may join and come back.

    Attributes:
        trained: how much training this worker's weights hold. Its row follows this with each tick, but stands still
            while two partitions meet, so that both compare the same two numbers.
        shared_steps: the steps that this worker had trained when it lost contact with the partition that it rejoins.
        grace_seconds: how long a worker may be silent or disconnected in any case, unless its process has ended.

    Example:
        >>> first = Members(Row(name=7, number=0, state=State.ACTIVE, run="a"), timeout=2.0)
        >>> second = Members(Row(name=5, number=1, state=State.ACTIVE, run="a"), timeout=2.0)
        >>> _ = first.hear(second.table())
        >>> first.view.workers
        (0, 1)
        >>> for tick in range(6):
        ...     _ = first.tick(now=tick / 2)
        >>> first.view.workers, first.view.gone
        ((0,), {1: 'it has not answered for 2 s'})
    """

    def __init__(self, own: Row, timeout: float = 30.0, is_open: bool = False) -> None:
        self.own, self.timeout, self.is_open = own, timeout, is_open
        self.trained, self.shared_steps, self.grace_seconds = own.trained, 0, 0.0
        self.rows: dict[int, Row] = {}  # the rows of all other workers, by name
        self.lost: dict[int, Loss] = {}  # by name, with the most recent loss last
        self.last_news: dict[int, int] = {}  # the heartbeat with which the `news` of each row have last changed
        self._heard: dict[int, float] = {}  # the `_time` at which each worker was last heard from
        self._sources: dict[int, int] = {}  # the worker that sent the latest version of each row
        self._shared_steps: dict[int, int] = {}  # `trained.steps` when this worker last trained with each other one
        self._linked: list[int] = []  # the workers that had a link to this worker at the last tick
        self._last_sent_tick: dict[int, int] = {}  # the tick at which each worker was last sent a table
        self._suspects: dict[int, tuple[float, str]] = {}  # when to evict each suspect if it stays silent, and why
        self._time = 0.0  # seconds since the first tick, without the time for which this process was frozen
        self._last_tick_time = float("inf")  # on the caller's clock
        self._ticks = 0
        self._random = random.Random(own.name)
        self._view: View | None = None

    # ---- what is known ----

    @property
    def living(self) -> list[Row]:
        """The rows of the other workers that have neither left nor been evicted."""
        return [row for name, row in self.rows.items() if name not in self.lost]

    @property
    def view(self) -> View:
        """The current membership. The same object is returned until the membership changes."""
        if self._view is None:
            self._view = self._build_view()
        return self._view

    def _build_view(self) -> View:
        present = self.living if self.own.state is State.LEFT else [*self.living, self.own]
        # Of two workers with the same number, the one with the higher priority comes last and replaces the other.
        rows = {row.number: row for row in sorted(present, key=_priority) if row.number >= 0}
        workers = tuple(sorted(number for number, row in rows.items() if row.state is State.ACTIVE))
        losses = {self.rows[name].number: loss.reason for name, loss in self.lost.items() if loss.was_active}
        gone = {number: reason for number, reason in losses.items() if number not in workers}
        finished = (self.rows[name] for name, loss in self.lost.items() if loss.reason == FINISHED)
        blamed = {
            self.rows[name].number: reason for row in finished for name, _, reason in row.evictions if name in self.rows
        }
        return View(workers, rows, gone, blamed)

    @property
    def is_disputed(self) -> bool:
        """Whether one active worker has evicted another that is still active, as just after a partition."""
        active = [row for row in self.living if row.state is State.ACTIVE]
        evicted = {(name, incarnation) for row in active for name, incarnation, _ in row.evictions}
        return any((row.name, row.incarnation) in evicted for row in active)

    def status(self, worker: int) -> Status:
        """Return the latest status that a worker has published, or an empty one if the worker is gone.

        A negative `worker` stands for this worker, which has that number until it is assigned one.
        """
        if worker in self.view.rows:
            name = self.view.rows[worker].name
            return self.own.status if name == self.own.name else self.rows[name].status
        return self.own.status if worker < 0 else {}

    def label(self, *workers: int) -> str:
        """Name present or lost workers for a message, with their machines if the run has several. It needs no lock."""
        known = [*self.rows.values(), self.own]
        if len({row.endpoint.machine for row in known}) == 1:
            return label(workers, {})
        known.sort(key=lambda row: row.name not in self.lost)  # a present worker may have a lost one's number
        return label(workers, {row.number: row.endpoint.host for row in known})

    def silence(self, name: int) -> float:
        """Return the seconds since a worker was last heard from."""
        return 0.0 if name == self.own.name else self._time - self._heard[name]

    def table(self, is_first: bool = False) -> Table:
        """Return the table to send to other workers.

        With `is_first`, for the first table on a link, it also lists the workers that were evicted for their silence.
        The recipient can then contact them, so a partition can heal without this worker.
        """
        silent = {name for name, loss in self.lost.items() if is_first and loss.reason.startswith(SILENT)}
        left_out = self.lost.keys() - {name for name in silent if self.silence(name) >= self.timeout}
        rows = (row for name, row in self.rows.items() if name not in left_out or self._has_just_left(row))
        return [(self.own, 0.0), *((row, self._time - self._heard[row.name]) for row in rows)]

    # ---- events ----

    def update(self, **fields: Any) -> Messages:
        """Change this worker's row, and return the messages that send it to all other workers."""
        before = self.own
        if "state" in fields:
            fields["trained"] = self.trained
        self.own = replace(before, heartbeat=before.heartbeat + 1, **fields)
        is_newcomer = not before.since and not before.incarnation
        if self.own.since != before.since and (
            is_newcomer or all(row.state is not State.ACTIVE for row in self.living)
        ):
            # A newcomer takes the side of the partition that it joins, against the workers that are lost there. A
            # worker that has found nobody to join is a side of its own.
            self.lost = {name: loss._replace(own_since=self.own.since) for name, loss in self.lost.items()}
        if before.standing != self.own.standing:
            self._view = None
        return [(row.name, [(self.own, 0.0)]) for row in self.living]

    def take_number(self) -> Messages:
        """Take the next unused worker number, which makes this worker the youngest."""
        number = max(row.given for row in (self.own, *self.rows.values()))
        return self.update(number=number, given=number + 1)

    def tick(self, now: float, linked: Collection[int] | None = None) -> Messages:
        """Advance the heartbeat and evict silent workers. Call this every `TICK_SECONDS`.

        `linked` holds the names of the workers that have a direct link to this one. None means that all have one.
        """
        # If this process was frozen, it could not hear anybody, so that time does not count as their silence.
        self._time += min(max(now - self._last_tick_time, 0.0), 2 * TICK_SECONDS)
        self._last_tick_time = now
        self._ticks += 1
        neighbors = [row.name for row in self.living if linked is None or row.name in linked]
        lacks_links = len(neighbors) < len(self.living)
        routes = find_routes(neighbors, {row.name: row.apart for row in self.living}) if lacks_links else {}
        evicted = self._evict_silent(routes)
        self._forget_old_losses()
        heard = (row for row in self.rows.values() if self.silence(row.name) < self.timeout / 2)
        has_rival = any(row.state is State.ACTIVE and self._has_parted(row) for row in heard)
        self._renew(lacks_links=lacks_links, trained=self.own.trained if has_rival else self.trained)
        self._linked = [name for name in neighbors if name not in self.lost]
        relays = sorted({route.first_hop for route in routes.values() if route.hops > 1})
        recipients = dict.fromkeys([*self._pick_some(self._linked), *relays])
        if self.is_open and self._ticks % _PROBE_TICKS == 0:  # a lost worker may be alive in another partition
            evicted = self._pick_some([name for name in self.lost if self._may_live(name)]) + evicted
        table = self.table()
        return [(name, self._news_for(name, table)) for name in recipients] + [(name, table) for name in evicted]

    def hear(self, table: Table) -> Messages:
        """Merge a table that another worker has sent. The sender's own row comes first in it."""
        if not table:
            return []
        sender, _ = table[0]
        before, changed_rows = self.own, []
        for row, age in table:
            known = self.rows.get(row.name)
            if row.name != self.own.name and (known is None or row.heartbeat > known.heartbeat):
                self._merge(row, known, age)
                self._sources[row.name] = sender.name
                changed_rows.append(row)
        for row in changed_rows:
            self._answer_eviction(row)
            has_same_number = row.number == self.own.number >= 0 and row.name not in self.lost
            if self.is_open and has_same_number and _priority(row) > _priority(self.own):
                self.take_number()
        messages = self.update() if self.own is not before else []
        if sender.name in self.lost and sender in changed_rows and self._may_live(sender.name):
            evictions = self.own.evictions
            self._renew()
            # Reply to an evicted sender only if there is something new, or the two would reply to each other for ever.
            if self.own.evictions != evictions or self.own.incarnation != before.incarnation:
                messages.append((sender.name, self.table()))
        elif self._needs_answer(sender):
            messages.append((sender.name, self._news_for(sender.name, self.table())))
        return messages

    def hear_of(self, names: Iterable[int], age: float) -> None:
        """Record that a neighbour has heard these workers `age` seconds ago, and that their rows have no news."""
        for name in self.rows.keys() & names:
            self._note_heard(name, age)
            self._note_shared_steps(self.rows[name])

    def touch(self, name: int) -> None:
        """Record a sign of life from a worker, such as the arrival of part of a long message."""
        if name in self._heard:
            self._heard[name] = self._time
            self._suspects.pop(name, None)

    def suspect(self, name: int, reason: str) -> None:
        """Record that the connection to a worker has ended. The worker is evicted unless it is heard from soon."""
        self._suspects.setdefault(name, (self._time + _SUSPECT_TICKS * TICK_SECONDS, reason))

    def evict(self, name: int, reason: str) -> Messages:
        """Evict a worker, and return the message that tells it so."""
        if name not in self.rows or name in self.lost:
            return []
        self._record_loss(self.rows[name], reason)
        self._renew()
        return [(name, self.table())]

    # ---- whom to send what ----

    def _pick_some(self, names: list[int]) -> list[int]:
        return self._random.sample(names, min(len(names), _FANOUT))

    def _needs_answer(self, sender: Row) -> bool:
        """Whether to reply to a neighbour's table. A neighbour that lacks a link to some member depends on replies."""
        is_due = self._ticks >= self._last_sent_tick.get(sender.name, -_ANSWER_TICKS) + _ANSWER_TICKS
        return is_due and sender.lacks_links and sender.name in self._linked and sender.name not in self.lost

    def _news_for(self, name: int, table: Table) -> Table:
        """Return the table without the recipient's own row and the rows that came from the recipient.

        So in a star, a leaf sends only one row to the hub.
        """
        self._last_sent_tick[name] = self._ticks
        return [(row, age) for row, age in table if name not in (row.name, self._sources.get(row.name))]

    # ---- transitions ----

    def _evict_silent(self, routes: Mapping[int, Route]) -> list[int]:
        """Evict the workers that have been silent for too long, and return their names."""
        evicted = []
        for row in self.living:
            deadline, reason = self._suspects.get(row.name, (float("inf"), ""))
            if self.silence(row.name) < self.grace_seconds and reason != ENDED:
                continue
            # Each worker that relays a heartbeat delays it, so distant workers get more time.
            relays = routes[row.name].hops - 1 if row.name in routes else 0
            delay = relays * _ANSWER_TICKS * TICK_SECONDS
            if self._time >= deadline or self.silence(row.name) >= self.timeout + delay:
                self._record_loss(row, reason or f"{SILENT} for {max(self.timeout, self.grace_seconds):g} s")
                evicted.append(row.name)
        return evicted

    def _forget_old_losses(self) -> None:
        """Drop the rows of workers that were lost long ago, except for the `_REMEMBERED_LOSSES` most recent ones."""
        for name in [*self.lost][:-_REMEMBERED_LOSSES]:
            if min(self._time - self.lost[name].time, self.silence(name)) > 3 * self.timeout:
                del self.lost[name], self.rows[name], self._heard[name], self._sources[name], self.last_news[name]
                self._last_sent_tick.pop(name, None)
                self._shared_steps.pop(name, None)

    def _merge(self, row: Row, known: Row | None, age: float) -> None:
        """Store a newer version of the `known` row, and record whether its worker is lost or has come back."""
        self.rows[row.name] = row
        self._note_heard(row.name, age)
        if known is None or known.news != row.news:
            self.last_news[row.name] = row.heartbeat
        if known is None or known.standing != row.standing:
            self._view = None
        loss = self.lost.get(row.name)
        if row.state is State.LEFT:
            self.lost.pop(row.name, None)
            reason = loss.reason if loss and row.reason != FINISHED else row.reason
            self._record_loss(known or row, reason, loss)
        elif row.run and self.own.run and row.run != self.own.run:
            if loss is None or loss.incarnation < row.incarnation:
                self._record_loss(replace(row, state=State.JOINING), _OTHER_RUN)
        elif known is None and age >= self.timeout:
            self._record_loss(replace(row, state=State.JOINING), SILENT)
        elif loss is not None and row.incarnation > loss.incarnation:
            if not self.is_open:  # the evicted worker could only come back because its partition goes on
                self._give_way(f"it could not hear {self.label(row.number)}")
            elif known is not None and self._have_trained_apart(row, known, loss):
                self._decide_who_joins(row, loss)
            else:
                del self.lost[row.name]
        self._note_shared_steps(row)

    def _note_heard(self, name: int, age: float) -> None:
        self._heard[name] = max(self._heard.get(name, -float("inf")), self._time - age)
        deadline, _ = self._suspects.get(name, (0.0, ""))
        if deadline - (_SUSPECT_TICKS - 1) * TICK_SECONDS <= self._heard[name]:
            self._suspects.pop(name, None)  # the worker was heard from at least a tick after its connection ended

    def _note_shared_steps(self, row: Row) -> None:
        if not self._has_parted(row):
            self._shared_steps[row.name] = self.trained.steps

    def _has_parted(self, row: Row) -> bool:
        """Whether this worker has evicted another one, or was evicted by it."""
        return row.name in self.lost or row.has_evicted(self.own)

    def _goes_on_against(self, rival: Row, wins_tie: bool) -> bool:
        """Whether this worker's partition goes on, and that of `rival` gives way."""
        own = self.own
        if rival.run != own.run:  # one of the two has started a new run, which counts its training from 0
            return (own.step, own.run) > (rival.step, rival.run)
        return own.trained.exceeds(rival.trained) or (wins_tie and not rival.trained.exceeds(own.trained))

    def _have_trained_apart(self, row: Row, known: Row, loss: Loss) -> bool:
        """Whether an evicted worker has come back, and neither it nor this worker has joined the run again since."""
        has_gone_on = row.state is State.ACTIVE and row.since == known.since
        return has_gone_on and self.own.state is State.ACTIVE and self.own.since == loss.own_since

    def _decide_who_joins(self, row: Row, loss: Loss) -> None:
        """Evict a returning worker again, or give way to it if its partition is the one that goes on.

        Two workers that have trained apart may be in epochs of different lengths, so they cannot both go on. That the
        other worker has cancelled its eviction decides nothing: it may have overruled a third, smaller partition.
        """
        is_mutual = row.has_evicted(self.own)
        own_side = self._partition_size()
        # Unless it has evicted this worker too, its count includes this worker's partition.
        its_side = row.side - (0 if is_mutual else own_side)
        loses_tie = its_side > own_side or (its_side == own_side and is_mutual and row.number < self._oldest(row))
        if not self._goes_on_against(row, wins_tie=not loses_tie):
            self._give_way(f"it could not hear {self.label(row.number)}")
            self.lost.pop(row.name, None)
        else:
            self._record_loss(row, loss.reason, loss)

    def _answer_eviction(self, evictor: Row) -> None:
        """React if `evictor` has evicted this worker: one of the two workers' partitions gives way."""
        own = self.own
        reasons = (
            reason
            for name, incarnation, reason in evictor.evictions
            if name == own.name and incarnation == own.incarnation
        )
        reason = next(reasons, None)
        if reason is None or own.state is State.LEFT or self.silence(evictor.name) >= self.timeout:
            return
        is_mutual = evictor.name in self.lost
        # Unless this worker has evicted the evictor too, its own count includes the evictor's partition.
        side = self._partition_size() - (0 if is_mutual else evictor.side)
        if evictor.state is State.ACTIVE:
            is_older = is_mutual and self._oldest(evictor) < evictor.number
            wins_tie = side > evictor.side or (side == evictor.side and is_older)
            prevails = self._goes_on_against(evictor, wins_tie)
        else:  # the evictor does not train now, but it may have finished the training without this worker
            has_finished = evictor.status.get("over") == own.trained.session
            prevails = not has_finished or self._goes_on_against(evictor, wins_tie=True)
        # A joining worker has no training to lose, so in an elastic run it simply goes on joining.
        overrules = self.is_open if own.state is State.JOINING else prevails
        if overrules:
            self.update(incarnation=own.incarnation + 1)
        else:
            self._give_way(f"{reason}, says {self.label(evictor.number)}", is_other_run=evictor.run != own.run)

    def _give_way(self, reason: str, is_other_run: bool = False) -> None:
        """Accept an eviction: join the run again if it is open, and leave it otherwise."""
        if not self.is_open:
            self.update(state=State.LEFT, reason=reason)
            return
        parted = [(self.silence(name), name) for name in self._shared_steps if self._has_parted(self.rows[name])]
        self.shared_steps = self._shared_steps[min(parted)[1]] if parted and not is_other_run else 0
        self.update(state=State.JOINING, incarnation=self.own.incarnation + 1, reason=reason)
        if is_other_run:
            self.update(run="")
            self.take_number()
        for name in [name for name in self.lost if self._may_live(name) and self.silence(name) < self.timeout / 2]:
            del self.lost[name]
        self._view = None

    def _record_loss(self, row: Row, reason: str, earlier: Loss | None = None) -> None:
        """Record that a worker is lost. If it was lost before, `earlier` says whether it had been training."""
        was_active = row.state is State.ACTIVE if earlier is None else earlier.was_active
        self.lost[row.name] = Loss(reason, self._time, row.incarnation, was_active, self.own.since)
        self._suspects.pop(row.name, None)
        self._view = None

    def _renew(self, **fields: Any) -> None:
        """Advance this worker's heartbeat, and update `evictions`, `side` and `given` in its row."""
        evictions = tuple(
            (name, loss.incarnation, loss.reason)
            for name, loss in self.lost.items()
            if self.rows[name].state is not State.LEFT
        )
        given = max(row.given for row in (self.own, *self.rows.values()))
        fields |= {"evictions": evictions, "side": self._partition_size(), "given": given}
        self.own = replace(self.own, heartbeat=self.own.heartbeat + 1, **fields)

    def _partition_size(self) -> int:
        """Return the size of this worker's partition: itself and the active workers that it has heard from recently."""
        return 1 + sum(row.state is State.ACTIVE and self.silence(row.name) < self.timeout / 2 for row in self.living)

    def _oldest(self, rival: Row) -> int:
        """Return the lowest number in this worker's partition. A worker that hears both sides belongs to neither."""
        allies = (row.number for row in self.living if row.state is State.ACTIVE and row.has_evicted(rival))
        return min([self.own.number, *allies])

    def _may_live(self, name: int) -> bool:
        """Whether a lost worker may still be running, and so is worth contacting."""
        return self.rows[name].state is not State.LEFT and (self.lost[name].reason != ENDED or self.is_open)

    def _has_just_left(self, row: Row) -> bool:
        return row.state is State.LEFT and self.silence(row.name) < self.timeout


def _priority(row: Row) -> tuple[bool, int]:
    """Return a worker's priority for its number. If two workers have the same number, the higher priority keeps it."""
    return row.state is State.ACTIVE, row.name


def seating(rows: Iterable[Row]) -> list[int]:
    """Return the worker numbers in the order of their positions (seats) in the topology.

    When a worker leaves, only one other worker moves: it takes the free seat.

    Example:
        >>> seating([Row(name=number, number=number, seat=number) for number in (0, 2, 3, 4)])
        [0, 4, 2, 3]
    """
    rows = sorted(rows, key=lambda row: (row.seat, row.number))
    seated = {row.seat: row.number for row in reversed(rows) if row.seat < len(rows)}
    unseated = (row.number for row in rows if seated.get(row.seat) != row.number)
    return [seated[seat] if seat in seated else next(unseated) for seat in range(len(rows))]
