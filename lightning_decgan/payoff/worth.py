"""Estimates how much of the other machines' training reaches the model, given how much gossip carries."""

from __future__ import annotations

import numpy as np

WORTHWHILE = 1.1
"""Several machines pay if they learn at least this many times as fast as the fastest alone."""

ENOUGH_BITS = 0.15
"""The bits for each weight and step that advice aims at."""

# What a sample on another machine is worth, as a fraction of a sample on the fastest: the worst and the best case in
# simulations of small language models on two and four workers. Nothing was measured below 0.05 bits.
_BITS = (0.0, 0.05, 0.15, 1.1)
_LEAST = (0.0, 0.24, 0.46, 0.75)
_MOST = (0.0, 0.70, 0.87, 1.0)
_FEW_OTHERS, _CROWD_EXPONENT = 3.0, 0.25  # beyond four workers the gain grew only with this power of their number


def gain(others: float, bits: float) -> tuple[float, float]:
    """Return the least and the most that other machines add to the speed of learning; the fastest alone has 1.

    Args:
        others: their samples a second, divided by those of the fastest machine.
        bits: what each of them sends for a weight of the model in a step.

    Example:
        >>> gain(others=1.0, bits=0.15)
        (0.46, 0.87)
    """
    crowded = min(others, _FEW_OTHERS * (others / _FEW_OTHERS) ** _CROWD_EXPONENT)
    return crowded * float(np.interp(bits, _BITS, _LEAST)), others * float(np.interp(bits, _BITS, _MOST))
