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

# The range of the waste for the transformer of benchmarks/results/quality.md, widened by a quarter. At 1 bit the high
# end is DDP's at the usual rate. Nothing was measured below 0.05 bit.
_BITS = (0.0, 0.05, 0.15, 1.0)
_MOST_WASTE = (1.0, 0.57, 0.35, 0.25)
_LEAST_WASTE = (1.0, 0.34, 0.14, 0.05)


def gain(others: float, bits: float) -> tuple[float, float]:
    """Return the least and the most that other machines add to the speed of learning; the fastest alone has 1.

    Args:
        others: their samples a second, divided by those of the fastest machine.
        bits: what each of them sends for a weight of the model in a step.

    Example:
        >>> [round(end, 2) for end in gain(others=1.0, bits=0.15)]
        [0.48, 0.75]
    """
    wastes = (float(np.interp(bits, _BITS, ends)) for ends in (_MOST_WASTE, _LEAST_WASTE))
    least, most = ((1 + others) / (1 + waste * others) - 1 for waste in wastes)
    return least, most
