"""Estimates how much of the other machines' training reaches the model, given how much gossip carries.

`decgan plan` and a run's own verdict both use it. The model has the form of Amdahl's law: N machines are worth

    N / (1 + waste (N - 1))

times one machine. The waste is 0 if they learn N times as fast, and 1 if nothing gets through.

One machine means DDP over all its devices, which is also what a group of them computes. Devices that gossip separately
learn less than that, so such a machine counts only in part, and two of them can be worth less than one.

That holds only if a larger batch saves steps, and no run can tell whether it does. The GAN of
benchmarks/results/real_gan_adam.md hardly gains from one, and learns more slowly on four machines than on one. So every
range that a user reads begins at `lowest`.
"""

from __future__ import annotations

import numpy as np

WORTHWHILE = 1.1
"""Several machines pay if they learn at least this many times as fast as the fastest alone."""

ENOUGH_BITS = 0.15
"""The bits for each weight and step that advice aims at."""

# The least waste is four fifths of the transformer's least, in the first table of benchmarks/results/quality.md.
# The most is about that of its DCGAN on two machines, at 0.15 bit. At other bits, it changes as the transformer's does.
# The GAN of benchmarks/results/real_gan_clothes.md lies between, at 0.22 to 0.52. Nothing was measured below 0.05 bit.
_BITS = (0.0, 0.05, 0.15, 1.0)
_MOST_WASTE = (1.0, 0.79, 0.62, 0.45)
_LEAST_WASTE = (1.0, 0.33, 0.12, 0.045)
# Sixteen workers were worth little more than four, so the low and the high end count at most this many others.
_FEW_OTHERS, _MANY_OTHERS = 3.0, 8.0
_WITHOUT_GAIN = 0.9  # what gossip leaves of the fastest machine's learning, if the others add nothing

LOW_END = "The low end is for a model that a larger batch does not help. You can try that on one machine."


def lowest(least: float, own: float = 1.0) -> float:
    """Return the low end for any model, given the least that `worth` returns and its argument `own`."""
    return min(least, _WITHOUT_GAIN * own)


def gain(others: float, bits: float) -> tuple[float, float]:
    """Return the least and the most that other machines add to the speed of learning; the fastest alone has 1.

    Args:
        others: their samples a second, divided by those of the fastest machine.
        bits: what each of them sends to other machines for a weight of the model in a step.

    Example:
        >>> [round(end, 2) for end in gain(others=1.0, bits=0.15)]
        [0.23, 0.79]
    """

    def added(count: float, wastes: tuple[float, ...]) -> float:
        return (1 + count) / (1 + float(np.interp(bits, _BITS, wastes)) * count) - 1

    return added(min(others, _FEW_OTHERS), _MOST_WASTE), added(min(others, _MANY_OTHERS), _LEAST_WASTE)


def worth(others: float, bits: float, groups: tuple[int, int] = (1, 1), own: float = 1.0) -> tuple[float, float]:
    """Return the least and the most times that a run learns as fast as its fastest machine does with DDP.

    Both are for a model that a larger batch helps.

    Args:
        others: as for `gain`.
        bits: as for `gain`.
        groups: how many groups or lone workers gossip on the fastest machine, and how many on each other one.
        own: the fraction of its own speed that the fastest machine keeps in the run.

    Example: two machines whose four devices form a group, and two whose four devices gossip separately.
        >>> [[round(end, 2) for end in worth(others=1.0, bits=0.15, groups=(count, count))] for count in (1, 4)]
        [[1.23, 1.79], [0.53, 1.57]]
    """

    def end(index: int, waste: float) -> float:
        fastest_part, other_part = (1 / (1 + waste * (count - 1)) for count in groups)
        return fastest_part * (own + gain(others * other_part / fastest_part, bits)[index])

    return end(0, _MOST_WASTE[-1]), end(1, _LEAST_WASTE[-1])  # within a machine, the line is fast
