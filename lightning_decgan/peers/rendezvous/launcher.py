"""What a worker tells the launcher that has started it. `elastic.current_launcher` returns this process's."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from lightning_decgan.launch.description import Launch
from lightning_decgan.peers.protocols.results import Results
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.rendezvous.progress import Progress
from lightning_decgan.peers.rendezvous.restart import Restart
from lightning_decgan.peers.transport.mesh import Mesh


class Launcher:
    """A launcher that starts a fixed number of workers once: Lightning, torchrun or SLURM.

    Its journal stays empty, so the notes of a worker do nothing. `ElasticLauncher` is the subclass for `decgan run`.

    Attributes:
        journal: the records of this machine's progress and checkpoints.
        restart: records the progress, and checks where the training goes on if this worker replaces a dead one.
        progress: the line that says how far the training is.
        results: this machine's results of the trainings that have finished.
    """

    def __init__(self, launch: Launch) -> None:
        self.journal = launch.journal
        self.restart = Restart(self.journal)
        self.progress = Progress()
        self.results = Results(self.journal.folder)

    def follow(self, mesh: Mesh, step: int) -> None:
        """Look at the run between two batches. A launcher of fixed workers has nothing to save or to log."""

    def preparing(self, peers: Peers) -> AbstractContextManager[bool | None]:
        """Return a context that says whether this worker runs `prepare_data`, or None if Lightning decides that."""
        return nullcontext()

    def is_first_of_command(self, peers: Peers) -> bool:
        """Whether this worker keeps files for the `decgan run` that has started it. Here no such command has."""
        return False
