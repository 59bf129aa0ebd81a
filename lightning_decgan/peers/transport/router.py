"""Delivers a message to any member, over the direct link or else through a tunnel that other workers relay.

So the higher layers need not know which workers can connect to each other. A worker relays pieces on the mesh's thread,
however slowly it trains, and keeps no copy of them.

If all workers tell each other something through one relay, it would send a message for each pair. So a worker sends its
changed row once, with the names of the recipients, and its small pieces for several recipients in one bundle. The relay
collects both for a moment in an outbox for each neighbour. Any other message on that link empties the outbox first.

Heartbeats would also carry a row for each pair. So a worker that has a link to all others sends a neighbour that lacks
links only the rows with news, and a few of the others in turn. Of the rest it says that their workers are alive.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from lightning_decgan.peers.membership.members import TICK_SECONDS, Members, Row, Table, View
from lightning_decgan.peers.membership.routes import Route, find_routes
from lightning_decgan.peers.membership.tables import encode
from lightning_decgan.peers.transport.link import NOTHING, Admit, Head, Lane, Link
from lightning_decgan.peers.transport.speed import Speed, Speedometer
from lightning_decgan.peers.transport.tunnel import Tunnel

_WINDOW_PIECES = 32  # pieces in flight per lane, over all of a worker's tunnels: 2 MB, or 160 Mbit/s at 100 ms
_MOST_BACKLOG = 64  # a link with this many queued control messages, plus one per member, gets no more tables
_COLLECT_SECONDS, _MOST_COLLECT_SECONDS = 0.002, 0.1  # how long a relay collects for each of its links, and at most
_BUNDLE_BYTES = 1 << 16  # an outbox with more than this is sent at once
_ROUTINE_ROWS = 8  # how many rows without news a relay sends with a heartbeat


@dataclass
class _Outbox:
    """What waits to be sent to one neighbour: other workers' rows by name, and after them pieces without a body."""

    rows: dict[int, Row] = field(default_factory=dict)
    pieces: list[Head] = field(default_factory=list)
    senders: set[int] = field(default_factory=set)  # of the pieces
    size_bytes: int = 0


