"""Swaps between workers that are threads of one process."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.peers.protocols.swaps import Arrived
from lightning_decgan.peers.transport.speed import Speed


class SimulatedSwaps:
    """What `peers.Swaps` is between processes.

    Args:
        worker: whose swaps these are.
        queues: by sender and receiver; one and the same dict for all workers.

    Example:
        >>> queues = {}
        >>> first, second = SimulatedSwaps(0, queues), SimulatedSwaps(1, queues)
        >>> sent = first.post(1, head=[], payload=torch.tensor([7], dtype=torch.uint8))
        >>> second.take(0).payload
        tensor([7], dtype=torch.uint8)
    """

    def __init__(self, worker: int, queues: dict[tuple[int, int], SimpleQueue[Arrived]]) -> None:
        self._worker, self._queues = worker, queues
        self.speed: Speed | None = None

    def begin(self, round_number: int, neighbors: Iterable[int]) -> list[int]:
        """All neighbours take part."""
        return list(neighbors)

    def new_payload(self, size_bytes: int) -> Tensor:
        """Ordinary memory."""
        return torch.empty(size_bytes, dtype=torch.uint8)

    def post(self, neighbor: int, head: Any, payload: Tensor) -> threading.Event:
        """Send a copy of a message."""
        self._queue(self._worker, neighbor).put(Arrived(head, payload.clone()))
        return _SENT

    def take(self, neighbor: int) -> Arrived | None:
        """Wait for the neighbour's next message."""
        return self._queue(neighbor, self._worker).get(timeout=60.0)

    def wait_until_sent(self, neighbor: int, sent: threading.Event) -> None:
        """It has been sent."""

    def measure(self, neighbor: int) -> Speed | None:
        """What was set."""
        return self.speed

    def is_local(self, neighbor: int) -> bool:
        """Each worker stands for a machine."""
        return False

    def resign(self, reason: str) -> None:
        """The others do not mind."""

    def _queue(self, sender: int, receiver: int) -> SimpleQueue[Arrived]:
        return self._queues.setdefault((sender, receiver), SimpleQueue())


_SENT = threading.Event()
_SENT.set()
