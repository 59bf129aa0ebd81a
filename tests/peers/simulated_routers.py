"""Runs workers that cannot all dial each other in a simulated network, which a seed draws.

    python -m tests.peers.simulated_routers --replay 17    # prints the network, the paces and the swaps of this seed

Only sockets, threads and the clock are simulated. Members, routes, tunnels, the choice of neighbours and the swaps are
the real ones. A seed draws who can dial whom (a star, two joined stars, a chain, or at random), each worker's pace,
pauses of the training, a short freeze of one process, and pieces that get lost where they are passed on. In each seed

- no worker is evicted,
- the swaps of the second half of the run connect all workers, and
- both ends of each pair apply the same swaps.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import random
import sys
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from threading import Event
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import torch

from lightning_decgan.gossip import EventLog, FlatVector, Neighborhood
from lightning_decgan.gossip.exchange.asynchronous import AsynchronousExchange
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.gossip.workers.weighting import Work
from lightning_decgan.peers.membership.members import TICK_SECONDS, State
from lightning_decgan.peers.membership.tables import TableStream
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.dial import CALL_SECONDS
from lightning_decgan.peers.transport.link import NOTHING, Head, Lane
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.topology import build_topology
from tests.peers.simulated_members import TIMEOUT_SECONDS, Events

SECONDS = 40.0
SHAPES = ("star", "two stars", "chain", "random")
PACES = (1, 1, 1, 1 / 2, 1 / 3, 1 / 5, 1 / 10)


def who_can_dial(shape: str, workers: int, draw: random.Random) -> nx.Graph:
    """The pairs that get a link. Any worker may be a hub, also the youngest."""
    order = draw.sample(range(workers), workers)
    if shape == "chain":
        return nx.path_graph(order)
    if shape == "random":
        graph = nx.Graph((worker, draw.choice(order[:place])) for place, worker in enumerate(order) if place)
        graph.add_edges_from(pair for pair in itertools.combinations(order, 2) if draw.random() < 0.2)
        return graph
    hubs = order[: 1 if shape == "star" else 2]
    return nx.Graph((worker, hubs[place % len(hubs) * (place > 1)]) for place, worker in enumerate(order) if place)


class SimulatedMesh(Mesh):
    """A mesh without a thread: what it would do soon, it does at once."""

    def _soon(self, function: Callable[..., Any], *arguments: Any) -> bool:
        function(*arguments)
        return True

    def measure(self, worker: int, every: float = 0.0) -> None:
        """That would take the real clock."""


class SimulatedLink:
    """One direction of a link: messages arrive in their order, after a latency."""

    backlog, is_busy = 0, False

    def __init__(self, network: Network, receiver: Worker) -> None:
        self._network, self._receiver, self.name = network, receiver, receiver.mesh.members.own.name
        self.tables, self.back = TableStream(), self  # `back` is the other direction
        self._latency_seconds = network.draw.uniform(0.002, 0.08)

    def post(
        self, head: Head, body: np.ndarray = NOTHING, lane: Lane = Lane.CONTROL, sent: Event | None = None
    ) -> None:
        arrive = partial(self._receiver.mesh.receive, self.back, head, body.copy())
        self._network.later(self._latency_seconds, partial(self._receiver.when_awake, arrive))
        if sent is not None:
            sent.set()

    def pass_on(self, head: Head, body: np.ndarray, lane: Lane) -> None:
        if self._network.draw.random() >= self._network.loss:
            self.post(head, body, lane)


class Worker:
    """A mesh, and a training whose batches only take time.

    Attributes:
        applied: the swaps with each neighbour, each as its number on the link and the time.
    """

    def __init__(self, network: Network, number: int, name: int, step_seconds: float) -> None:
        self._network, self.step_seconds, self.batches = network, step_seconds, 0
        self._held: list[Callable[[], object]] | None = None  # while the process is frozen
        self.pause_seconds = 0.0
        self.applied: dict[int, list[tuple[int, float]]] = defaultdict(list)
        self.mesh = SimulatedMesh(timeout=TIMEOUT_SECONDS, name=name)
        self.mesh.later = lambda seconds, function: network.later(seconds, partial(self.when_awake, function))
        self.mesh.members.is_open = True
        self.mesh.update(number=number, seat=number, state=State.ACTIVE, run="a")
        self.swaps = Peers.over(self.mesh).swaps
        self.swaps.open(has_rounds=False)
        self.roster = roster = Roster(self.mesh, EventLog(number))
        timed = {"work": Work(step_seconds), "least_seconds": step_seconds, "share": 0.0, "trained": 0.0}
        roster.stopwatch = SimpleNamespace(**timed, count_anew=lambda: None)
        rule, vector = build_topology("one_peer_exponential", 1), FlatVector([("x", torch.ones(1) + number)])
        fast, everybody = (Neighborhood(number, rule, who) for who in (roster.fast, roster.everybody))
        self.exchange = AsynchronousExchange(lambda: roster.weighting, fast, vector, everybody, self.swaps)
        self._add, self.exchange._add = self.exchange._add, self._add_and_record

    def _add_and_record(self, link: Any, *arguments: Any) -> bool:
        if is_applied := self._add(link, *arguments):
            self.applied[link.neighbor].append((link.swaps, self._network.now))
        return is_applied

    def when_awake(self, happen: Callable[[], object]) -> None:
        happen() if self._held is None else self._held.append(happen)

    def freeze(self, seconds: float) -> None:
        if self._held is None:
            self._held = []
            self._network.later(seconds, self._thaw)

    def _thaw(self) -> None:
        held, self._held = self._held or [], None
        for happen in held:
            happen()

    def tick(self) -> None:
        with self.mesh.changed:
            self.mesh.tick(self._network.now)
        self._network.later(TICK_SECONDS, partial(self.when_awake, self.tick))

    def train(self) -> None:
        """What `AsynchronousGossiper` does after a batch: add the answers that have come, and begin the next swaps."""
        self.batches += 1
        if self.batches % max(1, round(TICK_SECONDS / self.step_seconds)) == 0:
            self.roster.report(self.batches)
        self.gossip(is_due=False)
        if self._network.now > SECONDS:
            self.swaps.close()
            return
        self.gossip(is_due=True)
        seconds = self.step_seconds * self._network.draw.uniform(0.9, 1.1) + self.pause_seconds
        self.pause_seconds = 0.0
        self._network.later(seconds, partial(self.when_awake, self.train))

    def gossip(self, is_due: bool) -> None:
        has_swaps = self.exchange.plan(is_due)
        self.exchange.hurry()
        if has_swaps or self.exchange.has_open_swaps:
            self.exchange.prepare(0, has_swaps)
            self.exchange.run(0, self.batches)
            self.exchange.add_increments()


class Network(Events):
    """The run of one seed. In every tenth, three workers have steps of 0.05 s, and one of them is 175 times slower."""

    def __init__(self, seed: int, workers: int = 0) -> None:
        super().__init__()
        draw = self.draw = random.Random(seed)
        self.shape, self.loss, is_extreme = SHAPES[seed % len(SHAPES)], draw.choice([0.0, 0.0, 0.02]), seed % 10 == 9
        count = workers or (3 if is_extreme else 16 if seed % 25 == 7 else draw.randint(3, 8))
        steps = [0.05, 0.05, 0.05 * 175] if is_extreme else [0.5 / draw.choice(PACES) for _ in range(count)]
        self.graph, names = who_can_dial(self.shape, count, draw), draw.sample(range(1, 1 << 30), count)
        self.workers = [Worker(self, number, names[number], steps[number % len(steps)]) for number in range(count)]
        everybody = [(worker.mesh.members.own, 0.0) for worker in self.workers]
        links = {pair: SimulatedLink(self, self.workers[pair[1]]) for pair in self.graph.to_directed().edges}
        for one, other in itertools.permutations(range(count), 2):
            own = self.workers[one]
            if link := links.get((one, other)):
                link.back = links[other, one]
                with own.mesh.changed:
                    own.mesh.board.add(link, [everybody[other], *everybody])
            else:  # a router drops the call, or refuses it
                failed = partial(own.mesh.board.note_unreachable, names[other])
                self.later(draw.choice([0.1, CALL_SECONDS, CALL_SECONDS + 1]), failed)
        for worker in self.workers:
            self.later(draw.random() * TICK_SECONDS, worker.tick)
            self.later(worker.step_seconds, worker.train)
        for _ in range(3):  # pauses, as for a validation
            pause = partial(setattr, draw.choice(self.workers), "pause_seconds", draw.uniform(1, 9))
            self.later(draw.uniform(0, SECONDS / 4), pause)
        self.later(draw.uniform(10, SECONDS), partial(draw.choice(self.workers).freeze, draw.uniform(0, 3)))

    def run(self) -> str:
        """Returns what does not hold; empty: all is well."""
        until = SECONDS + 1.1 * max(worker.step_seconds for worker in self.workers) + TIMEOUT_SECONDS
        self.run_until(until)
        for number, worker in enumerate(self.workers):
            members = worker.mesh.members
            if members.lost or members.own.incarnation:
                return f"worker {number} evicted {[*members.view.gone]} in incarnation {members.own.incarnation}"
            worker.gossip(is_due=False)
            if worker.exchange.has_open_swaps:
                return f"worker {number} still waits for workers {worker.swaps.unanswered()}"
        late = nx.empty_graph(len(self.workers))
        for one, other in itertools.combinations(range(len(self.workers)), 2):
            own, its = self.workers[one].applied[other], self.workers[other].applied[one]
            if [number for number, _ in own] != [number for number, _ in its]:
                return f"workers {one} and {other} have applied other swaps: {len(own)} and {len(its)}"
            late.add_edges_from([(one, other)] * any(when > SECONDS / 2 for _, when in own))
        return "" if nx.is_connected(late) else f"the swaps leave groups apart: {[*nx.connected_components(late)]}"


def main() -> int:
    """Print the network and the swaps of one seed. Returns 1 if a check fails."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replay", type=int, metavar="SEED", required=True)
    parser.add_argument("--workers", type=int, default=0, help="default: 3 to 16, by the seed")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    network = Network(options.replay, options.workers)
    problem = network.run()
    print(f"{network.shape}, {network.loss:.0%} of pieces lost: {sorted(network.graph.edges)}")
    for number, worker in enumerate(network.workers):
        swaps = {other: len(each) for other, each in sorted(worker.applied.items()) if each}
        print(f"worker {number}, {worker.batches} steps of {worker.step_seconds:g} s, swaps: {swaps}")
    print(problem or "all is well")
    return int(bool(problem))


if __name__ == "__main__":
    sys.exit(main())
