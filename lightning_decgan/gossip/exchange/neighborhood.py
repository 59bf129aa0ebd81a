"""The neighbours of a worker: the topology, applied to the workers that currently take part."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lightning_decgan.topology import Topology, rebuild


class Neighborhood:
    """Looks up this worker's neighbours in each round, and their mixing weights.

    Args:
        worker: this worker's number.
        rule: the topology of the workers that the run began with.
        newest: returns the current workers, in the order of the topology; `None` if they never change.

    Attributes:
        workers: the workers that take part.
        topology: the topology of those workers.
    """

    def __init__(self, worker: int, rule: Topology, newest: Callable[[], Sequence[int]] | None = None) -> None:
        self.worker = worker
        self.topology = rule
        self._rule = rule
        self.workers: Sequence[int] = tuple(rule.members)
        self._newest = newest or (lambda: self.workers)
        self.update()

    def update(self) -> bool:
        """Fetch the current workers and rebuild the topology for them; returns whether they have changed."""
        workers = self._newest() or (self.worker,)  # all others may have gone while this worker joins again
        if tuple(workers) == tuple(self.workers):
            return False
        self.workers = workers
        self.topology = rebuild(self._rule, workers)
        return True

    def is_alone(self) -> bool:
        """Whether this is the only worker. A worker that was alone first checks whether another has joined."""
        if len(self.workers) == 1:
            self.update()
        return len(self.workers) == 1

    def weights(self, round_number: int) -> dict[int, float]:
        """Return the mixing weight `W[worker, j]` of each neighbour j in a round."""
        # A topology sorts its members by number. The i-th worker in `workers` takes the role of its i-th member.
        workers = self.workers
        roles = self.topology.members
        if self.worker not in workers:
            return {}
        own_role = roles[workers.index(self.worker)]
        weights = self.topology.weights(own_role, round_number)
        return {workers[roles.index(role)]: weight for role, weight in weights.items()}
