"""Runs `peers/membership/members.py` in a simulated network, with faults that a seed draws.

    python -m tests.peers.simulated_members --replay 17    # prints what happened with this seed

For a minute of simulated time workers join, leave, are killed and frozen, the network splits, and ways are cut in one
direction. Then all is calm. In a run that others can join, all living workers must then be active, and see all
of whom they have ever heard. If one of two workers has trained without the other, one of them must have joined the run
again since, because their epochs may have become different. In any run, each worker that goes on must see just those
who see it.
"""

from __future__ import annotations

import argparse
import heapq
import itertools
import random
import sys
import zlib
from collections.abc import Callable
from functools import partial

from lightning_decgan.peers.membership.members import (
    ENDED,
    FINISHED,
    TICK_SECONDS,
    Members,
    Messages,
    Row,
    State,
    Table,
)

TIMEOUT_SECONDS = 10.0
FAULTS = ("kill", "vanish", "leave", "freeze", "split", "one way", "heal")


class Events:
    """Simulated time: things happen in the order of their seconds."""

    def __init__(self) -> None:
        self.now, self._serial = 0.0, itertools.count()
        self._events: list[tuple[float, int, Callable[[], object]]] = []

    def later(self, seconds: float, happen: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._serial), happen))

    def run_until(self, seconds: float) -> None:
        while self._events and self._events[0][0] < seconds:
            self.now, _, happen = heapq.heappop(self._events)
            happen()


