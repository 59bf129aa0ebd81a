"""Decides how large a message may be, from its head and before any memory is taken for its body.

A message has no body unless its topic is in `_BODIES`. Links and tunnels get the memory for a body from `Limits.take`,
and it counts until the last reference to it is gone. So one sum covers what is arriving, what waits in an inbox, and
what is kept for a collective or a swap that this worker has not begun yet.
"""

from __future__ import annotations

import json
import math
import os
import sys
import warnings
import weakref
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Literal

import numpy as np
import psutil

from lightning_decgan.peers.errors import PeerError
from lightning_decgan.peers.membership.members import Members
from lightning_decgan.peers.transport.link import MOST_HEAD_BYTES, TRANSIT_BYTES, Head

VARIABLE = "DECGAN_MAX_MESSAGE_MB"
"""The environment variable that replaces the limit on messages whose size the user's program chooses."""

# The limit of each topic that has a body: a number of bytes, or what the size depends on.
_BODIES: dict[str, int | Literal["model", "program"]] = {
    "ping": 1 << 26,
    "piece": 1 << 19,
    "store": 1 << 23,
    "swap": "model",
    "share": "program",
    "result": "program",
    "message": "program",
    "edits": "program",
    "buffers": "program",
    "mean": "program",
    "join state": "program",
}
_SWAP_MODELS, _SWAP_EXTRA_BYTES = 4, 16_000_000  # a codec may widen half precision, and pad small tensors
_SITE_MODELS, _SITE_EXTRA_BYTES = 16, 1_000_000_000  # a checkpoint also holds optimizers, averages and the user's state
_KEPT_PER_WORKER = 3  # a worker's shares of the last collective, the current one and the next
_ASSUMED_MEMORY_BYTES = 256_000_000_000  # on a system whose swap space can grow


class TooLarge(PeerError):
    """Another worker has sent more than this worker expects."""


def has_body(topic: str) -> bool:
    """Whether the messages of a topic may have a body."""
    return _kind(topic) in _BODIES


def _kind(topic: str) -> str:
    """Return a topic without the details that may follow a colon."""
    return topic.partition(":")[0]


class Limits:
    """The sizes that one worker expects. Call `take` with the mesh's lock held.

    Attributes:
        model_bytes: the size of this worker's model, or infinity until it has built one.
        sent_swap_bytes: the size of the largest swap that this worker has sent. A user's codec may choose any size.
        is_between_sites: returns whether the other workers may belong to other owners.
    """

    def __init__(self, members: Members) -> None:
        self._members = members
        self.model_bytes, self.sent_swap_bytes = math.inf, 0
        self.is_between_sites: Callable[[], bool] = lambda: False
        self._chosen_bytes = _read_variable()
        self._memory_bytes = memory if math.isfinite(memory := main_bytes()) else _ASSUMED_MEMORY_BYTES
        self._held_bytes = Counter[bool]()  # by whether the topic has a body
        self._released = deque[tuple[bool, int]]()  # any thread may drop a body, and without the lock

    def _program_bytes(self, size_bytes: int) -> float:
        """Return the limit on an object, a tensor or a checkpoint, whose size only the sender's program knows.

        Each of them is copied after it has arrived, so one that fills more than half of the memory is of no use.
        """
        by_model = _SITE_MODELS * self.model_bytes + _SITE_EXTRA_BYTES
        if size_bytes > by_model and not self.is_between_sites():  # finding the sites costs too much for each message
            by_model = math.inf
        return self._chosen_bytes or min(self._memory_bytes / 2, by_model)

    def take(self, envelope: Head, size_bytes: int) -> np.ndarray:
        """Return the memory for a message's body. Raises TooLarge if the message is larger than expected."""
        topic = envelope["topic"]
        what, limit = f"a message {topic[:40]!r}", _BODIES.get(_kind(topic), 0)
        swap_bytes = max(_SWAP_MODELS * self.model_bytes, self.sent_swap_bytes) + _SWAP_EXTRA_BYTES
        swap_bytes = min(swap_bytes, self._memory_bytes / 2)
        if limit == "program":
            self.check(envelope, what, size_bytes)
        else:
            self.check(envelope, what, size_bytes, swap_bytes if limit == "model" else limit)
        while self._released:
            account, released_bytes = self._released.popleft()
            self._held_bytes[account] -= released_bytes
        account, cost_bytes = has_body(topic), size_bytes + len(json.dumps(envelope)) + TRANSIT_BYTES
        total_bytes, others = self._held_bytes[account] + cost_bytes, max(len(self._members.view.rows) - 1, 1)
        kept_bytes = _KEPT_PER_WORKER * others * max(self._program_bytes(total_bytes), swap_bytes)
        room_bytes = min(kept_bytes, max(self._memory_bytes, 2 * self._chosen_bytes)) if account else MOST_HEAD_BYTES
        self.check(envelope, f"{what} that brings the unread messages to a total", total_bytes, room_bytes)
        body = np.empty(size_bytes, np.uint8)
        self._held_bytes[account] = total_bytes
        weakref.finalize(body, self._released.append, (account, cost_bytes))
        return body

    def check(self, envelope: Head, what: str, size_bytes: int, most_bytes: float | None = None) -> None:
        """Raise TooLarge if `what`, from the envelope's sender, exceeds `most_bytes`, or else a program's limit."""
        advice = ""
        if most_bytes is None:
            most_bytes = self._program_bytes(size_bytes)
            advice = f". If your program needs more, set {VARIABLE} on this machine"
        if not 0 <= size_bytes <= most_bytes:
            row = self._members.rows.get(envelope.get("from", 0))
            sender = row.label if row else "an unknown worker"
            raise TooLarge(
                f"{sender} has sent {what} of {size_bytes:,} bytes, and worker {self._members.own.number} expects at"
                f" most {most_bytes:,.0f}{advice}"
            )


def _read_variable() -> int:
    """Return the limit that the user has chosen, in bytes, or 0 if there is none."""
    text = os.environ.get(VARIABLE, "")
    if text and not (text.isdecimal() and int(text)):
        raise ValueError(f"{VARIABLE} must be a whole number of megabytes above 0, found {text!r}")
    return int(text or 0) * 1_000_000


def main_bytes() -> float:
    """Return main memory plus swap space, within a container's limit; infinite outside Linux, where swap can grow."""
    total_bytes = math.inf
    with suppress(OSError, ValueError, KeyError):  # "max" where a container has no limit
        if sys.platform == "linux":
            with warnings.catch_warnings(action="ignore"):  # a sandbox may hide statistics that are not needed here
                memory_bytes, swap_bytes = psutil.virtual_memory().total, psutil.swap_memory().total
            total_bytes = memory_bytes + swap_bytes
            total_bytes = min(total_bytes, int(Path("/sys/fs/cgroup/memory.max").read_text()) + swap_bytes)
    return total_bytes
