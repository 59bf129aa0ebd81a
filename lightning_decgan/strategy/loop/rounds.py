"""The training loop of a run with rounds, where all workers go through the same batch numbers.

The workers' data may still differ in length. The epoch then lasts until the longest data has ended. A worker that has
run out of data trains nothing, but follows the others' batch records (their counters after each batch): it counts their
steps, and gossips, validates and saves with them.

After a worker is lost, epochs keep their length. The others take turns with its shard, or cycle through loaders that
the program has split anew.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, override

from lightning_decgan.strategy import internals
from lightning_decgan.strategy.data.samplers import take_turns
from lightning_decgan.strategy.fit_state import Stage
from lightning_decgan.strategy.loop.loaders import Loaders
from lightning_decgan.strategy.loop.steps import NotTrained, Steps


class RoundSteps(Steps):
    """The training loop of one `fit` with rounds. `Steps` describes the methods."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._fetcher = None
        self._loaders = Loaders(self._run, self._engine)  # only for the time after a loss
        self._own_length = math.inf  # the number of batches in this worker's data
        self._shortest_length = math.inf  # the fewest batches that any worker has
        self._is_even = True  # whether all workers are taken to have equally many batches
        self._has_streams = False  # whether there are several workers, and the data of one has no length

    @property
    @override
    def _seeds_each_batch(self) -> bool:
        return not self._is_even and not self.draws.are_own  # different numbers need not be kept in step

    @property
    @override
    def _may_only_follow(self) -> bool:
        return not self._is_even or super()._may_only_follow

    @override
    def _enter_epoch(self) -> None:
        self._engine.clock.is_shared = False  # batch records are not sent until a worker has to follow the others
        super()._enter_epoch()

    @override
    def end_epoch(self, original: Callable[[], None]) -> None:
        self.draws.before_hooks(reseeds=False)
        super().end_epoch(original)
        self.draws.after_hooks(None)
        if not self._engine.roster.lost:
            return
        self._loaders.follow()
        for sampler in self._loaders.samplers:
            take_turns(sampler)
        if self._is_split_anew():
            self._loaders.end_epoch(self._batches.current.ready)
        else:
            self._loaders.follow_ranks()
            self._fetcher = internals.fetcher(self._trainer)

    def _is_split_anew(self) -> bool:
        """Whether a worker is lost, and this one goes on at once with loaders that the program has split anew."""
        if not self._engine.roster.lost or internals.takes_batches_itself(self._trainer):
            return False
        self._loaders.follow()
        # A stream may end long before its stated length, so it must not be repeated until then.
        has_stated_length = self._loaders.has_stream and math.isfinite(self._own_length)
        return not self._loaders.samplers and not has_stated_length

    @override
    def _advance(self, train: Callable[[], None]) -> None:
        if self._fetcher is not internals.fetcher(self._trainer):  # there are new loaders
            self._compare_lengths()
        with suppress(NotTrained):
            train()
        self._engine.end_batch(0.0)
        self.follow_stop()

    def _compare_lengths(self) -> None:
        """Compare the lengths of all workers' data, and make the epoch as long as the longest."""
        self._fetcher = internals.fetcher(self._trainer)
        self._own_length = self._trainer.fit_loop.max_batches
        lengths = self._engine.peers.collectives.gather_values("a comparison of epochs", self._own_length).values()
        self._shortest_length, longest = min(lengths), max(lengths)
        self._has_streams = longest == math.inf and len(lengths) > 1
        takes_batches_itself = internals.takes_batches_itself(self._trainer)
        self._is_even = takes_batches_itself or (self._shortest_length == longest and not self._has_streams)
        self._engine.gossiper.may_be_late |= takes_batches_itself
        if not self._is_even and self._own_length != longest:
            internals.set_length(self._trainer, longest)

    @override
    def _fetch(self) -> tuple[Any, bool]:
        batch = self._batches.current.ready + 1
        if self._is_even:
            return self._fetch_own(batch)
        may_cycle = math.isfinite(self._own_length) and self._is_split_anew()
        if batch > self._own_length or (internals.fetcher(self._trainer).done and not may_cycle):
            self._say_ran_out(batch - 1)
            self._follow_others(batch)
            raise NotTrained
        fetched, has_run_out = self._fetch_own(batch)
        if not self._has_streams:
            self._engine.clock.is_shared |= batch > self._shortest_length
            return fetched, batch >= self._trainer.fit_loop.max_batches
        self._stream_ends.note(self._trainer.current_epoch, batch, has_run_out)
        is_last = has_run_out and not self._stream_ends.goes_on(batch, self._world.present)
        return fetched, is_last

    def _fetch_own(self, batch: int) -> tuple[Any, bool]:
        """Return the next batch of this worker's data, and whether it is its last in the epoch."""
        if not self._is_split_anew():
            return super()._fetch()
        fetched, has_run_out = self._loaders.fetch()
        self._fetcher = internals.fetcher(self._trainer)  # new loaders keep the lengths that were compared
        return fetched, batch >= self._own_length if math.isfinite(self._own_length) else has_run_out

    @override
    def has_trained(self) -> None:
        if self._may_only_follow and self._run.stage is Stage.TRAINING:
            self._engine.clock.publish(self._adapter.batch_record(), is_urgent=True)

    def _say_ran_out(self, batches: int) -> None:
        """Tell the other workers that this worker's data has ended after `batches` batches of the epoch."""
        epoch = self._trainer.current_epoch
        if self._has_streams and not self._stream_ends.has_noted(epoch):  # the stream is empty, or the epoch is resumed
            self._stream_ends.note(epoch, batches, is_last=True)
        self._mesh.tell(idle=[self._mesh.session, epoch])

    @override
    def _workers_with_data(self) -> list[int]:
        this_epoch = [self._mesh.session, self._trainer.current_epoch]
        statuses = self._mesh.statuses(self._world.present())
        busy = [worker for worker, status in statuses.items() if status.get("idle") != this_epoch]
        return [worker for worker in busy if worker != self._mesh.worker]

    @override
    def _follow_others(self, batch: int) -> None:
        trainer, engine = self._trainer, self._engine
        is_step = not trainer.lightning_module.automatic_optimization or batch % trainer.accumulate_grad_batches == 0
        if self._does_group_step(is_step):
            engine.gossip()  # this comes first: with overlap=False the others cannot finish the batch without it
        # When each worker was first seen waiting in a collective. Its batch record may still be on its way then.
        waiting_since: dict[int, float] = {}

        def is_done_waiting() -> bool:
            if engine.clock.at((trainer.current_epoch, batch)) is not None:
                return True
            for worker, what in engine.peers.collectives.awaited.items():
                waited_seconds = time.perf_counter() - waiting_since.setdefault(worker, time.perf_counter())
                if waited_seconds > self._mesh.members.timeout:
                    raise RuntimeError(
                        f"{self._mesh.label(worker)} called {what} in batch {batch}, but {self._mesh.label()} has no"
                        " more data in this epoch. With collectives in its batches, each worker needs equally many."
                    )
            return not self._workers_with_data()

        self._mesh.wait(is_done_waiting, self._workers_with_data, "to train on their longer data")
        record = engine.clock.at((trainer.current_epoch, batch))
        if record is None:  # The workers that had more data are lost.
            self._batches.is_last_batch = True
            return
        if record.steps > engine.steps:  # then no member of this group has trained the batch
            engine.gossip()
        self._adapter.move_to(record)
        for callback in internals.stop_and_save_callbacks(trainer):  # checkpoint callbacks may save by steps or by time
            callback.on_train_batch_end(trainer, self._run.module, None, None, batch - 1)
