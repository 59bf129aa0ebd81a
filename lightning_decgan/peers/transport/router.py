"""Delivers a message to any member, over the direct link or else through a tunnel that other workers relay.

So the higher layers need not know which workers can connect to each other. A worker relays pieces on the mesh's thread,
however slowly it trains, and keeps no copy of them.

A worker that changes its row of the membership table sends it once to each relay, with the names of the recipients.
The relay collects such rows for a moment, and sends them in one table. They still arrive before any later message.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import numpy as np

from lightning_decgan.peers.membership.members import Members, Table, View
from lightning_decgan.peers.membership.routes import Route, find_routes
from lightning_decgan.peers.membership.tables import encode
from lightning_decgan.peers.transport.link import NOTHING, Admit, Head, Lane, Link
from lightning_decgan.peers.transport.speed import Speed, Speedometer
from lightning_decgan.peers.transport.tunnel import Tunnel

_WINDOW_PIECES = 32  # pieces in flight per lane, over all of a worker's tunnels: 2 MB, or 160 Mbit/s at 100 ms
_MOST_BACKLOG = 64  # a link with this many queued control messages, plus one per member, gets no more tables


class Router:
    """The routes and tunnels of one worker. Call its methods with the mesh's lock held, and send only on its thread.

    Args:
        members: the membership table, which also says which workers cannot connect to each other.
        links: the direct links, by the name of the worker at the other end. The switchboard keeps them up to date.
        admit: returns the memory for a message that arrives through a tunnel, or None to skip that message.

    Attributes:
        news: for each neighbour, the names of the workers whose rows have yet to be relayed to it.
    """

    def __init__(self, members: Members, links: Mapping[int, Link], admit: Admit) -> None:
        self._members, self._links, self._admit = members, links, admit
        self._tunnels: dict[int, Tunnel] = {}
        self.news = defaultdict[int, set[int]](set)
        self._routes: dict[int, Route] = {}
        # The membership and the links for which `_routes` was computed.
        self._routes_for: tuple[View | None, set[int]] = None, set()

    def post(self, envelope: Head, body: np.ndarray, lane: Lane, sent: threading.Event) -> None:
        """Send a message to the worker that `envelope["to"]` names; `sent` is set when the body may change again."""
        name = envelope["to"]
        if name in self._links:
            self._send_news_to(name)
            self._links[name].post(envelope, body, lane, sent)
        elif name in self._members.rows and name not in self._members.lost:
            self._tunnel(name).post(envelope, body, lane, sent)
        else:
            sent.set()

    def address(self, name: int, envelope: Head, lane: Lane) -> Head:
        """Add routing fields to the envelope of a heartbeat or a tunnel's piece, which others may relay or drop."""
        return envelope | {"from": self._members.own.name, "to": name, "lane": lane, "hops": 1}

    def pass_on(self, envelope: Head, body: np.ndarray) -> None:
        """Relay a message towards its recipient.

        The number of hops is limited, because a route can loop while workers disagree about the links.
        """
        if envelope["hops"] < len(self._members.rows) and (link := self.first_hop(envelope["to"])):
            self._send_news_to(link.name)
            link.pass_on(envelope | {"hops": envelope["hops"] + 1}, body, Lane(envelope["lane"]))

    def takes_tables(self, link: Link) -> bool:
        """Whether a link's queue is short enough for another table. Later heartbeats make up for a lost one."""
        return link.backlog < _MOST_BACKLOG + len(self._members.rows)

    def post_table(self, link: Link, name: int, table: Table, onward: Sequence[int] = ()) -> None:
        """Send a table over a link to a worker, which relays this worker's row to the workers in `onward`."""
        self._send_news_to(link.name)
        # Only the other end of a link can decode the changes, so a table for anybody else is sent whole.
        envelope: Head = {"table": link.tables.encode(table) if link.name == name else encode(table)}
        if onward:
            envelope["onward"] = onward
        link.post(self.address(name, envelope, Lane.CONTROL))

    def relay_row(self, sender: int, recipients: Iterable[int]) -> None:
        """Relay a neighbour's row. For recipients that are neighbours too, it waits in `news`."""
        for name in recipients:
            if name in self._links:
                self.news[name].add(sender)
            else:
                envelope = {"table": encode([(self._members.rows[sender], 0.0)])}
                self.pass_on(self.address(name, envelope, Lane.CONTROL), NOTHING)

    def send_news(self) -> None:
        """Send all rows that are waiting in `news`."""
        for name in [*self.news]:
            self._send_news_to(name)

    def _send_news_to(self, name: int) -> None:
        members, link = self._members, self._links.get(name)
        senders = self.news.pop(name, None)
        if senders and link and self.takes_tables(link):
            rows = [(members.rows[sender], members.silence(sender)) for sender in senders & members.rows.keys()]
            self.post_table(link, name, [(members.own, 0.0), *rows])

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
                if link := self.first_hop(name):
                    link.post(self.address(name, {"piece": piece}, lane), body, lane)

            self._tunnels[name] = Tunnel(send, partial(self._has_room, name), self._admit)
        return self._tunnels[name]

    def _has_room(self, name: int, lane: Lane) -> bool:
        if lane == Lane.CONTROL or name in self._links:
            return True
        return sum(tunnel.pieces_in_flight(lane) for tunnel in self._tunnels.values()) < _WINDOW_PIECES
