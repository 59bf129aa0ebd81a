"""The steps by which a new or evicted worker joins a run, while the others keep training.

1. The worker compares its model, settings and code with those of the run.
2. It copies the training state of a fast worker, unless it was away for only a few seconds. On a slow line that copy is
   rounded, or has no weights if the worker's own are recent.
3. It announces a batch that the run will reach shortly, and is a member from that batch on.
4. Unless its weights are exact and fresh, they count for nothing until gossip has replaced them
   (`gossip/progress/freshness.py`).

If all workers with fresh weights are lost before then, it is *stranded*: its weights lack steps that it has counted. So
it joins again, and if it finds nobody to copy from, it goes back to the state with which it had joined.

The members of a group go through these steps together. Their leader downloads one copy, and passes it on.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any

from lightning_decgan.engine.bookmark import Bookmark
from lightning_decgan.engine.parts import Parts
from lightning_decgan.gossip.joining import entry
from lightning_decgan.gossip.joining.fetching import Copy, Fetcher
from lightning_decgan.gossip.joining.front_end import device_of
from lightning_decgan.gossip.joining.server import Age, CopyServer
from lightning_decgan.gossip.model.inventory import named_tensors
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.launch.activity import Activity
from lightning_decgan.launch.exits import refuse
from lightning_decgan.malloc import release_freed_memory
from lightning_decgan.peers import RunEnded
from lightning_decgan.peers.membership.members import State
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.peers.transport.waits import Wait, waiting

_log = logging.getLogger("lightning_decgan")

_FRESH_STEPS = 4  # a copy is stale if the run has advanced by more steps before the joining worker's first batch
_RECENT_SECONDS = 120.0  # after a longer absence a worker's moments and moving averages are too old to keep


class Joiner:
    """Lets a worker join the run, and lets others join through it.

    Attributes:
        own_record: returns the progress from which the run goes on if this joining worker finds that it is alone.
    """

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        training = self._training = parts.training
        self._origin = parts.exchanges.origin
        self._watch = parts.freshness_watch
        self._mesh = parts.peers.mesh
        self._server = CopyServer(self._mesh, training, self._origin, parts.sharing)
        self._bookmark: Bookmark | None = None
        self._abandoned_step = -1  # from which this worker has gone back, until the front end has moved its counters
        self.own_record: Callable[[], BatchRecord] = training.batch_record

    @property
    def _steps(self) -> int:
        return self._parts.gossiper.totals.steps

    @property
    def _is_stranded(self) -> bool:
        """Whether that is why this worker joins again. Of a group, only the leader knows."""
        return self._mesh.members.own.reason == entry.STRANDED

    def serve(self) -> None:
        """Send the training state to the workers that have asked for it. Call this between two batches."""
        freshness = self._parts.freshness
        if self._steps != self._abandoned_step:
            self._abandoned_step, self.own_record = -1, self._training.batch_record
        # Hooks that save a checkpoint may have collectives. Right after a validation a checkpoint would hold the mean,
        # but only the model's own tensors can be rounded or left out.
        with self._parts.peers.world.solo(), self._parts.consensus.set_aside():
            self._server.serve(Age(self._steps, freshness.amount, freshness.is_stale), self.own_record)

    def leave_if_stranded(self) -> bool:
        """Make this worker join again if it is stranded, and return whether it is. Call this between two batches."""
        if not self._parts.freshness.is_catching_up:
            self._bookmark = None
        if not self._watch.is_stranded() or is_over(self._mesh):
            return False
        with self._mesh.changed:
            self._mesh.join_again(entry.STRANDED)
        return True

    @waiting(Wait.JOINING)
    def join(self, about: Mapping[str, Any] | None = None) -> None:
        """Join the run. A new worker passes the description of what it trains, and an evicted one nothing."""
        parts = self._parts
        mesh = self._mesh
        began = time.perf_counter()
        parts.peers.swaps.close()  # a neighbour may wait for an answer before it trains on
        if mesh.members.own.state is State.ACTIVE:
            mesh.join_again("another worker of its group was evicted")
        try:
            if about is not None:
                entry.check_consistency(mesh, about)
                self._check_broadcasts()
            else:
                if parts.group.is_leader and not self._is_stranded:
                    reason = mesh.members.own.reason
                    _log.warning("%s was evicted: %s. It joins the others again.", mesh.label(), reason)
                entry.wait_for_own_side(mesh)
            with Activity("joining the run"):
                self._enter(is_new=about is not None)
        except RunEnded:
            current_launcher().restart.note_end()  # no worker should be restarted for a run that has ended
            raise
        parts.exchanges.accept_swaps()
        parts.roster.note_own_join(self._steps)
        parts.watch_updates()
        parts.publish_status()
        who = "this machine" if parts.group.size > 1 else "this worker"
        seconds = time.perf_counter() - began
        detail = f"{who} has joined the run, which took {seconds:.1f} s"
        parts.events.add("joined", parts.clock.furthest.steps, mesh.worker, detail)

    @waiting(Wait.JOINING)
    def announce_first_batch(self) -> None:
        """Tell the others from which batch on this worker takes part, and wait until the run is there."""
        parts = self._parts
        entry.announce_first_batch(parts.peers, parts.group, parts.clock, parts.roster.step_seconds, parts.interrupt)

    def _check_broadcasts(self) -> None:
        """Refuse to join if a large broadcast from before the training has had another value, and was no weight."""
        shapes = {tensor.shape for tensor in named_tensors(self._training.modules()).values()}
        if missed := {*self._parts.peers.collectives.missed_broadcasts} - shapes:
            refuse(
                f"the script has broadcast a tensor of shape {[*min(missed)]} before the training, and this worker has"
                " another value. Only broadcasts up to 64 kB are repeated for one that joins late. Compute it alike on"
                " all machines, for example from a seed, or start them together with --min-workers"
            )

    def _enter(self, is_new: bool) -> None:
        """Take the run's state, become a member, and decide whether this worker's weights count."""
        parts = self._parts
        freshness = self._parts.freshness
        clock = self._parts.clock
        self.own_record = self._training.batch_record
        clock.begin_anew(self.own_record)
        parts.pacing.let_others_go_ahead()
        parts.publish_status()
        parts.gossiper.forget()
        steps_apart = 0
        if not is_new:
            steps_apart = freshness.steps - self._mesh.members.shared_steps
        step_before = self._steps
        was_catching_up, is_stranded = parts.group.decide(
            "the start of a join", lambda: (freshness.is_catching_up, self._is_stranded)
        )
        if not is_new and not was_catching_up:
            self._set_bookmark(self._training.batch_record(), freshness.amount)
        age = self._copy(is_new, steps_apart)
        amount = freshness.amount
        if age is not None:
            amount = age.amount
            self._set_bookmark(BatchRecord(*age.record), amount)
        elif self._bookmark is None:
            self._set_bookmark(self._training.batch_record(), amount)
        elif is_stranded and not parts.group.decide("a look for sources", lambda: bool(entry.sources(self._mesh))):
            amount = self._bookmark.amount
            self._go_back()
        freshness.begin_join(amount)
        self._watch.publish()
        parts.peers.world.refresh()  # this worker may have another number
        parts.exchanges.follow_run()
        parts.publish_status()
        self.announce_first_batch()
        assert self._bookmark is not None
        lacks_steps = clock.furthest.steps > self._bookmark.record.steps + _FRESH_STEPS
        is_stale = age is None or age.is_stale or lacks_steps
        freshness.end_join(is_stale, is_catching_up=is_stale and (lacks_steps or bool(entry.sources(self._mesh))))
        self._watch.compare(self._steps)
        parts.replicas.begin_anew()
        parts.replicas.broadcast("the end of a join", None)
        if steps_apart > 0 and (age is not None or freshness.is_stale):
            detail = (
                f"what this worker has trained while it was disconnected (steps: {steps_apart}) is discarded, as the"
                f" others have trained as much or more. It takes their weights of step {clock.furthest.steps}"
            )
            parts.events.add("dropped", step_before, None, detail)

    def _set_bookmark(self, record: BatchRecord, amount: float) -> None:
        parts = self._parts
        self._bookmark = None  # this deletes the earlier file
        gossiper = parts.gossiper if parts.group.is_leader else None
        self._bookmark = Bookmark(self._training, gossiper, record, amount)

    def _go_back(self) -> None:
        """Go back to the state with which this worker has joined."""
        assert self._bookmark is not None
        record = self._bookmark.record
        if self._parts.group.is_leader:
            text = "%s goes back from step %d to step %d, and to the weights with which it has joined: %s"
            _log.warning(text, self._mesh.label(), self._steps, record.steps, entry.STRANDED)
        self._bookmark.restore()
        self._abandoned_step, self.own_record = self._steps, lambda: record
        self._parts.clock.begin_anew(self.own_record)

    def _copy(self, is_new: bool, steps_apart: int) -> Age | None:
        """Load as much of the run's state as this worker needs; returns the age of its new weights, if it has any."""
        parts = self._parts
        fetched = None
        if parts.group.is_leader:
            fetched = self._fetch(is_new, steps_apart)
        plain: Any = None  # the copy as plain values, which the group can share
        if fetched is not None:
            plain = [fetched.state, list(fetched.age), fetched.form, self._mesh.members.own.run]
        plain = parts.group.share("a copy of the training", plain, device=device_of(self._training))
        if plain is None:
            return None
        state, fields, form, run = plain
        age = Age(*fields)
        Copy(state, age, form).load(self._training, is_new)
        del fetched, plain, state
        if run != self._mesh.members.own.run:
            self._mesh.update(run=run)
        if form == "exact":
            return age
        release_freed_memory()
        parts.pacing.see_skip()  # so its moving averages do not count in the next mean, which replaces them
        if form == "small":
            return age._replace(is_stale=True)
        return None

    def _fetch(self, is_new: bool, steps_apart: int) -> Copy | None:
        """Download a copy, unless this worker was away so briefly that it needs none."""
        parts = self._parts
        members = self._mesh.members
        own_step_seconds = parts.roster.stopwatch.work.seconds
        missed_seconds = abs(parts.clock.furthest.steps - self._steps) * parts.roster.step_seconds
        away_seconds = max(missed_seconds, steps_apart * own_step_seconds)
        was_away_briefly = away_seconds <= members.timeout / 2 + 3 * own_step_seconds
        if members.own.run and was_away_briefly and not self._is_stranded:
            return None
        is_recent = bool(members.own.run) and not is_new and away_seconds <= _RECENT_SECONDS
        fetcher = Fetcher(self._mesh, self._training, self._origin, parts.sharing, parts.interrupt)
        copy = fetcher.take(is_new, is_recent)
        while copy is None and self._is_stranded and entry.wait_for_older_stranded(self._mesh):
            copy = fetcher.take(is_new, is_recent)
        return copy
