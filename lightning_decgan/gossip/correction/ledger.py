"""Keeps the sum of all workers' corrections (`correction.py`) at zero when workers leave or messages are lost.

In a swap, two workers add opposite amounts to their corrections. If one of them leaves, or never gets the message, the
other's amount has no counterpart, and the run would follow a wrong objective for good. Taking just that amount back
would need a model of memory for each neighbour. So all workers start again from zero instead, in a new *generation*.

Every message names its sender's generation, and a worker that hears of a later one enters it. A swap counts only within
one generation. No worker waits for another, and there is no tensor, thread or clock in this file.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

_LEAST_PATIENCE_STEPS = 64  # a partner counts as absent after this many steps without a swap,
_PATIENCE_INTERVALS = 4  # or after this many of the longest intervals between their swaps, if that is more
_FACTOR, _MODULUS = 1_000_003, 2**31 - 1  # of the checksum


class Stamp(NamedTuple):
    """What a message tells of its sender's ledger.

    Attributes:
        generation: the sender's generation.
        number: counts the sender's messages. The sum of two ends' numbers identifies a swap on their link.
        checksum: of the swaps with the receiver that count in this generation. A count would not do, because each end
            may miss another swap.
        is_ahead: whether one more swap with the receiver was still open.
    """

    generation: int
    number: int
    checksum: int
    is_ahead: bool


class Ledger:
    """Counts the swaps that a worker's correction holds. Whenever `generation` changes, the correction must be zeroed.

    Example: the second worker has missed a swap, and the first notices it in the next one.
        >>> first, second = Ledger(), Ledger()
        >>> first.count(1, first.stamp(1), second.stamp(0), step=1)
        >>> first.compare(1, first.stamp(1), second.stamp(0)), first.generation
        (False, 1)
    """

    def __init__(self) -> None:
        self.generation = 0
        self._messages = 0
        # All by neighbour:
        self._checksums: dict[int, tuple[int, int]] = {}  # with and without the last swap
        self._last_steps: dict[int, int] = {}
        self._patience_steps = defaultdict[int, int](lambda: _LEAST_PATIENCE_STEPS)

    def stamp(self, neighbor: int, is_ahead: bool = False) -> Stamp:
        """Return the stamp for the next message to a neighbour."""
        self._messages += 1
        return Stamp(self.generation, self._messages, self._checksums.get(neighbor, (0, 0))[0], is_ahead)

    def compare(self, neighbor: int, own: Stamp, theirs: Stamp) -> bool:
        """Return whether a swap with these stamps may count, and enter a later generation if they call for one."""
        self._enter(theirs.generation)
        is_complete = theirs.checksum in self._checksums.get(neighbor, (0, 0))[: 1 + theirs.is_ahead]
        if theirs.generation == self.generation and not is_complete:
            self.start_again(is_forced=True)
        return own.generation == theirs.generation == self.generation

    def count(self, neighbor: int, own: Stamp, theirs: Stamp, step: int) -> None:
        """Record that the correction holds one more swap with a neighbour."""
        interval_steps = step - self._last_steps.get(neighbor, step)
        self._patience_steps[neighbor] = max(self._patience_steps[neighbor], _PATIENCE_INTERVALS * interval_steps)
        checksum, _ = self._checksums.get(neighbor, (0, 0))
        self._checksums[neighbor] = (checksum * _FACTOR + own.number + theirs.number) % _MODULUS, checksum
        self._last_steps[neighbor] = step

    def check_partners(self, members: Container[int], step: int) -> None:
        """Start again if a partner has left, or has stopped swapping because it sleeps or has no data."""
        silent = [other for other, last in self._last_steps.items() if step - last > self._patience_steps[other]]
        for other in silent:  # it may just swap rarely, which must not end every generation
            self._patience_steps[other] *= 2
        if silent or any(other not in members for other in self._checksums):
            self.start_again()

    def start_again(self, is_forced: bool = False) -> None:
        """Enter the next generation if the correction holds a swap, or in any case if `is_forced`."""
        self._enter(self.generation + (is_forced or bool(self._checksums)))

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the ledger as plain values."""
        by_neighbor = {**self._checksums}, {**self._last_steps}, {**self._patience_steps}
        return {"generation": self.generation, "messages": self._messages, "by_neighbor": by_neighbor}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore `state_dict`."""
        self.generation, self._messages = state["generation"], state["messages"]
        self._checksums, self._last_steps, patience_steps = map(dict, state["by_neighbor"])
        self._patience_steps.update(patience_steps)

    def _enter(self, generation: int) -> None:
        if generation > self.generation:
            self.generation, self._checksums, self._last_steps = generation, {}, {}