class Router:
    """The routes and tunnels of one worker. Call its methods with the mesh's lock held, and send only on its thread.

    Args:
        members: the membership table, which also says which workers cannot connect to each other.
        links: the direct links, by the name of the worker at the other end. The switchboard keeps them up to date.
        admit: returns the memory for a message that arrives through a tunnel, or None to skip that message.
        later: calls a function on the mesh's thread after some seconds.
    """

    def __init__(
        self,
        members: Members,
        links: Mapping[int, Link],
        admit: Admit,
        later: Callable[[float, Callable[[], None]], None],
    ) -> None:
        self._members, self._links, self._admit, self._later = members, links, admit, later
        self._tunnels: dict[int, Tunnel] = {}
        self._outboxes: dict[int, _Outbox] = {}  # by the name of the neighbour
        self._routes: dict[int, Route] = {}
        # The membership and the links for which `_routes` was computed.
        self._routes_for: tuple[View | None, set[int]] = None, set()

    def post(self, envelope: Head, body: np.ndarray, lane: Lane, sent: threading.Event) -> None:
        """Send a message to the worker that `envelope["to"]` names; `sent` is set when the body may change again."""
        name = envelope["to"]
        if name in self._links:
            self._flush(name)
            self._links[name].post(envelope, body, lane, sent)
        elif name in self._members.rows and name not in self._members.lost:
            self._tunnel(name).post(envelope, body, lane, sent)
        else:
            sent.set()

    def address(self, name: int, envelope: Head, lane: Lane) -> Head:
        """Add routing fields to the envelope of a heartbeat or a tunnel's piece, which others may relay or drop."""
        return envelope | {"from": self._members.own.name, "to": name, "lane": lane, "hops": 1}

    def pass_on(self, envelope: Head, body: np.ndarray, may_wait: bool = False) -> None:
        """Relay a message towards its recipient. A piece that has come in a bundle `may_wait` for others.

        The number of hops is limited, because a route can loop while workers disagree about the links.
        """
        if envelope["hops"] < len(self._members.rows) and (link := self.first_hop(envelope["to"])):
            envelope = envelope | {"hops": envelope["hops"] + 1}
            if may_wait:
                self._collect(link.name, envelope, self._collect_seconds)
            else:
                self._flush(link.name)
                link.pass_on(envelope, body, Lane(envelope["lane"]))

    def takes_tables(self, link: Link) -> bool:
        """Whether a link's queue is short enough for another table. Later heartbeats make up for a lost one."""
        return link.backlog < _MOST_BACKLOG + len(self._members.rows)

    def post_heartbeat(self, link: Link, name: int, table: Table) -> None:
        """Send a table that `Members` has returned for a worker, over the first link of the route to it."""
        self._flush(link.name)
        if link.name != name:  # only the other end of a link can decode the changes
            link.post(self.address(name, {"table": encode(table)}, Lane.CONTROL))
        elif alive := self._without_news(link, table):
            rest = [(row, age) for row, age in table if row.name not in alive]
            self.post_table(link, rest, {"alive": [link.tables.encode_names(alive), round(max(alive.values()), 2)]})
        else:
            self.post_table(link, table, {})

    def _without_news(self, link: Link, table: Table) -> dict[int, float]:
        """Return the ages of the rows that a heartbeat to a neighbour may leave out, by name.

        The neighbour cannot pass on that their workers are alive. So all others must be able to hear that here too.
        """
        members, sent = self._members, link.tables.sent
        is_dependent = link.name not in members.lost and members.rows[link.name].lacks_links
        if not is_dependent or members.own.lacks_links or link.tables.is_full:
            return {}
        ages = {row.name: age for row, age in table[1:] if age < 1.5 * TICK_SECONDS}
        in_turn = [name for name, row in sent.items() if name in ages and row.heartbeat >= members.last_news[name]]
        return {name: ages[name] for name in in_turn[_ROUTINE_ROWS:]}

    def post_table(self, link: Link, table: Table, more: Head) -> None:
        """Send a neighbour a table, with `more` fields in the envelope."""
        self._flush(link.name)
        link.post(self.address(link.name, {"table": link.tables.encode(table), **more}, Lane.CONTROL))

    def relay_row(self, sender: int, recipients: Iterable[int]) -> None:
        """Relay a neighbour's row. For recipients that are neighbours too, it waits in their outboxes."""
        for name in recipients:
            row = self._members.rows[sender]
            if name not in self._links:
                self.pass_on(self.address(name, {"table": encode([(row, 0.0)])}, Lane.CONTROL), NOTHING)
                continue
            if name in self._outboxes and sender in self._outboxes[name].senders:
                self._flush(name)  # or the row would overtake its worker's earlier messages
            self._outbox(name, self._collect_seconds).rows[sender] = row

    @property
    def _collect_seconds(self) -> float:
        return min(_COLLECT_SECONDS * len(self._links), _MOST_COLLECT_SECONDS)

    def _outbox(self, name: int, seconds: float) -> _Outbox:
        """Return a neighbour's outbox. If it is new, it is sent after `seconds` at the latest."""
        if name not in self._outboxes:
            new = self._outboxes[name] = _Outbox()

            def flush() -> None:
                if self._outboxes.get(name) is new:
                    self._flush(name)

            self._later(seconds, flush)
        return self._outboxes[name]

    def _collect(self, name: int, piece: Head, seconds: float) -> None:
        """Put a piece into a neighbour's outbox."""
        outbox = self._outbox(name, seconds)
        outbox.pieces.append(piece)
        outbox.senders.add(piece["from"])
        outbox.size_bytes += len(json.dumps(piece))
        if outbox.size_bytes > _BUNDLE_BYTES:
            self._flush(name)

    def _flush(self, name: int) -> None:
        """Send what waits in a neighbour's outbox."""
        members, link, outbox = self._members, self._links.get(name), self._outboxes.pop(name, None)
        if outbox is None or link is None:
            return
        if outbox.rows and self.takes_tables(link):
            rows = [(row, members.silence(sender)) for sender, row in outbox.rows.items() if sender in members.rows]
            self.post_table(link, [(members.own, 0.0), *rows], {})
        if len(outbox.pieces) == 1:
            link.pass_on(outbox.pieces[0], NOTHING, Lane.CONTROL)
        elif outbox.pieces:
            link.pass_on({"pieces": outbox.pieces, "to": name}, NOTHING, Lane.CONTROL)

    def receive(self, envelope: Head, body: np.ndarray) -> tuple[Head, np.ndarray] | None:
        """Accept a message, or a piece of one, for this worker. Returns the envelope and body once it is complete."""
        if "piece" not in envelope:
            return envelope, body
        is_known = envelope["from"] in self._members.rows  # an unknown sender will resend the piece
        return self._tunnel(envelope["from"]).receive(envelope["piece"], body) if is_known else None

    def tick(self) -> None:
        """Tick the tunnels, and clear those to lost workers; call this with every heartbeat."""
        for name, tunnel in [*self._tunnels.items()]:
            if name in self._members.lost or name not in self._members.rows:
                tunnel.drop_outgoing()
            if name not in self._members.rows:
                del self._tunnels[name]
            tunnel.tick()

    def use_link(self, name: int) -> None:
        """Flush the tunnel to a worker into its new direct link, so that later messages do not overtake those in it."""
        if name in self._tunnels:
            for lane in Lane:
                self._tunnels[name].go_back(lane)

    def first_hop(self, name: int) -> Link | None:
        """Return the first link of the route to a worker, or None if there is no route."""
        if name in self._links:
            return self._links[name]
        view, linked = self._routes_for
        if view is not self._members.view or linked != self._links.keys():
            self._routes_for = self._members.view, {*self._links}
            self._routes = find_routes(self._links, {row.name: row.apart for row in self._members.living})
        return self._links[self._routes[name].first_hop] if name in self._routes else None

    def is_busy(self, name: int) -> bool:
        """Whether a large message is in transit to or from a worker."""
        if name in self._links and self._links[name].is_busy:
            return True
        return name in self._tunnels and self._tunnels[name].is_busy

    def speedometer(self, name: int) -> Speedometer:
        """Return the speedometer of the link or tunnel that carries messages to a worker."""
        return (self._links.get(name) or self._tunnel(name)).speedometer

    def slowest_speed(self) -> Speed | None:
        """Return the speed of the slowest link or tunnel to another machine that has been measured, if there is one."""
        remote = [link for link in self._links.values() if not link.is_local]
        meters = [link.speedometer for link in remote] + [tunnel.speedometer for tunnel in self._tunnels.values()]
        return min(filter(None, (meter.speed for meter in meters)), default=None)

    def _tunnel(self, name: int) -> Tunnel:
        """Return the tunnel to a worker, and create it if there is none."""
        if name not in self._tunnels:

            def send(piece: Head, body: np.ndarray, lane: Lane) -> None:
                if (link := self.first_hop(name)) is None:
                    return
                envelope = self.address(name, {"piece": piece}, lane)
                if lane == Lane.CONTROL and not len(body) and link.name != name:
                    self._collect(link.name, envelope, 0.0)  # the pieces for other recipients follow at once
                else:
                    self._flush(link.name)
                    link.post(envelope, body, lane)

            self._tunnels[name] = Tunnel(send, partial(self._has_room, name), self._admit)
        return self._tunnels[name]

    def _has_room(self, name: int, lane: Lane) -> bool:
        if lane == Lane.CONTROL or name in self._links:
            return True
        return sum(tunnel.pieces_in_flight(lane) for tunnel in self._tunnels.values()) < _WINDOW_PIECES
