"""Gossip: what neighbours exchange, and when.

joining/       how a worker joins a run that has begun
correction/    what sites with their own data subtract from their gradients
exchange/      when neighbours swap their parameters, and what each of them adds. Read this first
progress/      how far the training has come, and who skips or waits
metrics/       how torchmetrics are computed across workers
seeding/       which random numbers a worker draws
workers/       who takes part, and how fast each worker is
settings.py    the user's settings; plan.py has the kind of run that follows from them
compression/   how a message is encoded
outer.py       momentum on what has changed between two exchanges
averaging/     the average of all workers
model/         which tensors gossip, and that all workers begin with the same
optimizers/    what the user's optimizers do, and the factor on their learning rates
sharing/       what a worker may send of the program's state
tensors/       where tensors are stored, on the CPU and on a GPU
events.py      the log of what has happened to a worker
step.py        what holds for one step

Each part imports only from those below it.
"""

from lightning_decgan.gossip.events import EventLog, GossipEvent
from lightning_decgan.gossip.exchange.gossiper import Gossiper, GossipTotals
from lightning_decgan.gossip.exchange.neighborhood import Neighborhood
from lightning_decgan.gossip.exchange.report import GossipReport
from lightning_decgan.gossip.exchange.rounds import Exchange
from lightning_decgan.gossip.outer import OuterNesterov
from lightning_decgan.gossip.tensors.vector import FlatBuffer, FlatVector

__all__ = [
    "EventLog",
    "Exchange",
    "FlatBuffer",
    "FlatVector",
    "GossipEvent",
    "GossipReport",
    "GossipTotals",
    "Gossiper",
    "Neighborhood",
    "OuterNesterov",
]