class Simulation(Events):
    """Workers with a `Members` each, and what the layers around it do: deliver tables, and let newcomers join."""

    def __init__(self, seed: int, workers: int, is_open: bool) -> None:
        super().__init__()
        self._draw, self._is_open = random.Random(seed), is_open
        self._names = iter(self._draw.sample(range(1, 1 << 30), workers + 100))
        self._cut: set[tuple[int, int]] = set()
        self._thaws: dict[int, float] = {}
        self._parted: set[tuple[int, tuple, int, tuple]] = set()  # two names, each with its `since` at that time
        self.story, self.checksum = list[str](), 0
        rows = [
            Row(next(self._names), each, State.ACTIVE, run="a", seat=each, given=workers) for each in range(workers)
        ]
        self.workers = {row.name: Members(row, TIMEOUT_SECONDS, is_open) for row in rows}
        table = [(row, 0.0) for row in rows]
        for name, members in self.workers.items():
            members.hear(table)
            self.later(self._draw.random() * TICK_SECONDS, partial(self._tick, name))

    def run(self, faults: int, stormy_seconds: float = 60.0, calm_seconds: float = 4 * TIMEOUT_SECONDS) -> str:
        """Returns what does not hold in the end; empty: all is well."""
        for _ in range(faults):
            self.later(self._draw.random() * stormy_seconds, self._fault)
        self.later(stormy_seconds, self._cut.clear)
        self.later(stormy_seconds, self._thaws.clear)
        self.run_until(stormy_seconds + calm_seconds)
        return self._judge()

    def _judge(self) -> str:
        there = [each for each in self.workers.values() if each.own.state is not State.LEFT]
        seen = {each.own.name: {each.view.rows[worker].name for worker in each.view.workers} for each in there}
        if joining := [each.own.number for each in there if each.own.state is State.JOINING and seen[each.own.name]]:
            return f"workers {joining} hang"
        active = {each.own.name for each in there if each.own.state is State.ACTIVE}
        for name in active:
            is_closed = name in seen[name] and all(seen.get(other) == seen[name] for other in seen[name])
            # A newcomer whose only contacts die at once has heard of nobody else, and cannot find them.
            known = active.intersection(self.workers[name].rows) if self._is_open else set()
            if not is_closed or not known <= seen[name]:
                return f"workers disagree: { {each.own.number: each.view.workers for each in there} }"
        for one, its_since, other, others_since in self._parted:
            are_together = one in active and other in seen[one]
            if are_together and (self.workers[one].own.since, self.workers[other].own.since) == (
                its_since,
                others_since,
            ):
                return f"workers {self.workers[one].own.number} and {self.workers[other].own.number} have two histories"
        return ""

    def _note_parted(self, members: Members) -> None:
        """Record the workers that this one has evicted while both were training."""
        own = members.own
        for name, loss in members.lost.items() if own.state is State.ACTIVE else ():
            is_new = loss.was_active and loss.time == members._time
            if is_new and name in self.workers and (other := self.workers[name].own).state is State.ACTIVE:
                self._parted.add((own.name, own.since, name, members.rows[other.name].since))

    def _send(self, sender: int, messages: Messages) -> None:
        for name, table in messages:
            if (sender, name) not in self._cut:
                self.later(self._draw.uniform(0.001, 0.2), partial(self._deliver, name, table))

    def _deliver(self, name: int, table: Table) -> None:
        if self._thaws.get(name, 0.0) > self.now:
            self.later(TICK_SECONDS, partial(self._deliver, name, table))
        elif (members := self.workers.get(name)) and members.own.state is not State.LEFT:
            self._send(name, members.hear(table))
            self.checksum = zlib.crc32(f"{self.now} {name} {members.own.heartbeat}".encode(), self.checksum)

    def _tick(self, name: int) -> None:
        if (members := self.workers.get(name)) is None or members.own.state is State.LEFT:
            return
        self.later(TICK_SECONDS, partial(self._tick, name))
        if self._thaws.get(name, 0.0) > self.now:
            return
        self._send(name, members.tick(self.now))
        self._note_parted(members)
        if members.own.state is State.JOINING and self._draw.random() < 0.3:  # a copy takes its time
            self._join(members)

    def _join(self, members: Members) -> None:
        name, sources = members.own.name, [members.view.rows[worker] for worker in members.view.workers]
        if members.own.run or sources:
            if members.own.number < 0:
                self._send(name, members.take_number())
            run, since = members.own.run or sources[0].run, (round(self.now / TICK_SECONDS),)
            self._send(name, members.update(state=State.ACTIVE, run=run, since=since))
        elif contact := self._draw.choice([each for each in self.workers.values() if each.own.run] or [None]):
            self._send(name, [(contact.own.name, members.table())])
            self._send(contact.own.name, [(name, contact.table(is_first=True))])

    def _fault(self) -> None:
        names = [name for name, members in self.workers.items() if members.own.state is not State.LEFT]
        what = self._draw.choice([*FAULTS * (len(names) > 1), *["join"] * 3 * self._is_open, "heal"])
        name = self._draw.choice(names or [0])
        self.story.append(f"{self.now:5.1f} s  {what} {self.workers[name].own.number if names else ''}")
        if what == "join":
            name = next(self._names)
            self.workers[name] = Members(Row(name), TIMEOUT_SECONDS, is_open=True)
            self._tick(name)
        elif what in ("kill", "vanish", "leave"):
            members = self.workers.pop(name)
            self._send(name, members.update(state=State.LEFT, reason=FINISHED) if what == "leave" else [])
            for other in self.workers.values() if what == "kill" else ():  # the system closes its connections
                if (name, other.own.name) not in self._cut:
                    other.suspect(name, ENDED)
        elif what == "freeze":
            self._thaws[name] = self.now + self._draw.uniform(0, 3 * TIMEOUT_SECONDS)
        elif what == "split":
            side = set(self._draw.sample(names, self._draw.randint(1, len(names) - 1)))
            self._cut |= {pair for pair in itertools.permutations(names, 2) if len(side.intersection(pair)) == 1}
        elif what == "one way":
            self._cut |= {(name, other) for other in self._draw.sample(names, self._draw.randint(1, len(names)))}
        else:
            self._cut.clear()


def simulate(seed: int) -> tuple[str, Simulation]:
    """Two to eight workers; every third seed is a run of a fixed number."""
    simulation = Simulation(seed, 2 + seed % 7, is_open=seed % 3 > 0)
    return simulation.run(faults=12), simulation


def main() -> int:
    """Print the faults of one seed. Returns 1 if the workers disagree in the end."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replay", type=int, metavar="SEED", required=True)
    problem, simulation = simulate(parser.parse_args().replay)
    print(*simulation.story, problem or "all agree", sep="\n")
    return int(bool(problem))


if __name__ == "__main__":
    sys.exit(main())
