"""How many batches an epoch has in a run of `decgan run`, and how the workers agree on that without a meeting.

Each worker takes its share of the data by itself, from the list of members. But all must end an epoch after the same
batch, or they would not validate, save and stop together. So they plan half a minute ahead:

    every second, in a thread   each worker offers the length of its share, and the batch that it will have reached
    the plan grows              up to the lowest of these batches, with the shortest of these lengths
    before a batch              a worker goes on if the plan covers it

A worker that falls silent is given up long before the plan runs out. So only those wait who are half a minute ahead of
the slowest. If all have just met anyway, as for a validation, they agree at once, and planned lengths no longer count.
"""

from __future__ import annotations

import math
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

from lightning_decgan.peers import PeerError, Peers
from lightning_decgan.strategy import loaders

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_AHEAD = 3  # the plan lasts for so many timeouts, or so many agreements if the network makes those longer
_OFFERS = 10  # in a timeout
_LATEST = 9  # batches that tell the pace, and agreements that tell how long one takes


class _Offer(NamedTuple):
    """What a worker brings to an agreement."""

    until: float  # the batch that it expects to reach; infinite: it holds nobody back
    worker: int
    length: float  # of its share; 0: it has none
    meetings: int  # before an epoch, so far


class _Length(NamedTuple):
    """After this batch an epoch has so many, unless there has been another meeting since these."""

    after: float
    batches: float
    meetings: int


class _Plan(NamedTuple):
    """What all have agreed on. The thread replaces it as a whole, so it needs no lock."""

    until: float  # the last batch that it covers
    lengths: list[_Length]
    collectives: Mapping[str, Any]  # their `state_dict` after this agreement


