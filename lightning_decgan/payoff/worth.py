"""Estimates how much of the other machines' training reaches the model, given how much gossip carries.

`decgan plan` and a run's own verdict both use it. The model has the form of Amdahl's law: N machines are worth

    N / (1 + waste (N - 1))

times one machine. The waste is 0 if they learn N times as fast, and 1 if nothing gets through.
"""

from __future__ import annotations

import numpy as np

WORTHWHILE = 1.1
"""Several machines pay if they learn at least this many times as fast as the fastest alone."""

ENOUGH_BITS = 0.15
"""The bits for each weight and step that advice aims at."""

# The range of the waste for two and four workers on the transformer of benchmarks/results/quality.md, widened by a
# quarter. At 1 bit the high end is DDP's at the usual rate. Nothing was measured below 0.05 bit.
_BITS = (0.0, 0.05, 0.15, 1.0)
_MOST_WASTE = (1.0, 0.57, 0.35, 0.25)
_LEAST_WASTE = (1.0, 0.34, 0.14, 0.05)
_FEW_OTHERS = 3.0  # sixteen workers were worth no more than four, so the low end counts only this many others


def gain(others: float, bits: float) -> tuple[float, float]:
    """Return the least and the most that other machines add to the speed of learning; the fastest alone has 1.

    Args:
        others: their samples a second, divided by those of the fastest machine.
        bits: what each of them sends for a weight of the model in a step.

    Example:
        >>> [round(end, 2) for end in gain(others=1.0, bits=0.15)]
        [0.48, 0.75]
    """

    def added(count: float, wastes: tuple[float, ...]) -> float:
        return (1 + count) / (1 + float(np.interp(bits, _BITS, wastes)) * count) - 1

    return added(min(others, _FEW_OTHERS), _MOST_WASTE), added(others, _LEAST_WASTE)
