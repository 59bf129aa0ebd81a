"""Everything that crosses a process boundary.

Read `meeting.py` first, where workers find each other, and `calls.py`, where two of them connect. Then `mesh.py`: who
is there, and how a message gets to them. `swaps.py` and `collectives.py` are what they do together: in pairs, and all
at once. `entrance.py` lets others in later.
"""

from lightning_decgan.peers.collectives import Collectives
from lightning_decgan.peers.meeting import Peers, alone, enter, meet
from lightning_decgan.peers.members import GivenUp, Members, PeerError, WorkerFailed, WorkerLost
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.place import Place, answers, glance, look

__all__ = [
    "Collectives",
    "GivenUp",
    "Members",
    "Mesh",
    "PeerError",
    "Peers",
    "Place",
    "WorkerFailed",
    "WorkerLost",
    "alone",
    "answers",
    "enter",
    "glance",
    "look",
    "meet",
]
