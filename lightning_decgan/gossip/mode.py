"""The three modes of a run, and how its workers keep in step. `Settings.mode` and `Settings.policy` choose them."""

from __future__ import annotations

import enum
from typing import NamedTuple


class Mode(enum.Enum):
    """How a run's workers are started, and how they keep in step.

    Attributes:
        ROUNDS: Lightning, torchrun or SLURM starts a fixed number of workers. All train every batch, and swap in the
            same rounds, so that a run can be repeated bit for bit.
        ASYNCHRONOUS: the same launchers, with `pace="own"` or `data="own"`, or on an emulated network. Two workers
            swap whenever both are ready, and all follow the progress of the fastest (`clock.py`).
        OPEN: as `ASYNCHRONOUS`, but `decgan run` starts the workers, and they may join at any time.
    """

    ROUNDS = enum.auto()
    ASYNCHRONOUS = enum.auto()
    OPEN = enum.auto()

    @property
    def is_open(self) -> bool:
        """Whether workers can join the run after it has begun."""
        return self is Mode.OPEN

    @property
    def has_rounds(self) -> bool:
        """Whether all workers go through the same batches and the same rounds of gossip."""
        return self is Mode.ROUNDS


class PacePolicy(NamedTuple):
    """How the workers of one training keep in step.

    Attributes:
        may_skip: whether a slower worker may skip steps. Otherwise the others wait for it.
        pairs_by_moment: whether workers can miss batches, by skipping them or by joining late. Their collectives are
            then paired by their position in the program, and otherwise by their order.
        outlives_losses: whether the training goes on without a worker that is lost.
        only_root_waits: whether the other ranks go on at once after a `reduce`.
        has_own_counts: whether the loop counts its steps itself. No worker then misses a batch, but one that leaves out
            an optimizer's step has another position, so collectives are paired by their order after all.
    """

    may_skip: bool
    pairs_by_moment: bool
    outlives_losses: bool
    only_root_waits: bool = False
    has_own_counts: bool = False


TORCHRUN_POLICY = PacePolicy(may_skip=False, pairs_by_moment=False, outlives_losses=False, only_root_waits=True)
"""The policy of a script for torchrun, which reads its rank once and counts its own steps."""
