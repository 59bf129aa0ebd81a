"""Says how much a worker's group counts: in the mean of all, in its own steps, and in the sites' correction."""

from __future__ import annotations

from dataclasses import dataclass

from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.gossip.workers.weighting import share_of
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.rendezvous.meeting import Peers


@dataclass(frozen=True)
class Influence:
    """Derives a group's weights from its size, its speed and its site."""

    peers: Peers
    settings: Settings
    group: Group
    roster: Roster

    def mass_in_mean(self) -> float:
        """Return the weight of this worker's group in the mean of all workers. With rounds, `factors` weights it."""
        return self.roster.weight.mass if self.settings.plan.weighs_by_work else 1.0

    def factors(self) -> tuple[float, float]:
        """Return the factor on this worker's steps, and the number of groups N for the factor on learning rates."""
        if self.settings.plan.weighs_by_work:
            return self.roster.weight.factor, self.roster.effective_workers
        sizes = self.roster.sizes(self.peers.world.workers)
        workers = sizes.total()
        # All leaders weigh the same in a swap, so a larger group takes larger steps.
        factor = self.group.size * len(sizes) / workers
        return factor, workers / max(sizes.values())

    @property
    def corrected_share(self) -> float:
        """This worker's share in the training if its gradients are corrected for its site's data, else 0."""
        mesh = self.peers.mesh
        if len(mesh.view.workers) <= self.group.size or not self.settings.corrects(self.roster.has_sites):
            return 0.0
        if not self.settings.plan.weighs_by_work:
            return self.group.size / len(mesh.view.workers)
        return share_of(mesh.worker, self.roster.weighting.weights)
