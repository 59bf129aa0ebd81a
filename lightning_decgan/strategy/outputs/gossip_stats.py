"""Provides the strategy's figures, for callbacks such as `GossipMonitor` and for users."""

from __future__ import annotations

import itertools
from typing import Any

from lightning_decgan.gossip import GossipEvent, GossipReport, GossipTotals
from lightning_decgan.strategy.assignable import AssignableSettings
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.internals import logging_step
from lightning_decgan.topology import Topology, rebuild


class Monitoring(AssignableSettings):
    """The part of `DecentralizedGossipStrategy` that reports on the gossip."""

    run: Run

    @property
    def topology(self) -> Topology:
        """The topology of this run's workers. Of a group only the leader is in it."""
        topology = self.run.topology
        if topology is None:
            raise RuntimeError("the topology depends on the number of workers: give the strategy to a Trainer first")
        workers = self.run.world.workers if self.run.is_connected else topology.members
        if self.run.engine is not None:
            workers = [*self.run.engine.roster.sizes(workers)]
        return topology if [*workers] == [*topology.members] else rebuild(topology, workers)

    @topology.setter
    def topology(self, topology: Any) -> None:
        self._assign(topology, "topology")

    @property
    def events(self) -> list[GossipEvent]:
        """The events that this worker has noticed, such as lost workers and rejected messages."""
        return self.run.engine.events.events if self.run.engine else []

    def gather_events(self) -> list[dict[str, Any]]:
        """Return the events of all workers, sorted by time. All workers must call this."""
        events_per_worker = self.run.gather_values([vars(event) for event in self.events])
        return sorted(itertools.chain(*events_per_worker), key=lambda event: event["time"])

    @property
    def last_report(self) -> GossipReport | None:
        """The costs and measurements of this worker's last finished exchange."""
        return self.run.engine.measurements.last_report if self.run.engine else None

    @property
    def totals(self) -> GossipTotals:
        """Sums over this worker's finished exchanges."""
        return self.run.engine.measurements.totals if self.run.engine else GossipTotals()

    @property
    def bytes_sent(self) -> int:
        """All that this process has sent to other workers: gossip, means, heartbeats and the program's own messages."""
        return self.run.connection.bytes_sent if self.run.is_connected else 0

    @property
    def extras(self) -> list[str]:
        """What this run adds to plain gossip, in a few words each."""
        return self.run.engine.measurements.extras() if self.run.engine else []

    @property
    def learning_rates(self) -> dict[str, float]:
        """The learning rates of this worker's last steps with all factors, such as `{"lr-Adam": 0.002}`."""
        return self.run.engine.measurements.learning_rates() if self.run.engine else {}

    def log_learning_rates(self) -> None:
        """Write `learning_rates` to the Trainer's loggers, under `gossip/`."""
        trainer = self.run.trainer
        rates = {f"gossip/{name}": rate for name, rate in self.learning_rates.items()}
        for logger in trainer.loggers if rates else ():
            logger.log_metrics(rates, step=logging_step(trainer))

    @property
    def consensus_distance(self) -> float | None:
        """How far apart the workers were when the average was last taken: `sqrt(mean_i |x_i - x_mean|^2)`."""
        return self.run.engine.consensus.distance if self.run.engine else None

    @property
    def relative_consensus_distance(self) -> float | None:
        """The consensus distance divided by the norm of the average."""
        return self.run.engine.consensus.relative_distance if self.run.engine else None
