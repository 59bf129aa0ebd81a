"""Notices when a program replaces its weights during the training, as when it goes back to its best checkpoint.

An exchange that began before such a reload measures the distance between weights that are gone, and must not be added.
No hook reports a write through `.data`, so a few numbers of each parameter are sampled around the optimizers' steps and
around gossip. Whatever changes between those is the program's *edit*.

An edit is a reload if it is much larger than the program's usual edits. So weight clipping in each step is none, and a
swap with a moving average that is undone before the next step adds up to no edit at all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.linalg import vector_norm
from torch.nn import Parameter

from lightning_decgan.gossip.tensors.device import CPU, DeviceEvent, has_streams, move
from lightning_decgan.gossip.tensors.views import as_real

_SAMPLED = 32  # about this many numbers of each parameter are watched
_RECENT, _OFTEN = 24, 4  # an edit is usual if one as large has followed 4 of the last 24 snapshots
_TIMES_USUAL = 4.0  # a reload is more than this many times as large as a usual edit
_PART_OF_UPDATE, _PART_OF_NORM = 0.1, 1e-5  # an edit below these fractions of the update and the weights is harmless
_HUGE = 1e15  # stands for numbers that are larger or not finite; its square still fits into float32


class Reloads:
    """Measures the program's edits of the parameters among `tensors()`, and decides which of them are reloads."""

    def __init__(self, tensors: Callable[[], Sequence[Tensor]]) -> None:
        self._tensors = tensors
        self.forget()

    def release(self) -> None:
        """Drop the views of the parameters, which would keep their memory on a device that they leave."""
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._arrays: list[np.ndarray] = []  # the same, if all are of float32 in main memory

    def forget(self) -> None:
        """Start anew from the next sample."""
        self.release()
        self._last: Tensor | None = None  # the latest sample
        self._edit: Tensor | None = None  # the program's change of the sample in this step
        self._update: Tensor | None = None  # all other change of it
        self._depth = 0  # the number of updates in progress: one optimizer may wrap another
        self._sizes = deque[float](maxlen=_RECENT)  # the largest edit after each snapshot
        self._has_new_snapshot = True
        self._largest_asked = 0.0  # an edit that `is_reloaded_now` keeps meeting becomes usual, even if it is undone
        self._unread: tuple[Tensor, DeviceEvent, bool] | None = None

    def begin_update(self) -> None:
        """Note that an optimizer or gossip is about to change the weights."""
        if not self._depth:
            self._edit = self._with_change(self._edit)
        self._depth += 1

    def end_update(self) -> None:
        """Note that it has finished."""
        self._depth = max(self._depth - 1, 0)
        if not self._depth:
            self._update = self._with_change(self._update)

    @contextmanager
    def updating(self) -> Iterator[None]:
        """Do not count the changes within the block as edits."""
        self.begin_update()
        try:
            yield
        finally:
            self.end_update()

    def see_snapshot(self) -> None:
        """Note that an exchange begins. Counting by exchanges limits the share of them that edits can cancel."""
        self._has_new_snapshot = True

    def end_step(self) -> Tensor | None:
        """Judge this step's edit without waiting for the device, and begin an update for the gossip that follows.

        Returns:
            A boolean on the device that tells whether the edit is a reload, or None if nothing was measured.
        """
        self._depth = 0  # an optimizer's step may have failed
        self.begin_update()
        sizes, self._edit, self._update = self._measure(), None, None
        if sizes is None:
            return None
        on_host = sizes.to(CPU, non_blocking=has_streams(sizes.device))
        self._unread = on_host, DeviceEvent(sizes.device), self._has_new_snapshot
        self._has_new_snapshot = False
        return sizes[0] > sizes[1]

    def take_result(self) -> bool:
        """Wait for the device, and return whether the last `end_step` has found a reload. It is reported once."""
        if self._unread is None:
            return False
        (sizes, copied, is_new), self._unread = self._unread, None
        copied.wait()
        size, limit = sizes.tolist()
        self._sizes.append(max(size, self._largest_asked, 0.0 if is_new else self._sizes.pop()))
        self._largest_asked = 0.0
        return size > limit

    def is_reloaded_now(self) -> bool:
        """Whether the edit up to the last `begin_update` is a reload. The program may still undo it."""
        if (sizes := self._measure()) is None:
            return False
        size, limit = move(sizes, CPU).tolist()
        self._largest_asked = max(self._largest_asked, size)
        return size > limit

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs to decide as this one does. Call `take_result` first."""
        samples = [None if each is None else move(each, CPU) for each in (self._last, self._edit, self._update)]
        return {"samples": samples, "sizes": [*self._sizes], "has_new_snapshot": self._has_new_snapshot}

    def load_state_dict(self, state: Mapping[str, Any], device: torch.device) -> None:
        """Restore `state_dict`."""
        self._last, self._edit, self._update = (None if each is None else each.to(device) for each in state["samples"])
        self._sizes, self._has_new_snapshot = deque(state["sizes"], _RECENT), state["has_new_snapshot"]

    def _measure(self) -> Tensor | None:
        """Return two numbers: the size of the edit, and the size above which it is a reload."""
        if self._edit is None:
            return None
        usual = min(sorted(self._sizes)[-_OFTEN:], default=torch.inf)
        limit = _PART_OF_NORM * vector_norm(self._last) + _TIMES_USUAL * usual
        if self._update is not None:
            limit = limit + _PART_OF_UPDATE * vector_norm(self._update)
        return torch.stack([vector_norm(self._edit), limit])

    def _with_change(self, total: Tensor | None) -> Tensor | None:
        """Take a sample, and return `total` plus the change since the last one."""
        before, now = self._last, self._sample()
        self._last = now
        if before is None or now is None or (before.shape, before.device) != (now.shape, now.device):
            self._edit = self._update = None
            return None
        return now - before if total is None else total + (now - before)

    def _sample(self) -> Tensor | None:
        tensors = self._tensors()
        addresses = [*map(Tensor.data_ptr, tensors)]
        if addresses != self._addresses:  # as after `parameter.data = ...`
            self._addresses = addresses
            self._views = [_thin_view(tensor) for tensor in tensors if isinstance(tensor, Parameter)]
            is_plain = all(type(view) is Tensor and view.is_cpu and view.dtype == torch.float32 for view in self._views)
            self._arrays = [view.numpy() for view in self._views] if is_plain else []
        if not self._views:
            return None
        if self._arrays:  # NumPy joins many small pieces five times as fast
            return torch.from_numpy(np.concatenate(self._arrays)).nan_to_num_(_HUGE).clamp_(-_HUGE, _HUGE)
        with torch.autocast("cpu", enabled=False):  # it refuses to join the other kind of half precision
            return torch.cat(self._views).float().nan_to_num_(_HUGE).clamp_(-_HUGE, _HUGE)


def _thin_view(parameter: Tensor) -> Tensor:
    """Return a flat view of numbers that are spread over a parameter's memory, whatever its memory format."""
    real = as_real(parameter.data)
    stride = (real.numel() // _SAMPLED) | 1  # an even one could meet the same corner of every kernel
    return real.as_strided((real.numel() // stride,), (stride,))
