"""Finds out whether a late worker has missed a whole `fit`, and fetches that fit's result from another machine."""

from __future__ import annotations

from typing import Any

from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.workers.sites import Data, data_of
from lightning_decgan.peers.protocols import results
from lightning_decgan.peers.protocols.transfer import is_over

_NEXT_FIT_SECONDS = 60.0  # how long a worker that has just missed a `fit` waits for the run to begin another


class FitResults:
    """Deals with the result of this worker's current `fit`."""

    def __init__(self, connection: Connection) -> None:
        self._mesh = connection._peers.mesh
        self._settings = connection._settings
        self._later: list[Data] = []  # the data of the workers that are in a later `fit`

    def identify(self) -> dict[str, Any]:
        """Return the entries of a result that tell its model, settings and data from those of another `fit`."""
        own = self._mesh.members.own
        return {"work": own.status["work"], "digests": [*data_of(own).digests]}

    def wait_for_later_fit(self) -> bool:
        """Return whether the run has finished this `fit`, and is in a later one or begins one soon."""
        mesh = self._mesh
        if not is_over(mesh):
            return False

        def later() -> list[Data]:
            rows = (row for row in mesh.members.living if row.number in mesh.view.workers)
            return [data_of(row) for row in rows if data_of(row).session > max(mesh.session, row.status.get("over", 0))]

        with mesh.changed:
            mesh.changed.wait_for(lambda: later() or not mesh.view.workers, _NEXT_FIT_SECONDS)
            self._later = later()
        return bool(self._later)

    def fetch(self) -> Any:
        """Return another worker's result of this `fit`, or None if no worker has sent it all."""
        return results.fetch(self._mesh)

    def is_of_this_fit(self, result: dict[str, Any]) -> bool:
        """Whether this worker has the result's model and settings, and not the data of one of the run's later fits."""
        own = self.identify()
        digests = own["digests"]
        has_other_data = digests and digests != result["digests"]
        has_later_data = has_other_data and any(digests == [*data.digests] for data in self._later)
        return result["work"] == own["work"] and not has_later_data

    def withdraw_data(self) -> None:
        """Take back the description of this fit's data, which would look like another site beside a later fit's."""
        self._mesh.tell(data=[*Data(setting=self._settings.data)])
