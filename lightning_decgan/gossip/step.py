"""What holds for one step. These records are frozen and passed as arguments, so all their readers see the same values.

There are two, because a step's factors must be known before its batch, and its duration is known only afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Step:
    """A step that is about to be trained. The engine gives it to the optimizers before each batch.

    Attributes:
        number: the steps that the run has done before this one.
        workers: N, the samples that all workers train on in one step of the run, divided by the fastest worker's.
        pace_factor: scales the whole step of every optimizer, so that a slow worker makes up for taking fewer steps.
        common_shares: for each optimizer in turn, the share of its gradients that is not noise
            (`optimizers/agreement.py`).
        swap_steps: the steps in which a link swaps each weight once.
        has_jumped: whether the weights have been replaced since the last batch, and not trained.
        has_sites: whether the gradients are corrected for the workers' different data.
        gets_increments: whether there are or may come other groups to gossip with.
    """

    number: int = 0
    workers: float = 1.0
    pace_factor: float = 1.0
    common_shares: Sequence[float] = ()
    swap_steps: float = 1.0
    has_jumped: bool = False
    has_sites: bool = False
    gets_increments: bool = False


@dataclass(frozen=True, kw_only=True)
class FinishedStep:
    """The step after which an exchange begins. The `Gossiper` gives it to that exchange, for the gossip thread to read.

    Attributes:
        number: the steps so far, on a count that all workers share.
        oldest_number: swaps with an older snapshot are discarded, because the program has loaded other weights since.
        seconds: the duration of a batch; 0 until it is known.
        spare_seconds: the part of it that the host does not need, because it waits for its device.
        every: the least number of batches until the next exchange.
        may_span: whether the exchange may take more batches than that.
    """

    number: int = 0
    oldest_number: int = 0
    seconds: float = 0.0
    spare_seconds: float = 0.0
    every: int = 1
    may_span: bool = True
