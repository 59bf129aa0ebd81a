"""`Measurements`: what users and callbacks may read about a worker's gossip."""

from __future__ import annotations

from lightning_decgan.engine.figures import Machine
from lightning_decgan.engine.parts import Parts
from lightning_decgan.gossip import GossipReport, GossipTotals
from lightning_decgan.gossip.compression import Exact


class Measurements:
    """Reads the figures of an engine's parts. It changes nothing, and still works when the training is over."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts

    @property
    def last_report(self) -> GossipReport | None:
        """The costs and measurements of the last finished exchange."""
        return self._parts.gossiper.last_report

    @property
    def totals(self) -> GossipTotals:
        """Sums over all finished exchanges."""
        return self._parts.gossiper.totals

    @property
    def core_seconds(self) -> float:
        """The processor time that the training thread has spent on gossip."""
        return self._parts.recorder.core_seconds

    @property
    def machines(self) -> list[Machine]:
        """The figures of each machine, also of those that have left."""
        return self._parts.recorder.machines

    def learning_rates(self) -> dict[str, float]:
        """Return the learning rates of the last steps, with all factors."""
        return self._parts.optimizers.used_rates()

    def extras(self) -> list[str]:
        """Return a few words for each addition to plain gossip, so that nobody takes the run for the textbook's."""
        optimizers, settings = self._parts.optimizers, self._parts.settings
        extras = optimizers.scale.describe()
        if optimizers.slow_momentum.leads:
            extras.append("slow momentum")
        if settings.corrects(self._parts.roster.has_sites) and optimizers.step.workers > 1:
            extras.append("gradients corrected for the workers' different data")
        if (compression := self._parts.exchanges.compression) not in (None, Exact()):
            extras.append(f"compression {compression}")
        if settings.outer is not None:
            extras.append(f"outer step {settings.outer}")
        if self._parts.group.size > 1:
            extras.append(f"{self._parts.group.size} devices train as one")
        return extras
