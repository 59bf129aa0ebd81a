"""Keeps the result of each finished training in a file, and lets a worker that joins a later training fetch it.

The files lie in the private folder of `decgan run`, and go with it. A worker asks for one piece at a time, so it can go
on after a broken connection, and the worker that answers needs no thread for it.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import numpy as np

from lightning_decgan.peers.dispatcher import Message
from lightning_decgan.peers.link import Lane
from lightning_decgan.peers.mesh import Mesh
from lightning_decgan.peers.meter import Meter

MOST_BYTES = 4_000_000_000
"""How much disk space the results of one command may take."""

_PIECE_BYTES = 1 << 21
_REQUEST, _PIECE = "result wanted", "result: piece"
_TRIES = 3  # for each piece


class Results:
    """The results in `folder`, by the session of their training."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def file(self, session: int) -> Path:
        """Return where a result is kept."""
        return self._folder / f"result-{int(session)}"

    @property
    def free_bytes(self) -> int:
        """How much of `MOST_BYTES` is left."""
        return MOST_BYTES - sum(file.stat().st_size for file in self._folder.glob("result-*"))

    def serve(self, mesh: Mesh) -> None:
        """Answer the other workers' `fetch` from now on."""

        def answer(request: Message) -> None:
            session, offset = request.head
            size_bytes, piece = 0, np.empty(0, np.uint8)
            with suppress(OSError, ValueError):
                piece = np.fromfile(self.file(session), np.uint8, _PIECE_BYTES, offset=offset)
                size_bytes = self.file(session).stat().st_size
            mesh.send(request, _PIECE, [session, offset, size_bytes], piece, Lane.BULK)

        mesh.on(_REQUEST, answer)


def fetch(mesh: Mesh, target: BinaryIO) -> bool:
    """Write another worker's result of this worker's session to `target`; return whether any worker has sent it all."""
    for worker in mesh.view.workers:
        meter = Meter(f"copying the finished model from worker {worker}")
        target.seek(0)
        target.truncate()
        while (piece := _ask(mesh, worker, target.tell())) is not None and len(piece.body):
            *_, size_bytes = piece.head
            mesh.limits.check(piece.envelope, "the result of a training", size_bytes)
            target.write(piece.body.data)
            meter.total_bytes = size_bytes
            meter.show(target.tell())
            if target.tell() >= size_bytes:
                return True
    return False


def _ask(mesh: Mesh, worker: int, offset: int) -> Message | None:
    """Return a worker's piece at `offset`, or None if it does not answer."""
    request, inbox = [mesh.session, offset], mesh.inbox[_PIECE]

    def arrived() -> Message | None:
        return next((piece for piece in inbox if piece.worker == worker and piece.head[:2] == request), None)

    with mesh.changed:
        for _ in range(_TRIES):
            mesh.send(worker, _REQUEST, request)
            mesh.changed.wait_for(arrived, mesh.members.timeout)
            mesh.wait(lambda: arrived() is not None or not mesh.is_busy(worker), tuple, "to send a result")
            if (piece := arrived()) is not None or worker not in mesh.view.workers:
                inbox.clear()
                return piece
    return None
