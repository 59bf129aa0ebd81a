"""Makes all workers stop at the same point of the program (a `Moment`) when one of them asks to stop.

As soon as a worker learns of the request, it publishes an offer in its status: the first moment at whose end it can
still stop. All workers stop at the latest of these moments. So no worker has to go back, and none waits for a worker
that is itself waiting for its gossip.
"""

from __future__ import annotations

from typing import Any, Literal

from lightning_decgan.peers.protocols.world import Moment
from lightning_decgan.peers.rendezvous.meeting import Peers


class Stop:
    """Agrees with the other workers on where one training stops. A learning rate search has its own instance.

    Instances that exist at the same time need different values of `topic`, under which they publish their offers.
    """

    def __init__(self, peers: Peers, topic: Literal["stop", "requeue"] = "stop") -> None:
        self._topic = topic
        self._mesh, self._world = peers.mesh, peers.world
        self._number = [self._mesh.session, 0]  # identifies the next stop: the session, and a counter
        self._offers: dict[int, Moment] = {}  # by worker; empty until some worker asks to stop
        self._earliest: Moment = ()  # the first moment at which this worker can still stop
        self._mesh.watchers.append(self._exchange_offers)

    def close(self) -> None:
        """Stop listening for stop requests, once the training is over."""
        with self._mesh.changed:
            self._mesh.watchers.remove(self._exchange_offers)

    def is_due(self, wants_to_stop: bool) -> bool:
        """Return whether all workers stop here. Call this at the end of each moment.

        `wants_to_stop` says whether this worker asks to stop.
        """
        mesh, moment = self._mesh, self._world.moment
        with mesh.changed:
            self._earliest = moment
            self._exchange_offers(wants_to_stop)

            def missing() -> set[int]:
                if moment < max(self._offers.values()):  # the stop comes later, whatever the others offer
                    return set()
                return {*self._world.present()} - self._offers.keys()

            if self._offers:
                mesh.wait(lambda: not missing(), missing, "to say where they can stop")
            if self._offers and moment >= max(self._offers.values()):
                session, counter = self._number
                self._number = [session, counter + 1]
                self._offers, self._earliest = {}, ()
                return True
            self._earliest = (*moment, 1)  # later than this moment, earlier than the next
            return False

    def _exchange_offers(self, wants_to_stop: bool = False) -> None:
        """Collect the other workers' offers, and publish this worker's own once any worker asks to stop."""
        mesh = self._mesh
        for row in mesh.members.rows.values():
            number, moment = row.status.get(self._topic, ([], []))
            if number == self._number:
                self._offers[row.number] = tuple(moment)
        if (wants_to_stop or self._offers) and mesh.worker not in self._offers:
            self._offers[mesh.worker] = max(self._earliest, self._world.moment)
            status: dict[str, Any] = {self._topic: [self._number, self._offers[mesh.worker]]}
            mesh.tell(**status)
