"""Warns when steps wait for the network because of a setting, and says what to set."""

from __future__ import annotations

from lightning_decgan.gossip.events import EventLog
from lightning_decgan.gossip.exchange.gossiper import Gossiper
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.utils.terminal import short

_TOLERATED = 0.4  # the fraction by which waiting may lengthen the steps
_LEAST_SECONDS = 0.05  # a busy processor may cause a wait of this length


class StallWarning:
    """Compares the waits for exchanges with the steps. A wait for a slower neighbour does not count."""

    def __init__(self, mesh: Mesh, settings: Settings, events: EventLog) -> None:
        self._mesh = mesh
        self._settings = settings
        self._events = events

    def see_step(self, gossiper: Gossiper, may_use_auto: bool) -> None:
        """Warn once if the line has held up the last exchange. Call this after `Gossiper.step`."""
        report = gossiper.last_report
        cures = self._cures(may_use_auto)
        if report is None or not cures:
            return
        steps = max(gossiper.every, report.late_steps + 1)
        tolerated_seconds = max(_TOLERATED * steps * gossiper.step_seconds, _LEAST_SECONDS)
        if report.wait_seconds < tolerated_seconds or self._seconds_on_line(report.bytes_sent) < tolerated_seconds:
            return
        detail = (
            f"training has waited {report.wait_seconds:.2f} s for an exchange of {short(report.bytes_sent / 1e6)} MB,"
            f" while a step takes {short(gossiper.step_seconds, 2)} s. To avoid such waits, set {' and '.join(cures)}"
        )
        self._events.add_once("stalled", gossiper.totals.steps, None, detail)

    def _cures(self, may_use_auto: bool) -> list[str]:
        cures = []
        if not may_use_auto:
            cures.append("compression='auto'")
        if not self._settings.overlap:
            cures.append("overlap=True")
        return cures

    def _seconds_on_line(self, size_bytes: int) -> float:
        """Return how long these bytes take on the slowest measured connection to another machine."""
        mesh = self._mesh
        here = mesh.members.own.endpoint.machine
        with mesh.changed:
            elsewhere = [row.name for row in mesh.view.rows.values() if row.endpoint.machine != here]
            rates = [mesh.router.speedometer(name).rough_rate for name in elsewhere if mesh.router.first_hop(name)]
        return max((size_bytes / rate for rate in rates), default=0.0)