class Epochs:
    """The epochs of one worker in one `fit`. Batches are counted through all epochs, and alike by all workers.

    Args:
        trainer: this worker's.
        peers: with whom it agrees.
    """

    def __init__(self, trainer: Trainer, peers: Peers) -> None:
        self._trainer, self._peers, self._mesh = trainer, peers, peers.mesh
        self._plan = _Plan(0, [], {})
        self._met = _Length(0, math.inf, 0)  # what the last meeting has agreed on
        self._own_length = 0.0
        self._skipped = 0  # batches that others have had and this worker has not, as its epochs ended early
        self._joined_in: int | None = None  # this epoch
        self._began = deque[float](maxlen=_LATEST + 1)  # when the latest batches did
        self._batch_seconds = 1.0  # until it is known
        self._slowest = self._mesh.worker
        self._thread = threading.Thread(target=self._plan_ahead, name="epochs", daemon=True)
        self._is_closed = threading.Event()

    def state_dict(self) -> dict[str, Any]:
        """What a newcomer needs, once it is on the list of members."""
        until, lengths, collectives = self._plan
        plan = until, [*map(tuple, lengths)], collectives
        return {"plan": plan, "met": tuple(self._met), "skipped": self._skipped, "epoch": self._trainer.current_epoch}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from there, as a newcomer."""
        until, lengths, collectives = state["plan"]
        self._plan = _Plan(until, [_Length(*length) for length in lengths], collectives)
        self._met, self._skipped, self._joined_in = _Length(*state["met"]), state["skipped"], state["epoch"]
        if collectives:
            self._peers.background.load_state_dict(collectives)

    @property
    def length(self) -> float:
        """How many batches an epoch has at this batch; infinite for a stream, whose end nobody knows."""
        planned = [each for each in self._plan.lengths if each.meetings == self._met.meetings]
        return next((each for each in reversed(planned) if each.after < self._batch), self._met).batches

    @property
    def _batch(self) -> int:
        return self._trainer.fit_loop.total_batch_idx + 1 + self._skipped

    # ---- on the thread that trains ----

    def start(self) -> None:
        """Plan ahead from now on; may be called again."""
        if self._thread.ident is None:
            self._peers.background.is_stopped = False
            self._thread.start()

    def begin_epoch(self, has_new_share: bool) -> None:
        """Call this when the loaders are there."""
        loop, collectives = self._trainer.fit_loop, self._peers.collectives
        if has_new_share:
            self._own_length = loop.max_batches
        # All call the same collectives after the same batches, so either all have met since the last step, or none.
        if collectives.have_met or len(self._mesh.members.workers) == 1:
            lengths, batches = zip(*collectives.gather_values([self._own_length, self._batch]), strict=True)
            self._skipped += max(batches) - self._batch
            self._met = _Length(0, min(filter(None, lengths), default=loop.max_batches), self._met.meetings + 1)
        if self._own_length:
            loaders.set_epoch(self._trainer, self.length)

    def wait_for_plan(self, idle: Callable[[], None]) -> None:
        """Call `idle` again and again, until the plan covers the batch that begins.

        Raises:
            PeerError: the others go on without this worker.
        """
        members, since = None, 0.0
        while self._batch > self._plan.until and self._thread.ident is not None:
            if members is not (members := self._mesh.newest_members()):
                since = time.monotonic()
            if len(members.workers) == 1:
                return
            if time.monotonic() - since > self._mesh.patience and self._slowest != self._mesh.worker:
                self._mesh.give_up(self._slowest, "the others have waited too long for it")
            idle()

    def begin_batch(self) -> None:
        """Follow the plan: the epoch that goes on may get longer or shorter, or end with this batch."""
        self._began.append(time.monotonic())
        if len(self._began) > 1:
            self._batch_seconds = statistics.median(later - one for one, later in pairwise(self._began))
        batches, length = self._trainer.fit_loop.epoch_loop.batch_progress, self.length
        if math.isinf(length):
            if batches.is_last_batch:
                self._peers.collectives.store(self._end_of_stream, str(batches.current.ready).encode())
            return
        loaders.set_epoch(self._trainer, max(length, batches.current.ready))
        batches.is_last_batch = batches.current.ready >= length
        if batches.current.ready > length and self._trainer.check_val_every_n_epoch is not None:
            self._trainer.val_check_batch = batches.current.ready  # those of so short an epoch were due earlier
        if length > self._own_length:
            loaders.repeat_data(self._trainer)

    def end_step(self) -> None:
        """Call this after an optimizer's step, where newcomers begin: their streams must end with the others'."""
        collectives, batches = self._peers.collectives, self._trainer.fit_loop.epoch_loop.batch_progress
        collectives.have_met = False
        if self._joined_in == self._trainer.current_epoch:
            batches.is_last_batch |= batches.current.ready >= float(collectives.stored.get(self._end_of_stream, b"inf"))

    @property
    def _end_of_stream(self) -> str:
        """The key under which workers store after how many batches their stream has ended."""
        return f"last batch of epoch {self._trainer.current_epoch} of run {self._mesh.session}"

    def close(self) -> None:
        """Plan no further."""
        if self._thread.is_alive():
            self._is_closed.set()
            with self._mesh.changed:
                self._peers.background.is_stopped = True
                self._mesh.changed.notify_all()
            self._thread.join(self._mesh.timeout)

    # ---- on a thread of its own, so that no step waits for an agreement ----

    def _plan_ahead(self) -> None:
        waits = deque([0.0], maxlen=_LATEST)
        with suppress(PeerError):  # it is stopped, or whoever trains here meets the same error
            while True:
                began, members = time.monotonic(), self._mesh.members
                own = self._offer(_AHEAD * max(self._mesh.timeout, *waits))
                self._agree([_Offer(*offer) for offer in self._peers.background.gather_values(own)])
                if self._mesh.members is members:  # else it may have waited for somebody who is gone
                    waits.append(time.monotonic() - began)
                if self._is_closed.wait(self._mesh.timeout / _OFFERS):
                    return

    def _offer(self, seconds: float) -> _Offer:
        meetings = self._met.meetings  # first: the length is never older than this says
        # Whoever waits for the others, or for more workers, does not get further until they do.
        is_waiting = self._peers.collectives.missing or self._peers.swaps.is_paused
        until = math.inf if is_waiting else self._batch + 1 + seconds // self._batch_seconds
        return _Offer(until, self._mesh.worker, self._own_length, meetings)

    def _agree(self, offers: list[_Offer]) -> None:
        """All workers have the same offers, and make the same plan of them."""
        (until, lengths, _), slowest = self._plan, min(offers)
        if until < slowest.until < math.inf:
            if shortest := min((offer.length for offer in offers if offer.length), default=0):
                begun = sum(each.after < self._batch for each in lengths)  # of which only the last one still counts
                new = _Length(until, shortest, min(offer.meetings for offer in offers))
                lengths = [*lengths[max(begun - 1, 0) :], new]
            until = slowest.until
        self._plan, self._slowest = _Plan(until, lengths, self._peers.background.state_dict()), slowest.worker
