"""Manages one worker's training loaders.

If a `DistributedSampler` splits the data, the worker can be given a share of the samples (`epochs.py`). Loaders that
the user's code splits by rank are recreated when the ranks change, and go on where they were
(`data/stream_position.py`). A worker that gets through only a part of such a loader continues from there in the next
epoch. A worker that must train after its data has ended reuses samples.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import IterableDataset

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.seeding.generators import drawing_from
from lightning_decgan.launch.activity import Activity
from lightning_decgan.launch.exits import refuse
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.data import sharding
from lightning_decgan.strategy.data.samplers import batch_size_of, give_share, sampler_of
from lightning_decgan.strategy.data.sharding import Share
from lightning_decgan.strategy.data.stream_position import StreamPosition, count_samples, digest_tensors
from lightning_decgan.strategy.fit_state import Run

_COMPARED_BATCHES = 64  # for this many batches, a worker checks whether another began with the same batch
GOLDEN = 0.618
"""The golden ratio's fractional part. Any number of its multiples, modulo 1, spread evenly between 0 and 1."""


class Loaders:
    """The training loaders of one `fit`.

    Attributes:
        length: the number of batches in an epoch, as Lightning has counted them.
        batch_size: the batch size of the first loader; 0 if it is not known.
        drops_last: whether the first loader leaves out samples that do not fill a batch.
        is_limited: whether `limit_train_batches` ends an epoch before the data does.
        has_stream: whether the data set of a loader is iterable.
        samplers: the samplers of all loaders if every one can be given a share; otherwise empty.
        samples: the number of samples in the last batch.
        are_new: whether the program has made the loaders since the workers last compared their lengths.
        has_ended: whether the data has ended at least once in this epoch.
        is_overstated: whether it has done so before the length that it states.
        has_shrunk: whether it has done so because it now states less than `length`, as a sampler of buckets may.
    """

    def __init__(self, run: Run, engine: Engine) -> None:
        self._run, self._engine = run, engine
        self._trainer, self._world = run.trainer, engine.connection.world
        self.length = math.inf
        self.batch_size = 0
        self.samples = 1.0
        self.drops_last = self.is_limited = self.has_stream = False
        self.samplers: list[Any] = []
        self.are_new = self.has_ended = self.is_overstated = self.has_shrunk = False
        self._is_empty = False  # whether even a new iteration has had no batch in this epoch
        self._has_shares = False
        self._fetcher = None
        self._made_for = self._rank_and_size()  # the rank and the world size for which the loaders were made
        self._share: Share = []  # the share of the first sampler
        self._taken = 0  # batches fetched since the last share was given
        self._fetched = 0  # batches fetched from the current loaders
        self._position, self._keeps_position = StreamPosition(), False
        self._workers_of_site = 1  # when the loaders were made

    def close(self) -> None:
        """Restore the samplers' original behaviour."""
        if self._has_shares:
            for sampler in self.samplers:
                give_share(sampler, None)

    def follow(self) -> None:
        """Inspect the loaders if they are new. Call this before anything overwrites their length in the Trainer."""
        if self._fetcher is not internals.fetcher(self._trainer):
            if self._fetcher is not None:  # the first loaders were made earlier, for the ranks of that time
                self._made_for = self._rank_and_size()
            self._inspect_loaders()
            self.are_new, self._position = True, StreamPosition()

    def note_compared(self) -> None:
        """Record that the plan of the epoch holds for the present loaders."""
        self.are_new = False

    def follow_ranks(self) -> None:
        """Recreate loaders that the user's code splits by rank, if the ranks have changed."""
        if not self.samplers and self._made_for != self._rank_and_size():
            self._make_anew()

    def describe(self) -> int:
        """Return how far the workers have come in data that the user's code splits, for a worker that joins."""
        return self._position.of_all

    def take_over(self, position: int) -> None:
        """Go on from another worker's `describe`, unless that worker may have other data."""
        if not self._run.sites.are_several:
            self._position.take_over(position)

    # ---- shares ----

    def take(self, shares: Sequence[Share], keeps_order: bool = False) -> None:
        """Give each sampler its share and restart the iteration. See `give_share` for `keeps_order`."""
        for sampler, share in zip(self.samplers, shares, strict=True):
            give_share(sampler, share, keeps_order)
        self._share, self._taken, self._has_shares = shares[0], 0, True
        self._run.data_order.note_shares()
        internals.fetch_anew(self._trainer, is_endless=True)

    @property
    def rest(self) -> Share:
        """The part of its share that this worker has not drawn yet."""
        _, rest = sharding.cut(self._share, self._taken * self.batch_size)
        return rest

    # ---- batches ----

    def begin_epoch(self) -> None:
        """Forget where the data has ended in the last epoch. A resumed epoch may be repeating it already."""
        self.has_ended = self._run.data_order.repeats_after > 0
        self.is_overstated = self.has_shrunk = self._is_empty = False

    def fetch(self) -> Any:
        """Return what Lightning's fetcher gives for the next batch, or None if the data has ended."""
        if not internals.takes_batches_itself(self._trainer):  # then the loaders' end is the epoch's, on all workers
            self.follow_ranks()
        fetcher, data_order = internals.fetcher(self._trainer), self._run.data_order
        if not self._fetched:  # Lightning counts all batches of a resumed epoch as one pass
            internals.uncount_fetched(self._trainer, data_order.repeats_after)
        if self._position.is_behind:
            self._catch_up()
        fetched = next(fetcher, None)
        if fetched is None and not data_order.goes_on:
            self.is_overstated |= fetcher.fetched < (fetcher.length or 0)
        return self._count(fetched)

    def _catch_up(self) -> None:
        """Read past the samples that the workers have trained on with their former ranks."""
        fetcher = internals.fetcher(self._trainer)

        def draw() -> tuple[Any, int] | None:
            self._run.check_signal()
            batch, *_ = next(fetcher, None) or [None]
            return None if batch is None else (batch, self.batch_size or count_samples(batch))

        self._say(
            "the workers have changed, so the loader is made anew, and reads past the samples that were trained on. If"
            " your data set has another order each time, save that time by giving it the attribute is_shuffled = True"
        )
        with Activity("reading past the data that was trained on"):
            self._position.catch_up(draw, self._workers_of_site)

    def fetch_from_start(self) -> Any:
        """Begin the data again, and return what `fetch` does. A share begins at another sample on each worker."""
        if self._is_empty:
            return None
        trainer, worker = self._trainer, self._run.worker
        self._run.data_order.begin_again()
        self._position = StreamPosition()
        if self._has_shares:
            for sampler in self.samplers:
                size = len(sampler.dataset)
                start = int(GOLDEN * size * (worker + 1)) + self._fetched * self.batch_size
                share = sharding.in_turn(max(size, self.batch_size), start=start)
                give_share(sampler, share, keeps_order=bool(sampler.kept_order))
        # The other workers draw no new order here, and must go on drawing the same numbers as this one.
        with drawing_from([torch.initial_seed(), worker, trainer.current_epoch, internals.batches_done(trainer)]):
            internals.fetch_anew(trainer, is_endless=self._has_shares)
            fetched = next(internals.fetcher(trainer), None)
        self._is_empty = fetched is None
        return self._count(fetched)

    def _count(self, fetched: Any) -> Any:
        fetcher = internals.fetcher(self._trainer)
        self.has_ended |= fetcher.done
        if fetched is None:
            return None
        self.has_shrunk |= fetcher.done and fetcher.fetched < self.length
        self._fetched += 1
        self._taken += 1
        if isinstance(fetched, tuple):  # otherwise the user's code fetches the batches itself
            batch, *_ = fetched
            self.samples = self.batch_size or count_samples(batch)
            self._compare_first_batches(batch)
            if self._keeps_position:
                self._position.count(batch, int(self.samples), self._workers_of_site)
        return fetched

    def end_epoch(self, trained: int, planned: float) -> None:
        """Let the next epoch continue the loaders' iteration, if this worker could not get through them.

        This applies only to loaders that cannot be given a share.

        Args:
            trained: how many batches this worker has trained in the epoch.
            planned: the length of the epoch.
        """
        has_rest = not self.samplers and not internals.fetcher(self._trainer).done and trained < self.length
        goes_on = has_rest and (self._engine.plan.may_skip or planned < self.length)
        self._run.data_order.end_epoch(goes_on)
        if not goes_on:
            self._position = StreamPosition()

    def check_late_start(self) -> None:
        """Refuse to join if the others' `setup` may have divided all data among them already."""
        if self._run.is_split_in_setup:
            refuse(
                "setup() reads the rank and the world size, so the other workers may have split all data among them."
                " Split it in train_dataloader() or in __iter__, or start all machines together with --min-workers"
            )

    def _rank_and_size(self) -> tuple[int, int]:
        return int(self._world.rank), self._world.size

    def _inspect_loaders(self) -> None:
        trainer = self._trainer
        loaders = tree_leaves(trainer.train_dataloader)
        self._fetcher = internals.fetcher(trainer)
        self.length = trainer.fit_loop.max_batches
        self._fetched = 0
        self._share, self._has_shares, self._is_empty = [], False, False
        self.batch_size = batch_size_of(loaders[0]) or 0
        self.has_stream = any(isinstance(getattr(each, "dataset", None), IterableDataset) for each in loaders)
        samplers = [*map(sampler_of, loaders)]
        self.samplers = samplers if None not in samplers else []
        are_shuffled = all(getattr(getattr(each, "dataset", each), "is_shuffled", False) is True for each in loaders)
        self._keeps_position = not self.samplers and not are_shuffled
        if self._keeps_position:
            _, self._workers_of_site = self._run.sites.place
        self.drops_last = bool(self.samplers) and loaders[0].batch_sampler.drop_last
        self.is_limited = bool(self.samplers) and self.length < len(loaders[0])
        self._engine.roster.expect(self.batch_size * trainer.accumulate_grad_batches)

    def _make_anew(self) -> None:
        """Recreate the loaders for the current ranks, keeping the epoch's length and its validation interval."""
        self._made_for = self._rank_and_size()
        self._run.data_order.end_epoch(goes_on=False)
        length, interval = self._trainer.fit_loop.max_batches, self._trainer.val_check_batch
        # With fewer batches than before, Lightning may refuse `val_check_interval`, but only after it has created the
        # loaders.
        ignored_errors = [ValueError] if math.isfinite(length) else []
        with self._world.echoing(), suppress(*ignored_errors):
            internals.remake_training_loaders(self._trainer)
        self._inspect_loaders()
        self._trainer.fit_loop.max_batches, self._trainer.val_check_batch = length, interval
        self._position.note_new_iterator()

    def _compare_first_batches(self, batch: Any) -> None:
        """Warn if another worker began with the same batch: then the data is not split, or is split by an old rank."""
        directory = self._run.directory
        if self.samplers or self._fetched > _COMPARED_BATCHES or not self._engine.plan.may_miss_batches:
            return
        if self._run.sites.is_private:
            return
        if self._fetched == 1:
            directory.publish(first_batch=digest_tensors(batch))
        statuses = directory.statuses(self._world.workers)
        digests = {worker: status.get("first_batch") for worker, status in statuses.items()}
        own_digest = digests.pop(self._run.worker, None)
        if duplicates := [worker for worker, theirs in digests.items() if theirs and theirs == own_digest]:
            self._say(
                f"this worker and {directory.label(duplicates[0])} have begun with the same batch. Split the data by"
                " torch.distributed.get_rank() and get_world_size(), read in train_dataloader() or in __iter__"
            )

    def _say(self, text: str) -> None:
        """Log `text` as an event, unless it has been logged before."""
        if all(event.detail != text for event in self._engine.events.events):
            self._engine.events.add("data", self._engine.steps, None, text)
