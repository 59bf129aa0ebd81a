"""`Transfers`: sends a file to other workers, such as a checkpoint to the machines that lack it."""

from __future__ import annotations

from collections.abc import Collection

from lightning_decgan.peers.protocols.transfer import Content, FileSender, Ticket, download
from lightning_decgan.peers.transport.mesh import Mesh


class Transfers:
    """One worker offers a file, and gives the others its ticket, with which they download it."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    def offer(self, content: Content, what: str, workers: Collection[int]) -> FileSender:
        """Let these workers download a file, which messages call `what`."""
        names = [row.name for worker, row in self._mesh.view.rows.items() if worker in workers]
        return FileSender(self._mesh, content, what, names)

    def download(self, ticket: Ticket, what: str, added_bytes: int) -> Content:
        """Download a file. Raises TooLarge if it exceeds the limit with the bytes that this worker will add to it."""
        content = Content()
        download(self._mesh, ticket, content, what)
        self._mesh.limits.check({"from": ticket.sender}, what, ticket.size_bytes + added_bytes)
        return content
