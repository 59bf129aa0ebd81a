"""Spares workers of equal pace the meeting before an epoch's last step.

That meeting divides the samples that some workers have left over, and mostly there are none. So a few steps earlier,
each worker that is on schedule promises in its status to train all that is left of its share. The promises travel while
those steps run. A worker that cannot promise calls the meeting, and the others come, as they lack its promise.
If a worker is lost after its promise and nobody notices in time, its last few batches are left out of this epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from lightning_decgan.engine.core import Engine

LEAD_STEPS = 4
"""How many steps before an epoch's last one a worker makes its promise."""


class Promises:
    """Publishes this worker's promise for an epoch, and waits for those of the others."""

    def __init__(self, engine: Engine) -> None:
        self._mesh, self._world, self._clock = engine.connection._mesh, engine.connection.world, engine.clock

    def make(self, plan_id: list[int]) -> None:
        """Promise to finish this worker's share of a plan without skipping a batch."""
        if not self.is_made(plan_id):
            self._mesh.tell(promise=[self._mesh.session, *plan_id])

    def is_made(self, plan_id: list[int]) -> bool:
        """Whether this worker has made that promise."""
        return self._mesh.members.own.status.get("promise") == [self._mesh.session, *plan_id]

    def wait_for_all(self, plan_id: list[int], workers: Collection[int], is_called: Callable[[], bool]) -> bool:
        """Return true once all `workers` have promised, or false once the workers must meet instead."""

        def missing() -> list[int]:
            statuses, promise = self._mesh.statuses(self._world.present()), [self._mesh.session, *plan_id]
            return [worker for worker, status in statuses.items() if status.get("promise") != promise]

        def are_all_here() -> bool:
            return {*self._world.present()} == {*workers} and not self._world.is_outside

        if not self.is_made(plan_id):
            return False
        self._clock.flush()  # a worker that skips batches needs these records to get here
        self._mesh.wait(lambda: not missing() or is_called() or not are_all_here(), missing, "to near the epoch's end")
        return are_all_here() and not missing()
