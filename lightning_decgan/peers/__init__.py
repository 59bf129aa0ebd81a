"""All communication between the processes of a run.

Each part imports only from those below it:

backend.py   offers the collectives to torch.distributed
group.py     lets the workers of one machine train as one
stop.py      makes all workers stop at the same point
rendezvous/  lets workers find each other
protocols/   swaps, collectives and long transfers
transport/   connections, and the delivery of messages
membership/  tracks which workers take part; read its members.py first

A worker has three identifiers. Its *name* is a random integer that identifies its process. Its *number* is what users
see in the log. Its *rank* is its index among the workers that are present. A variable called `worker` holds a number.
"""

from lightning_decgan.peers.errors import GivenUp, GroupBroken, PeerError, RunEnded, WorkerFailed, WorkerLost

__all__ = ["GivenUp", "GroupBroken", "PeerError", "RunEnded", "WorkerFailed", "WorkerLost"]
