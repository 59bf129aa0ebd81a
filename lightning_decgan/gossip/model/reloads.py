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
from functools import partial
from itertools import accumulate, pairwise, starmap
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.linalg import vector_norm
from torch.nn import Parameter

from lightning_decgan.gossip.tensors.device import CPU, DeviceEvent, has_streams, move, upload
from lightning_decgan.gossip.tensors.views import as_real

_SAMPLED = 32  # about this many numbers of each parameter are watched
_RECENT, _OFTEN = 24, 4  # an edit is usual if one as large has followed 4 of the last 24 snapshots
_TIMES_USUAL = 4.0  # a reload is more than this many times as large as a usual edit
_PART_OF_UPDATE, _PART_OF_NORM = 0.1, 1e-5  # an edit below these fractions of the update and the weights is harmless
_MOST_SAMPLES = 32  # that are kept before they are added up
_HUGE = 1e15  # stands for numbers that are larger or not finite; its square still fits into float32


class Reloads:
    """Measures the program's edits of the parameters among `tensors()`, and decides which of them are reloads.

    Attributes:
        start: the `sample` with which the last update has begun.
        places: where each of the tensors is in a sample.
    """

    def __init__(self, tensors: Callable[[], Sequence[Tensor]]) -> None:
        self._tensors = tensors
        self.release()
        self.forget()

    def release(self) -> None:
        """Drop the views of the parameters, which would keep their memory on a device that they leave."""
        self._addresses: list[int] = []
        self.places: list[slice] = []
        self._read: Callable[[], Tensor] | None = None  # returns a sample of the parameters at these addresses

    def forget(self) -> None:
        """Start anew from the next sample."""
        # From one sample to the next lie an update and an edit in turn. They are added up when an answer is needed.
        self._samples: list[Tensor] = []
        self.start: Tensor | None = None
        self._changes: Tensor | None = None  # this step's updates and edits before the first sample, in two rows
        self._has_edit = False  # whether the program has had a chance to edit in this step
        self._depth = 0  # the number of updates in progress: one optimizer may wrap another
        self._sizes = deque[float](maxlen=_RECENT)  # the largest edit after each snapshot
        self._has_new_snapshot = True
        self._largest_asked = 0.0  # an edit that `is_reloaded_now` keeps meeting becomes usual, even if it is undone
        self._unread: tuple[Tensor, DeviceEvent, bool] | None = None

    def begin_update(self) -> None:
        """Note that an optimizer or gossip is about to change the weights."""
        if not self._depth:
            self._record(is_edit=True)
            self.start = self._samples[-1] if self._samples else None
        self._depth += 1

    def end_update(self) -> None:
        """Note that it has finished."""
        self._depth = max(self._depth - 1, 0)
        if not self._depth:
            self._record(is_edit=False)

    def end_all_updates(self) -> None:
        """Note that no update is in progress, although an optimizer's step may have failed."""
        while self._depth:
            self.end_update()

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
        """Judge the edit since the last call without waiting for the device. Call this within an update.

        Returns:
            A boolean on the device that tells whether the edit is a reload, or None if nothing was measured.
        """
        measured = self._measure()
        self._samples, self._changes, self._has_edit = self._samples[-1:], None, False
        if measured is None:
            return None
        size, limit = measured
        sizes = torch.stack(measured)
        on_host = sizes.to(CPU, non_blocking=has_streams(sizes.device))
        self._unread = on_host, DeviceEvent(sizes.device), self._has_new_snapshot
        self._has_new_snapshot = False
        return size > limit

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
        size, limit = move(torch.stack(sizes), CPU).tolist()
        self._largest_asked = max(self._largest_asked, size)
        return size > limit

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs to decide as this one does. Call `take_result` first."""
        samples: list[Tensor | None] = [None] * 3
        if self._samples:
            last, (update, edit) = (move(each, CPU).clone() for each in self._add_up())
            samples = [last, edit if self._has_edit else None, update]
        return {"samples": samples, "sizes": [*self._sizes], "has_new_snapshot": self._has_new_snapshot}

    def load_state_dict(self, state: Mapping[str, Any], device: torch.device) -> None:
        """Restore `state_dict`."""
        last, edit, update = state["samples"]
        self._samples, self._changes, self._has_edit = [], None, edit is not None
        if last is not None:
            changes = [torch.zeros_like(last) if each is None else each for each in (update, edit)]
            self._samples, self._changes = [last.to(device)], torch.stack(changes).to(device)
        self._sizes, self._has_new_snapshot = deque(state["sizes"], _RECENT), state["has_new_snapshot"]

    def _measure(self) -> tuple[Tensor, Tensor] | None:
        """Return the size of the edit, and the size above which it is a reload."""
        if not self._has_edit:
            return None
        last, changes = self._add_up()
        update, edit = vector_norm(changes, dim=1)
        sizes = sorted(self._sizes) or [torch.inf]
        usual = sizes[-_OFTEN] if len(sizes) > _OFTEN else sizes[-1]  # the first edits of a clip grow quickly
        limit = (_TIMES_USUAL * usual + _PART_OF_UPDATE * update).add_(vector_norm(last), alpha=_PART_OF_NORM)
        return edit, limit

    def _add_up(self) -> tuple[Tensor, Tensor]:
        """Add the changes between the samples to `_changes`, all at once; returns the last sample and those sums."""
        if len(self._samples) % 2 == 0:  # the last update has no edit after it
            self._samples.append(self._samples[-1])
        samples = _join(self._samples).float().nan_to_num_(_HUGE).clamp_(-_HUGE, _HUGE)
        samples = samples.view(len(self._samples), len(self._samples[0]))
        changes = (samples[1:] - samples[:-1]).unflatten(0, (len(samples) // 2, 2)).sum(0)
        self._changes = changes if self._changes is None else self._changes + changes
        self._samples = [self._samples[-1]]
        return samples[-1], self._changes

    def _record(self, is_edit: bool) -> None:
        """Take a sample, whose change since the last one is an edit or an update."""
        now, samples = self.sample(), self._samples
        last = samples[-1] if samples else None
        if last is None or now is None or (last.shape, last.device) != (now.shape, now.device):
            self._samples, self._changes, self._has_edit = [] if now is None else [now], None, False
            return
        if is_edit != (len(samples) % 2 == 0):  # the other kind of change is next, and there was none
            samples.append(last)
        samples.append(now)
        self._has_edit |= is_edit
        if len(samples) > _MOST_SAMPLES:
            self._add_up()

    def sample(self) -> Tensor | None:
        """Return a few numbers of each parameter, or None if there are no parameters."""
        tensors = self._tensors()
        addresses = [*map(Tensor.data_ptr, tensors)]
        if addresses != self._addresses:  # as after `parameter.data = ...`
            self._addresses = addresses
            by_tensor = [_thin_view(tensor) if isinstance(tensor, Parameter) else None for tensor in tensors]
            ends = accumulate((0 if view is None else len(view) for view in by_tensor), initial=0)
            self.places = [*starmap(slice, pairwise(ends))]
            views = [view for view in by_tensor if view is not None]
            self._read = _reader(views) if views else None
        return None if self._read is None else self._read()


def _reader(views: list[Tensor]) -> Callable[[], Tensor]:
    """Return a function that joins the present values of these views, in a few operations however many they are."""
    if all(type(view) is Tensor and view.is_cpu and view.dtype == torch.float32 for view in views):
        arrays = [view.numpy() for view in views]  # NumPy joins many small pieces five times as fast
        return lambda: torch.from_numpy(np.concatenate(arrays))
    dtypes = dict.fromkeys(view.dtype for view in views)
    if len(dtypes) == 1:
        return partial(_join, views)
    # Given several dtypes at once, a GPU would copy each view by itself.
    by_dtype = [[view for view in views if view.dtype == dtype] for dtype in dtypes]
    places = np.concatenate([np.full(len(view), [*dtypes].index(view.dtype)) for view in views])
    order = upload(torch.from_numpy(places.argsort(kind="stable").argsort()), views[0].device)
    return lambda: torch.cat([_join(alike).float() for alike in by_dtype]).index_select(0, order)


def _join(views: list[Tensor]) -> Tensor:
    if not views[0].is_cpu:
        return torch.cat(views)
    with torch.autocast("cpu", enabled=False):  # it refuses to join the other kind of half precision
        return torch.cat(views)


def _thin_view(parameter: Tensor) -> Tensor:
    """Return a flat view of numbers that are spread over a parameter's memory, whatever its memory format."""
    real = as_real(parameter.data)
    stride = (real.numel() // _SAMPLED) | 1  # an even one could meet the same corner of every kernel
    return real.as_strided((real.numel() // stride,), (stride,))
