"""Measures for how long gossip keeps a GPU from training between two batches."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from lightning_decgan.gossip.tensors.device import DeviceEvent

_LEAST_STEPS, _MOST_STEPS = 5, 25  # the pause is the mean of this many recent steps,
_LEFT_OUT = 0.2  # without this fraction of the longest, so that one delay decides nothing


class Pauses:
    """Times the gossip in each batch on the device's clock. A wait of the host counts only if the device is idle.

    Args:
        device: the device that trains.
        setups: returns a count that grows whenever an exchange does slow work that later ones need not repeat.
    """

    def __init__(self, device: torch.device, setups: Callable[[], int]) -> None:
        self._device = device
        self._setups = setups
        self._last_setups: int | None = None  # the first step allocates the buffers, so it is left out too
        self._parts: list[tuple[DeviceEvent, DeviceEvent]] = []  # the beginning and end of each pause in this step
        self._queued = deque[list[tuple[DeviceEvent, DeviceEvent]]]()  # the steps that the device may not have reached
        self._durations = deque[float](maxlen=_MOST_STEPS)  # in seconds

    @property
    def seconds(self) -> float:
        """The usual pause in a step; 0 until enough steps have been timed."""
        if len(self._durations) < _LEAST_STEPS:
            return 0.0
        kept = len(self._durations) - round(_LEFT_OUT * len(self._durations))
        return statistics.fmean(sorted(self._durations)[:kept])

    @contextmanager
    def timing(self, ends_step: bool = True) -> Iterator[None]:
        """Time the gossip in the block, which is the last of its step if it `ends_step`. This never waits."""
        began = DeviceEvent(self._device)
        yield
        self._parts.append((began, DeviceEvent(self._device)))
        if not ends_step:
            return
        parts, self._parts = self._parts, []
        setups = self._setups()
        if setups == self._last_setups:
            self._queued.append(parts)
        self._last_setups = setups
        while self._queued and self._queued[0][-1][1].has_come:
            self._durations.append(sum(end.seconds_since(start) for start, end in self._queued.popleft()))
