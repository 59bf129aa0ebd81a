"""All communication between the processes of a run.

members.py                     tracks which workers take part, as a state machine; read this first
status.py, tables.py           define what a worker publishes about itself, and encode the membership table
link.py, dial.py, security.py  carry one connection, open it, and authenticate it
tcp.py, stripes.py             keep it fast on a line with long queues or lost packets
switchboard.py, mesh.py        keep connections to all workers, send messages and wait for them
dispatcher.py, speed.py        hand arriving messages to their handlers, and measure bandwidth and latency
limits.py                      decides how large a message may be
router.py, tunnel.py           relay messages between workers that have no link; routes.py finds the route
place.py, meeting.py           let workers find each other; open_run.py does so for `decgan run`
entrance.py, refusals.py       log where others can join, and who was refused
progress.py, script.py         log the training's progress, and warn if the machines run different scripts
swaps.py                       exchanges messages between two neighbours
world.py, collectives.py       provide ranks and collectives; averages.py applies them to models, and
                               backend.py offers them to torch.distributed
stop.py                        makes all workers stop at the same point
waits.py                       adds up how long the training waits, and for what
transfer.py, objects.py        send a large file so that it outlives a break, and serialise objects
results.py                     keeps the results of finished trainings for workers that join a later one
meter.py, busy.py              log the progress of a long transfer, and other work that takes seconds

A worker has three identifiers. Its *name* is a random integer that identifies its process. Its *number* is what users
see in the log. Its *rank* is its index among the workers that are present. A variable called `worker` holds a number.
"""

from lightning_decgan.peers.errors import GivenUp, PeerError, RunEnded, WorkerFailed, WorkerLost

__all__ = ["GivenUp", "PeerError", "RunEnded", "WorkerFailed", "WorkerLost"]
