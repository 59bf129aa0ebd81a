"""Takes the average of all workers: it pauses the gossip, and decides how much this worker's weights count."""

from __future__ import annotations

import logging
from typing import NamedTuple

from lightning_decgan.engine.exchanges import Exchanges
from lightning_decgan.gossip.averaging.consensus import Consensus
from lightning_decgan.gossip.averaging.weighing import Lag
from lightning_decgan.gossip.exchange.drift import FAR, Drift
from lightning_decgan.gossip.model.inventory import find_sources
from lightning_decgan.gossip.progress.freshness import STALE_MASS, FreshnessWatch
from lightning_decgan.gossip.progress.pacing import Pacing
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.tensors.codebooks import correct_means
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.launch.activity import Activity
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.protocols.world import LAST
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.waits import Wait, waiting

_log = logging.getLogger("lightning_decgan")


class Forecast(NamedTuple):
    """What speaks for and against a mean on one worker.

    Attributes:
        seconds: how long the mean would take at this worker's bandwidth.
        lag: how many steps this worker has missed since the last mean.
        moving_averages: how many weights it has changed since then without an optimizer.
    """

    seconds: float
    lag: Lag
    moving_averages: int


class Averager:
    """Computes one worker's `consensus`, which holds the average and can swap it into the model."""

    def __init__(
        self,
        consensus: Consensus,
        peers: Peers,
        settings: Settings,
        *,
        exchanges: Exchanges,
        group: Group,
        roster: Roster,
        pacing: Pacing,
        freshness_watch: FreshnessWatch,
        drift: Drift,
    ) -> None:
        self._consensus = consensus
        self._peers = peers
        self._settings = settings
        self._group = group
        self._exchanges = exchanges
        self._gossiper = exchanges.gossiper
        self._layout = exchanges.layout
        self._roster = roster
        self._pacing = pacing
        self._freshness_watch = freshness_watch
        self._drift = drift

    @property
    def lag(self) -> Lag:
        """Whether this worker has missed steps since the last mean, and still does."""
        if self._settings.plan.weighs_by_work and not self._freshness_watch.counts_in_mean():
            return Lag.STALE
        if not self._pacing.has_skipped:
            return Lag.NONE
        if self._roster.skips:
            return Lag.STEADY
        return Lag.PAST

    def forecast(self) -> Forecast:
        """Return what a mean would cost now, and how much this worker needs one."""
        seconds = self._roster.average_seconds(self._gossiper.vector.size_bytes)
        return Forecast(seconds, self.lag, len(self._consensus.inventory.moving_averages()))

    @waiting(Wait.MEANS)
    def take(self, mass: float) -> None:
        """Compute the average, in which this worker has the weight `mass`. All workers must call this."""
        steps = self._gossiper.totals.steps
        with self._exchanges.settled():
            is_new = self._compute(mass, steps)
        if self._peers.world.is_first and is_new:
            self._report_distances(steps)
        self._consensus.settle()

    def _compute(self, mass: float, steps: int) -> bool:
        """Compute the average, and return whether it differs from the last one."""
        if self._settings.plan.weighs_by_work:
            self._freshness_watch.compare(steps)
        lag = self.lag
        self._pacing.see_mean()
        if lag is Lag.STALE:
            mass *= STALE_MASS
            _log.warning(
                "this worker's weights have not caught up with the others', so the mean replaces them, and what it has"
                " trained since it joined or woke does not count"
            )
        self._consensus.inventory.gossiped = {*map(id, self._layout.tensors().values())}
        world = self._peers.world
        bytes_a_second = self._roster.bandwidth_for(self._gossiper.vector.size_bytes)
        with Activity("averaging the models of all workers", is_shown=self._peers.mesh.is_speaker):
            is_new = self._consensus.take(
                self._peers.collectives,
                mass,
                lag,
                bytes_a_second,
                self._exchanges.references(),
                self._group,
                self._gossiper.pending(),
            )
        if self._consensus.is_for_good:
            self._gossiper.drop_pending()  # the mean includes them
        if is_new:
            correct_means(self._layout.codebooks.values(), self._consensus.means, self._peers.collectives)
        if world.moment == (LAST, LAST, 0) and (world.is_outside or {*world.workers} - {*world.present()}):
            _log.warning("workers were disconnected during the final average, so their final weights may differ")
        return is_new

    def _report_distances(self, steps: int) -> None:
        distances = self._consensus.distances()
        tensors = self._consensus.inventory.tensors()
        not_gossiped = distances.keys() - {*self._gossiper.vector.all_tensors(), *self._layout.names_of_codebooks()}
        # Gossip reaches a moving average through the weight that it follows.
        averages = find_sources({name: tensors[name] for name in not_gossiped}, self._layout.tensors(), within=FAR)
        self._drift.see_average(steps, self._consensus.relative_distance or 0.0, distances, not_gossiped - {*averages})
