"""Provides the rank and world size that the training program sees, and tracks the point that the program has reached.

Workers come and go at any time, but the program must see the same workers from the start of a batch to its end. So
ranks change only in `enter`, and a joining worker counts only from a batch that it has announced in advance.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from lightning_decgan.peers.membership.members import State
from lightning_decgan.peers.transport.mesh import Mesh

Moment = tuple[int, ...]
"""A point in the program: the epoch, the batch, and what is done there. Later moments compare as greater."""

LAST = 1 << 60
"""Stands for the last epoch or batch in a `Moment`, whatever its number is."""


class Participants(enum.Enum):
    """Which workers take part in this worker's collectives."""

    ALL = enum.auto()
    #: No other worker takes part, but rank and world size stay. Every rank is assumed to have this worker's value.
    ECHO = enum.auto()
    #: No other worker takes part, and this worker is rank 0 of 1.
    SOLO = enum.auto()


class World:
    """The workers that the training program sees, and their ranks.

    Attributes:
        workers: the worker numbers, in rank order.
        moment: the point that the program has reached.
        participants: which workers take part in collectives.
        asked: which of `"rank"` and `"size"` the program has read since this set was last cleared.
        on_rank_read: a callback that runs when the program reads its rank through `torch.distributed`.
        on_enter: a callback that runs, with the mesh's lock held, when the moment has changed.
        on_ranks: a callback that gets this worker's rank and the world size whenever they may have changed.
    """

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self.moment: Moment = ()
        self.participants = Participants.ALL
        self.asked: set[str] = set()
        self.on_rank_read: Callable[[], None] = lambda: None
        self.on_enter: Callable[[], None] = lambda: None
        self.on_ranks: Callable[[int, int], None] = lambda rank, size: None
        self._position: tuple[int, ...] = (0,)  # session, epoch and batch
        self._left_out = frozenset[int]()
        self.workers: tuple[int, ...] = ()

    @property
    def rank(self) -> int:
        """This worker's index in `workers`, or 0 while it is solo."""
        self.asked.add("rank")
        return 0 if self.is_first else self.workers.index(self._mesh.worker)

    @property
    def size(self) -> int:
        """The number of workers, or 1 while this worker is solo."""
        self.asked.add("size")
        return 1 if self.is_solo else len(self.workers)

    @property
    def is_first(self) -> bool:
        """Whether this worker has rank 0."""
        return self.is_solo or self.workers[0] == self._mesh.worker

    @property
    def is_solo(self) -> bool:
        """Whether this worker acts as rank 0 of 1."""
        return self.participants is Participants.SOLO

    @property
    def is_with_others(self) -> bool:
        """Whether collectives reach the other workers, as this one is neither solo nor echoing."""
        return self.participants is Participants.ALL

    @property
    def is_after_training(self) -> bool:
        """Whether the program is past the last batch of its training."""
        return self.moment[:1] == (LAST,)

    @property
    def is_outside(self) -> bool:
        """Whether this worker is still joining or rejoining the run, and so takes no part in collectives yet."""
        own = self._mesh.members.own
        return own.state is State.JOINING or own.since > self._position

    def present(self) -> list[int]:
        """Return the workers that take part at this moment of the program and are still alive."""
        view = self._mesh.view
        return [worker for worker in view.workers if view.rows[worker].since <= self._position]

    def enter(self, moment: Moment, batch: int | None = None) -> None:
        """Advance to a moment, and update the workers and their ranks.

        `batch` is the last batch that was started, if that differs from the moment's batch.
        """
        with self._mesh.changed:
            self.moment = moment
            if moment[:1] != (LAST,):  # no worker joins after the training has ended
                # These are slices because the moment is empty before the training begins.
                epoch_and_batch = moment[:2] if batch is None else (*moment[:1], batch)
                self._position = (self._mesh.session, *epoch_and_batch)
            self.refresh()
            self.on_enter()

    def enter_after_training(self) -> None:
        """Advance to the moment after the training. Ranks stay, since finished workers may leave at any time."""
        with self._mesh.changed:
            self.moment = LAST, LAST, 1
            self.on_enter()

    def refresh(self) -> None:
        """Update `workers`, dropping those lost since the last moment, and adopt this worker's latest number."""
        mesh = self._mesh
        with mesh.changed:
            mesh.worker = mesh.members.own.number
            workers = mesh.view.workers if self.is_outside else self.present()
            self.workers = tuple(sorted({*workers} - self._left_out | {mesh.worker}))
        self._tell_ranks()

    def _tell_ranks(self) -> None:
        workers = [self._mesh.worker] if self.is_solo else self.workers
        self.on_ranks(workers.index(self._mesh.worker), len(workers))

    @contextmanager
    def without(self, workers: Iterable[int]) -> Iterator[None]:
        """Give these workers no rank within the block. They are still members, but their programs are elsewhere."""
        before = self._left_out
        self._left_out = before.union(workers)
        self.refresh()
        try:
            yield
        finally:
            self._left_out = before

    def solo(self) -> AbstractContextManager[None]:
        """Return a context within which this worker is rank 0 of 1, and its collectives reach nobody."""
        return self.among(Participants.SOLO)

    def echoing(self) -> AbstractContextManager[None]:
        """Return a context within which collectives reach nobody, and give this worker's value for every rank."""
        return self.among(Participants.ECHO)

    def begin_echoing(self) -> None:
        """Echo from now on, because the workers can no longer meet."""
        self.participants = Participants.ECHO

    def meet_others(self) -> None:
        """Let collectives reach the other workers again."""
        self.participants = Participants.ALL

    @contextmanager
    def among(self, participants: Participants) -> Iterator[None]:
        """Set `participants` for the duration of the block. A worker that is already solo stays solo."""
        before = self.participants
        if before is not Participants.SOLO:
            self.participants = participants
        self._tell_ranks()
        try:
            yield
        finally:
            self.participants = before
            self._tell_ranks()
