"""How many batches an epoch has in a run of `decgan run`, and how the workers agree on that without a meeting.

Each worker takes its share of the data by itself, from the list of members. But all must end an epoch after the same
batch, or they would not validate, save and stop together. So they plan half a minute ahead:

    every second, in a thread   each worker offers the length of its share, and the batch that it will have reached
    the plan grows              up to the lowest of these batches, with the shortest of these lengths
    between two batches         a worker goes on as long as the plan does

A worker that falls silent is given up before the plan runs out, so no step waits for it. Only a worker that is half a
minute ahead of the slowest one waits. If all have just met anyway, as for a validation, they agree at once.
"""

from __future__ import annotations

import math
import statistics
import threading
import time
from collections import Counter, deque
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from lightning_decgan.peers import PeerError, Peers
from lightning_decgan.strategy import compat

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_AHEAD = 3  # the plan lasts for so many timeouts, or so many agreements if the network makes those longer
_OFFERS = 10  # in a timeout
_LATEST = 9  # batches that tell the pace, and agreements that tell how long one takes


class _Offer(NamedTuple):
    """What a worker brings to an agreement."""

    until: float  # the batch that it expects to reach; infinite: it holds nobody back
    worker: int
    length: float  # 0: it has no share yet
    meetings: int  # so many it has seen


class _Plan(NamedTuple):
    """What all have agreed on. The thread replaces it as a whole, so it needs no lock."""

    until: float  # the last batch that it covers, counted through all epochs
    lengths: list[tuple[float, int, float]]  # after this batch, unless there were more meetings than these: this length
    counts: dict[str, int]  # `Collectives.counts`, which number the next agreement


