"""Keeps the result of each finished training in a file, and lets a worker that joins a later training fetch it.

The files lie in the private folder of `decgan run`, and go with it. A result that must not be on a disk as it is stays
in a worker's memory instead.
"""

from __future__ import annotations

import io
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from lightning_decgan.peers.errors import WorkerLost
from lightning_decgan.peers.protocols.objects import unpack
from lightning_decgan.peers.protocols.transfer import Content, FileSender, Ticket, download
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.mesh import Mesh

MOST_BYTES = 4_000_000_000
"""How much disk space the results of one command may take."""

_REQUEST, _WHAT = "result wanted", "the finished model"
_TRIES = 3  # a break may lose a request


class Results:
    """The results in `folder`, by the session of their training.

    Attributes:
        in_memory: the results that have no file, as `torch.save` writes them.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.in_memory: dict[int, bytes] = {}

    def file(self, session: int) -> Path:
        """Return where a result is kept."""
        return self._folder / f"result-{int(session)}"

    @property
    def free_bytes(self) -> int:
        """How much of `MOST_BYTES` is left."""
        on_disk_bytes = sum(file.stat().st_size for file in self._folder.glob("result-*"))
        return MOST_BYTES - on_disk_bytes - sum(map(len, self.in_memory.values()))

    def serve(self, mesh: Mesh) -> None:
        """Answer the other workers' `fetch` from now on."""

        def answer(request: Message) -> Ticket | Literal[False]:
            try:
                kept = self.in_memory.get(int(request.head))
                content = Content(io.BytesIO(kept) if kept else self.file(request.head).open("rb"))
            except (OSError, ValueError):
                return False
            return FileSender(mesh, content, _WHAT, [request.envelope["from"]]).ticket

        mesh.on(_REQUEST, answer)


def fetch(mesh: Mesh) -> Any:
    """Return another worker's result of this worker's session, or None if no worker has sent it all."""
    for worker in mesh.view.workers:
        answers = (mesh.ask(worker, _REQUEST, mesh.session, mesh.members.timeout) for _ in range(_TRIES))
        if ticket := next((answer for answer in answers if answer is not None), None):
            with suppress(WorkerLost):
                download(mesh, Ticket(*ticket), content := Content(), _WHAT)
                with content.at(0) as file:
                    return unpack(file)
    return None
