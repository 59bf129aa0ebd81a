"""Decides which random numbers a worker draws. The rule is the same for Python's, NumPy's and torch's generators.

**A generator that the script seeds alike on all workers draws alike, and one that it seeds differently draws
differently.** So under DDP all workers take the same branch of `if random.random() < 0.5`, but they also draw the same
latents. Only the user knows which of the two a draw is for. Three things would break the rule here:

- A worker may skip batches, join late or run out of data. From then on each batch, and each hook between epochs, gets
  a seed that is derived from the script's latest seed and from its place in the training. Python's and NumPy's
  generators do not tell their seeds, so for them the state counts that the hooks between epochs have left.
- The rank of a worker that joins late is provisional, and another worker may have seeded with the same. So where the
  workers' seeds differ, such a worker mixes its ID into its own.
- A checkpoint brings back the states from before. If they are alike, and the script now seeds the workers differently,
  each worker mixes its ID into them.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch

from lightning_decgan.gossip.seeding.generators import global_generators, short_hash
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.utils.random_state import RandomState

_log = logging.getLogger("lightning_decgan")

BEFORE_TRAINING = -1
"""Stands for the epoch of a seed that the script has set before the first epoch."""


@dataclass
class _Seed:
    """The seed that the script has given to one generator.

    Attributes:
        value: the number from which the seeds of batches and hooks are derived.
        checksum: a checksum of the script's seed, for the other workers.
        epoch: the epoch at whose start it was set. It is None if it was set at another time, at which not every worker
            may have done so. Only seeds of the same epoch are compared.
        is_from_hook: whether it was set after this worker had connected, and so could read its rank.
        differs: whether two workers are known to have different seeds.
    """

    value: int
    checksum: int
    epoch: int | None
    is_from_hook: bool
    differs: bool = False

    @classmethod
    def of(cls, value: int, epoch: int | None, is_from_hook: bool) -> _Seed:
        return cls(value, _checksum(value), epoch, is_from_hook)


class _Published(NamedTuple):
    """What other workers learn of a `_Seed`."""

    epoch: int | None
    checksum: int
    differs: bool


class RandomNumbers:
    """Keeps this module's rule for one worker in one training. Create it when the worker has connected.

    Attributes:
        are_own: whether the script has declared that each worker draws its own numbers, and has not seeded since.
        saved_state: the random state that `save` has saved; None once it is restored.
    """

    def __init__(self, peers: Peers, device: torch.device) -> None:
        self._peers, self._mesh = peers, peers.mesh
        self._generators = global_generators(device)
        self._seeds: dict[str, _Seed] = {}
        self._first_checksums: dict[str, int] = {}
        self._first_values: dict[str, int] = {}
        self._has_joined_late = False
        self._are_hooks_running = self._is_comparison_due = True
        self._published: dict[str, Any] = {}
        self.are_own = False
        self._cure = ""
        self.saved_state: RandomState | None = None
        self._steps = 0
        self._numpy_state = 0  # before the first step
        self._marks: dict[str, int] = {}
        self._mark()

    def begin(self) -> None:
        """Take the current seeds for the script's, at the start of the training."""
        self._seeds = {
            name: _Seed.of(generator.read_seed(), BEFORE_TRAINING, is_from_hook=self._was_seeded(name))
            for name, generator in self._generators.items()
        }
        self._first_checksums = {name: seed.checksum for name, seed in self._seeds.items()}
        self._first_values = {name: seed.value for name, seed in self._seeds.items()}
        self._are_hooks_running = False
        self._mark()  # earlier draws do not count: a split of the data, say, is rightly drawn alike

    # ---- seeds for batches and hooks ----

    def seed(self, *moment: object) -> None:
        """Seed the generators for a batch or a validation."""
        self._update()
        for name, generator in self._generators.items():
            generator.seed(short_hash(self._seeds[name].value, moment))
        self._mark()

    def before_hooks(self, *moment: object, reseeds: bool) -> None:
        """Begin to look for seeds that the hooks between epochs set. With `reseeds`, seed the generators first."""
        self._update()
        for name, generator in self._generators.items() if reseeds else ():
            seed = self._seeds[name]
            # A draw in an earlier hook counts as a seed, and a worker that has joined since does not know of it.
            is_known = generator.knows_seed or seed.differs
            generator.seed(short_hash(seed.value if is_known else self._first_values[name], moment))
        self.watch_hooks()

    def watch_hooks(self) -> None:
        """Count any change of a generator's state from now on as a seed."""
        self._are_hooks_running = True
        self._mark()

    def after_hooks(self, epoch: int | None) -> None:
        """Take over the seeds that hooks have set, at the start of `epoch` or, with None, at another time."""
        self._update(epoch)
        self._are_hooks_running, self._is_comparison_due = False, True
        self._mark()

    def save(self) -> None:
        """Save the random state, so that a batch or a validation does not change what the loaders draw."""
        self._update()
        self.saved_state = RandomState.capture()

    def restore(self, keeps_new_seed: bool) -> None:
        """Restore the saved state, if any. With `keeps_new_seed`, a seed that was set since then counts on."""
        if self.saved_state is None:
            return
        if keeps_new_seed:
            self._update()
        self.saved_state.restore()
        self.saved_state = None
        self._mark()

    def _update(self, epoch: int | None = None) -> None:
        """Take over the seeds that the script has set since the last look."""
        for name in [*filter(self._was_seeded, self._marks.keys() & self._seeds.keys())]:
            self._marks[name] = self._generators[name].read_seed()
            self._seeds[name] = _Seed.of(self._marks[name], epoch, is_from_hook=True)
            self.are_own &= name != "cpu"

    def _was_seeded(self, name: str) -> bool:
        return self._generators[name].read_seed() != self._marks[name]

    def _mark(self) -> None:
        """Note the present seeds, so that only later ones count as the script's."""
        watched = (name for name, each in self._generators.items() if each.knows_seed or self._are_hooks_running)
        self._marks = {name: self._generators[name].read_seed() for name in watched}

    def _mix(self, name: str, *key: object) -> None:
        """Make a generator's numbers depend on `key` from now on."""
        seed, generator = self._seeds[name], self._generators[name]
        seed.value = short_hash(seed.value, key)
        seed.checksum = _checksum(seed.value)
        self._first_values[name] = seed.value
        generator.seed(short_hash(generator.hash_state(), key))
        self._mark()

    # ---- comparing the workers ----

    def mention_same_noise(self, cure: str) -> None:
        """Tell the user once if the workers draw the same noise. `cure` says how to make them differ."""
        self._cure = cure

    def note_late_join(self) -> None:
        """Record that this worker joins a training that has begun without it."""
        self._has_joined_late = True

    def before_step(self, group: Group) -> None:
        """Compare this worker's seeds with the others' after hooks, and now and then."""
        self._steps += 1
        if self._is_comparison_due or self._steps.bit_count() == 1:
            self._is_comparison_due = False
            self._update()
            self._numpy_state = self._numpy_state or self._generators["numpy"].hash_state()
            self._compare(leader=group.workers[0])

    def _compare(self, leader: int) -> None:
        mesh = self._mesh
        statuses = mesh.statuses(mesh.view.workers)
        others = {worker: status.get("seeds", {}) for worker, status in statuses.items() if worker != mesh.worker}
        alike: dict[str, set[int]] = {name: {mesh.worker} for name in self._seeds}
        for name, seed in self._seeds.items():
            published = {worker: _Published(*theirs[name]) for worker, theirs in others.items() if name in theirs}
            rivals = {worker: theirs for worker, theirs in published.items() if theirs.epoch == seed.epoch}
            if not seed.differs and any(each.differs or each.checksum != seed.checksum for each in rivals.values()):
                seed.differs = True
                if self._has_joined_late:
                    # A seed from before the hooks holds no provisional rank, so a group that has one seed keeps one.
                    self._mix(name, mesh.worker if seed.is_from_hook else leader)
            alike[name].update(worker for worker, theirs in rivals.items() if theirs.checksum == seed.checksum)
        self._publish()
        if self._cure:
            self._notice_same_noise(alike)

    def _publish(self) -> None:
        comparable = {name: seed for name, seed in self._seeds.items() if seed.epoch is not None}
        seeds = {name: [*_Published(seed.epoch, seed.checksum, seed.differs)] for name, seed in comparable.items()}
        if seeds != self._published:
            # A script may seed in every step, so only the first seeds get a message of their own.
            publish = self._mesh.note if self._published else self._mesh.tell
            publish(seeds=seeds)
            self._published = seeds

    def _notice_same_noise(self, alike: dict[str, set[int]]) -> None:
        """Say once what it costs if workers draw alike from torch or NumPy. Python's generator is left for coins."""
        by_library = {"torch": alike["cpu"] & alike.get("device", alike["cpu"])}
        if self._generators["numpy"].hash_state() != self._numpy_state:
            by_library["NumPy"] = alike["numpy"]
        for library, workers in by_library.items():
            if len(workers) > 1 and min(workers) == self._mesh.worker:  # the first speaks for all
                _log.info(
                    "the workers have the same seed, so they draw the same random numbers from %s, as under DDP. If"
                    " these are latents or data, more workers add less than they could. Unless chance decides what a"
                    " step does, %s",
                    library,
                    self._cure,
                )
                self._cure = ""
                return

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return what a run needs, besides the generators' states, to resume bit for bit."""
        if self.saved_state is None:  # a seed from a batch is taken over at its end, and one from a validation never
            self._update()
        seeds = {name: asdict(seed) for name, seed in self._seeds.items()}
        return {"seeds": seeds, "first_checksums": self._first_checksums, "are_own": self.are_own}

    def resume(self, saved: Mapping[str, Any]) -> None:
        """Load a `state_dict`, after `begin` and after the generators have their states back. All must call this.

        Older checkpoints have only the entry `are_own`.
        """
        self._mark()
        for name, generator in self._generators.items():
            restored = _Seed.of(generator.read_seed(), BEFORE_TRAINING, is_from_hook=False)
            self._seeds[name] = replace(restored, **saved.get("seeds", {}).get(name, {}))
        has_changed = saved.get("first_checksums") != self._first_checksums
        report = [has_changed, self._first_checksums, {name: seed.checksum for name, seed in self._seeds.items()}]
        reports = self._peers.collectives.gather_values("a comparison of seeds", report).values()
        have_changed, scripts_checksums, restored_checksums = zip(*reports, strict=True)
        self.are_own = saved["are_own"] or (self.are_own and any(have_changed))
        if not any(have_changed):
            return
        for name in self._seeds:
            if _count_different(name, scripts_checksums) > _count_different(name, restored_checksums):
                self._mix(name, self._mesh.worker)


def _checksum(seed: int) -> int:
    return short_hash(seed) % 2**16  # too short to give away a secret seed


def _count_different(name: str, checksums_by_worker: Sequence[Mapping[str, int]]) -> int:
    return len({checksums.get(name) for checksums in checksums_by_worker})


def draw_own_random_numbers(worker: int, steps: int = 0) -> None:
    """Reseed torch, NumPy and `random` from the worker's number and the step count.

    So workers draw different noise, and a resumed run does not repeat its noise. Worker 0 keeps its seed at step 0.
    """
    if worker or steps:
        seed = int(np.random.SeedSequence((torch.initial_seed() % 2**64, worker, steps)).generate_state(1)[0])
        torch.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
