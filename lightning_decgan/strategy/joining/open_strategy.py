"""`OpenStrategy`: what is different if `decgan run` has started the workers, and when one of them joins the others."""

from __future__ import annotations

import logging
import os
import time
from collections import Counter
from typing import Any

from typing_extensions import override

from lightning_decgan.lightning_api import ClusterEnvironment, SIGTERMException
from lightning_decgan.strategy import logs, start
from lightning_decgan.strategy.joining import handover
from lightning_decgan.strategy.joining.epochs import Epochs
from lightning_decgan.strategy.joining.open_run import OpenRun
from lightning_decgan.strategy.peer_strategy import PeerStrategy

_log = logging.getLogger("lightning_decgan")
_LOOK_SECONDS = 0.5  # between two looks, during a pause, whether somebody wants to join


class OpenStrategy(PeerStrategy):
    """A strategy whose workers may come and go. Without `decgan run` it does what `PeerStrategy` does."""

    _open_run: OpenRun | None = None

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._open_run = OpenRun.of_this_process()  # after the arguments are checked: finding a run takes time
        self.cluster_environment = self._cluster_environment  # again, now that the setter knows the run
        self.epochs: Epochs | None = None
        self.is_joining = False

    @property
    @override
    def is_open(self) -> bool:
        return self._open_run is not None

    # ---- every worker begins alone ----

    @property
    def cluster_environment(self) -> ClusterEnvironment | None:
        """Who has started this worker; `decgan run` counts more than what the Trainer was given."""
        return self._cluster_environment

    @cluster_environment.setter
    def cluster_environment(self, environment: ClusterEnvironment | None) -> None:
        self._cluster_environment = environment and (self._open_run or environment)

    @property
    @override
    def num_processes(self) -> int:
        """The workers that this machine begins with; `decgan run` starts each with a Trainer of its own."""
        return super().num_processes if self._open_run is None else 1

    @property
    @override
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        if not self.is_outside:
            return super().distributed_sampler_kwargs
        # Before it enters, a worker has all data to itself, and trains on it in an order of its own.
        return {"num_replicas": 1, "rank": 0} | ({"seed": os.getpid()} if self._module.trainer.training else {})

    @override
    def _count_workers(self) -> int:
        if self._open_run is None:
            return super()._count_workers()
        self._start_method = "popen"
        return 1  # others will come

    @override
    def _connect(self) -> None:
        if (run := self._open_run) is None:
            super()._connect()
            return
        if self.is_fitting and (run.ended or not self.is_outside):  # those who have taken part begin another fit
            run.note_end(False)
        if self.is_outside:
            self._ranks = ()  # of workers that it has left
        self._peers = run.begin(self.silence_timeout, self.world_timeout)
        self._peers.collectives.outlive_losses = True
        self.epochs = Epochs(self._module.trainer, self._peers)

    # ---- workers come and go ----

    @override
    def _follow_members(self) -> None:
        before = self._ranks
        super()._follow_members()
        if self._open_run is not None and not self.is_outside and self._ranks != before:
            self._open_run.follow(self.collectives.mesh)

    def _join_or_let_in(self, run: OpenRun) -> None:
        """Join the run if this worker is not in it, and let others in; waits while there are too few, however long."""
        trainer, has_told = self._module.trainer, False
        while True:
            if run.move:
                start.disconnect()
            if self.is_outside:
                self._join_and_continue(run)
            assert self._peers is not None
            assert self.epochs is not None
            self.epochs.start()  # also during a pause: the others' threads wait for it
            mesh = self._peers.mesh
            self._peers.entrance.let_in(lambda: handover.copy_training(trainer), self._describe_progress)
            # Those who wait in an evaluation let nobody in: it comes first.
            here = len(mesh.members.workers)
            if (here >= self.min_workers and run.is_complete(here)) or self.collectives.keeps_others_waiting:
                self.epochs.end_step()
                return
            mesh.check()
            if trainer.received_sigterm:
                raise SIGTERMException
            if here < self.min_workers and not has_told:
                has_told = True
                _log.warning("training pauses until there are %d workers; so far: %d", self.min_workers, here)
            self._peers.swaps.pause(_LOOK_SECONDS)

    def _join_and_continue(self, run: OpenRun) -> None:
        """Go on as one of the workers of a run, from where they are."""
        trainer, began, old_run = self._module.trainer, time.monotonic(), self.collectives.mesh.members.run
        # Where this process has begun the run anew, it goes on in its own folders.
        mine = handover.folder_numbers(trainer) if old_run and not self.own_suffix else []  # else another run's
        progress = self._join(run)
        handover.restore_progress(trainer, progress)
        if (run_name := self.collectives.mesh.members.run) != old_run:  # else the files that are here are this run's
            has_others = handover.has_files_of_another_run(trainer, progress, mine)
            self.own_suffix = f"-{run_name[:4]}" if has_others else ""
        self._follow_members()
        if self.global_rank == 0:  # nobody else is left
            suffix = self.file_suffix + self.own_suffix
            logs.continue_logs(trainer, suffix, suffix)
        self.training_data_is_outdated = self.validation_data_is_outdated = True
        start.draw_own_random_numbers(self.worker)
        others = f"{self.world_size - 1} other{'s' * (self.world_size > 2)}"
        self._note("joined", self.worker, f"{others}, in {time.monotonic() - began:.1f} s")

    def _join(self, run: OpenRun) -> dict[str, Any]:
        """Become a worker of the run, on its list of members; returns how far the others are."""
        trainer = self._module.trainer
        assert self.epochs is not None
        self.epochs.close()
        own = handover.describe_progress(trainer, self._progress())
        self.is_joining = True
        try:
            if trainer.received_sigterm:
                raise SIGTERMException
            self._peers, progress = run.join(trainer, self.silence_timeout, self.world_timeout, own)
        finally:
            self.is_joining = False
        self.collectives.mesh.session, self.collectives.counts = progress["session"], Counter(progress["collectives"])
        self.epochs, self._ranks = Epochs(trainer, self._peers), ()
        self.epochs.load_state_dict(progress["epochs"])
        self._suffix_apart = self._suffix_apart or self.file_suffix
        self.file_suffix, self.next_look = progress["file_suffix"], progress["next_look"]
        return progress

    def _describe_progress(self) -> bytes:
        self._follow_members()  # with whoever enters now, a split may be over
        return handover.describe_progress(self._module.trainer, self._progress())

    def _progress(self) -> dict[str, Any]:
        """What is the same in all workers, beside what their Trainers know."""
        return {
            "session": self.collectives.mesh.session,
            "collectives": dict(self.collectives.counts),
            "epochs": self.epochs and self.epochs.state_dict(),
            "file_suffix": self.file_suffix,
            "next_look": self.next_look,
        }

    # ---- end ----

    def _may_leave(self) -> bool:
        """Whether this worker does nothing but wait for others, who can go on without it."""
        return self.is_open and self._peers is not None and (self.is_joining or bool(self.collectives.missing))

    @override
    def teardown(self) -> None:
        if self.epochs is not None:
            self.epochs.close()
        try:
            if self._open_run is not None and self._is_over:
                self._open_run.note_end(True)
        finally:  # the disk may be full, and guests must hear that it is over
            super().teardown()