class Epochs:
    """The epochs of one worker in one `fit`.

    Args:
        trainer: this worker's.
        peers: with whom it agrees.
        state: `state_dict` of the worker that has let this one in.
    """

    def __init__(self, trainer: Trainer, peers: Peers, state: Mapping[str, Any] | None = None) -> None:
        self._trainer, self._mesh = trainer, peers.mesh
        self._collectives, self._background = peers.collectives, peers.background
        state = state or {"plan": (0, [], {}), "meetings": 0, "length": math.inf}
        self._plan = _Plan(*state["plan"])
        self._meetings, self._met_length = state["meetings"], state["length"]
        self._own_length = 0.0
        self._joined_in = state.get("epoch")
        self._began = deque[float](maxlen=_LATEST + 1)  # when the latest batches did
        self._batch_seconds = 1.0  # until it is known
        self._slowest = self._mesh.worker
        self._held = (0, 0.0)  # under which list of members this worker waits for the plan, and since when
        self._thread: threading.Thread | None = None
        self._is_closed = threading.Event()

    def state_dict(self) -> dict[str, Any]:
        """What a newcomer needs, once it is on the list of members."""
        epoch = self._trainer.current_epoch
        return {"plan": tuple(self._plan), "meetings": self._meetings, "length": self._met_length, "epoch": epoch}

    @property
    def _batch(self) -> int:
        return self._trainer.fit_loop.total_batch_idx + 1

    @property
    def _length(self) -> float:
        """How many batches an epoch has at this batch; infinite for a stream, whose end nobody knows."""
        for after, meetings, length in reversed(self._plan.lengths):
            if after < self._batch and meetings == self._meetings:
                return length
        return self._met_length

    # ---- on the thread that trains ----

    def begin_epoch(self, has_new_share: bool) -> None:
        """Call this when the loaders are there."""
        if has_new_share:
            self._own_length = self._trainer.fit_loop.max_batches
        if self._collectives.have_met or len(self._mesh.members.workers) == 1 or math.isinf(self._length):
            lengths = self._collectives.gather_values(self._own_length)
            self._met_length = min(filter(None, lengths), default=self._trainer.fit_loop.max_batches)
            self._meetings += 1
        if self._own_length:
            compat.set_epoch(self._trainer, self._length)

    def begin_batch(self) -> None:
        """Follow the plan: the epoch that goes on may get longer or shorter, or end with this batch."""
        self._began.append(time.monotonic())
        if len(self._began) > 1:
            self._batch_seconds = statistics.median(later - one for one, later in pairwise(self._began))
        batches, length = self._trainer.fit_loop.epoch_loop.batch_progress, self._length
        if math.isfinite(length):
            compat.set_epoch(self._trainer, max(length, batches.current.ready))
            batches.is_last_batch = batches.current.ready >= length
            if length > self._own_length:
                compat.repeat_data(self._trainer)
        elif batches.is_last_batch:
            self._collectives.store(self._end_of_stream, str(batches.current.ready).encode())

    def may_go_on(self) -> bool:
        """Call this after a batch, again and again until the plan covers the next step.

        Raises:
            PeerError: the others go on without this worker.
        """
        if self._thread is None:
            self._thread = threading.Thread(target=self._plan_ahead, name="epochs", daemon=True)
            self._background.counts, self._background.is_stopped = Counter(self._plan.counts), False
            self._thread.start()
        members, is_stream = self._mesh.newest_members(), math.isinf(self._length)
        if is_stream or len(members.workers) == 1 or self._next_step <= self._plan.until:
            self._held, self._collectives.have_met = (0, 0.0), False
            if is_stream:
                self._end_stream_with_others()
            return True
        if self._held[0] != members.number:
            self._held = members.number, time.monotonic()
        elif time.monotonic() - self._held[1] > self._mesh.patience and self._slowest != self._mesh.worker:
            self._mesh.give_up(self._slowest, "the others have waited too long for it")
        return False

    def close(self) -> None:
        """Plan no further."""
        if self._thread is not None and not self._is_closed.is_set():
            self._is_closed.set()
            with self._mesh.changed:
                self._background.is_stopped = True
                self._mesh.changed.notify_all()
            self._thread.join(self._mesh.timeout)

    @property
    def _next_step(self) -> int:
        """The batch after which `may_go_on` is called again, at the latest."""
        return self._batch + self._trainer.accumulate_grad_batches

    @property
    def _end_of_stream(self) -> str:
        """The key under which workers store after how many batches their stream has ended."""
        return f"last batch of epoch {self._trainer.current_epoch} of run {self._mesh.session}"

    def _end_stream_with_others(self) -> None:
        """If this worker has joined in the middle of the epoch, its own stream would last longer."""
        batches = self._trainer.fit_loop.epoch_loop.batch_progress
        if self._joined_in == self._trainer.current_epoch:
            end = float(self._collectives.stored.get(self._end_of_stream, b"inf"))
            batches.is_last_batch |= batches.current.ready >= end

    # ---- on a thread of its own, so that no step waits for an agreement ----

    def _plan_ahead(self) -> None:
        waits = deque([0.0], maxlen=_LATEST)
        with suppress(PeerError):  # it is stopped, or whoever trains here meets the same error
            while True:
                began = time.monotonic()
                own = self._offer(_AHEAD * max(self._mesh.timeout, *waits))
                self._agree([_Offer(*offer) for offer in self._background.gather_values(own)])
                waits.append(time.monotonic() - began)
                if self._is_closed.wait(self._mesh.timeout / _OFFERS):
                    return

    def _offer(self, seconds: float) -> _Offer:
        meetings = self._meetings  # first: the length is never older than this says
        until = self._next_step + seconds // self._batch_seconds
        # Whoever waits for all would hold them back for ever if a hook has cut its epoch short.
        return _Offer(math.inf if self._collectives.missing else until, self._mesh.worker, self._own_length, meetings)

    def _agree(self, offers: list[_Offer]) -> None:
        """All workers have the same offers, and make the same plan of them."""
        (until, lengths, _), slowest = self._plan, min(offers)
        if until < slowest.until < math.inf:
            if length := min((offer.length for offer in offers if offer.length), default=0):
                begun = sum(after < self._batch for after, *_ in lengths)  # of which only the last one still counts
                lengths = [*lengths[max(begun - 1, 0) :], (until, min(offer.meetings for offer in offers), length)]
            until = slowest.until
        self._plan, self._slowest = _Plan(until, lengths, dict(self._background.counts)), slowest.worker
