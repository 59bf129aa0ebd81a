"""Limits how far a worker may run ahead of another, in runs without common rounds.

Workers of about the same speed all train every step. A lag of some steps absorbs their jitter, so nobody waits in the
usual case, and no message is needed. A worker that falls further behind publishes the last step that the others may
begin, and moves that limit forward as it trains. A worker that is frozen or cut off holds nobody back.
"""

from __future__ import annotations

import math

from lightning_decgan.peers.transport.mesh import Mesh

_LAG_SECONDS = 1.0  # workers may differ by the steps that fit into this time,
_LEAST_STEPS, _MOST_STEPS = 4, 64  # within these limits on their number
_SILENT_SECONDS = 1.5  # the limit of a worker that has been silent for this long is ignored


def allowed_lag_steps(step_seconds: float) -> int:
    """Return by how many steps workers may differ, given the fastest worker's step time (0 if not known yet).

    Example:
        >>> [allowed_lag_steps(seconds) for seconds in (0.0, 0.001, 0.1, 5.0)]
        [4, 64, 10, 4]
    """
    steps = math.ceil(_LAG_SECONDS / (step_seconds or math.inf))
    return min(max(steps, _LEAST_STEPS), _MOST_STEPS)


class LagLimit:
    """Publishes this worker's limit, which is the last step that the others may begin, and reads their limits.

    Attributes:
        steps: how many steps the others may be ahead of this worker.
        done: the number of steps that this worker has completed or skipped.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh, self._session = mesh, mesh.session
        self.steps, self.done = allowed_lag_steps(0.0), 0
        self._is_needed = False
        self._limit: int | None = None

    def move(self, done: int, steps: int, is_needed: bool, furthest_steps: int) -> None:
        """Record this worker's progress, and `follow`. The limit is not needed if it can skip what it has missed."""
        self.done, self.steps, self._is_needed = done, steps, is_needed
        self.follow(furthest_steps)

    def withdraw(self) -> None:
        """Let the others run ahead until the next `move`."""
        with self._mesh.changed:
            self._is_needed = False
            self._publish(None)

    def follow(self, furthest_steps: int) -> None:
        """Publish, move or withdraw this worker's limit, by how far it is behind the furthest worker."""
        with self._mesh.changed:
            behind = furthest_steps - self.done
            limit = self.done + self.steps
            if not self._is_needed or behind <= self.steps // 4:
                self._publish(None)
            elif self._limit is None:
                self._publish(limit if behind >= self.steps // 2 else None)
            # The limit is sent to all workers, so it is not moved after every step.
            elif limit - self._limit >= self.steps // 4:
                self._publish(limit)

    def stragglers(self) -> list[int]:
        """Return the workers for which this one must wait before it begins its next step."""
        mesh = self._mesh
        reached = []
        for worker, status in mesh.statuses(mesh.view.workers).items():
            session, last_step = status.get("limit") or (None, 0)
            if session == self._session and last_step <= self.done:
                reached.append(worker)
        return [worker for worker in reached if worker != mesh.worker and mesh.silence(worker) < _SILENT_SECONDS]

    def _publish(self, limit: int | None) -> None:
        if limit != self._limit:
            self._limit = limit
            self._mesh.tell(limit=[self._session, limit] if limit else None)
