"""`Measurements`: what users and callbacks may read about a worker's gossip."""

from __future__ import annotations

from lightning_decgan.engine.costs import Recorder
from lightning_decgan.engine.exchanges import Exchanges
from lightning_decgan.engine.figures import Machine
from lightning_decgan.gossip import GossipReport, GossipTotals
from lightning_decgan.gossip.compression import Exact
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.peers.group import Group


class Measurements:
    """Reads the figures of an engine's parts. It changes nothing, and still works when the training is over."""

    def __init__(
        self,
        settings: Settings,
        exchanges: Exchanges,
        optimizers: Optimizers,
        recorder: Recorder,
        roster: Roster,
        group: Group,
    ) -> None:
        self._settings = settings
        self._exchanges = exchanges
        self._optimizers = optimizers
        self._recorder = recorder
        self._roster = roster
        self._group = group

    @property
    def last_report(self) -> GossipReport | None:
        """The costs and measurements of the last finished exchange."""
        return self._exchanges.gossiper.last_report

    @property
    def totals(self) -> GossipTotals:
        """Sums over all finished exchanges."""
        return self._exchanges.gossiper.totals

    @property
    def core_seconds(self) -> float:
        """The processor time that the training thread has spent on gossip."""
        return self._recorder.core_seconds

    @property
    def machines(self) -> list[Machine]:
        """The figures of each machine, also of those that have left."""
        return self._recorder.machines

    def learning_rates(self) -> dict[str, float]:
        """Return the learning rates of the last steps, with all factors."""
        return self._optimizers.used_rates()

    def extras(self) -> list[str]:
        """Return a few words for each addition to plain gossip, so that nobody takes the run for the textbook's."""
        optimizers, settings = self._optimizers, self._settings
        extras = optimizers.scale.describe()
        if optimizers.slow_momentum.leads:
            extras.append("slow momentum")
        if settings.corrects(self._roster.has_sites) and optimizers.step.workers > 1:
            extras.append("gradients corrected for the workers' different data")
        if (compression := self._exchanges.compression) not in (None, Exact()):
            extras.append(f"compression {compression}")
        if settings.outer is not None:
            extras.append(f"outer step {settings.outer}")
        if self._group.size > 1:
            extras.append(f"{self._group.size} devices train as one")
        return extras
