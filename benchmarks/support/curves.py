"""Reads times and speed-ups from curves, whose points are steps, seconds and a score. Lower scores are better."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from sklearn.isotonic import isotonic_regression

Curve = Sequence[Sequence[float]]


def smoothed(curve: Curve) -> Curve:
    """Return the nearest curve that never rises. One lucky score then does not count as having reached a target.

    Example:
        >>> [float(score) for *_, score in smoothed([[1, 1.0, 9.0], [2, 2.0, 3.0], [3, 3.0, 5.0]])]
        [9.0, 4.0, 4.0]
    """
    scores = isotonic_regression([score for *_, score in curve], increasing=False)
    return [[steps, seconds, score] for (steps, seconds, _), score in zip(curve, scores, strict=True)]


def seconds_to(target: float, curve: Curve) -> float:
    """Return when a curve first reaches a score, between two of its points; infinity if it never does.

    Example:
        >>> [seconds_to(target, [[1, 10.0, 9.0], [2, 20.0, 5.0]]) for target in (9.5, 6.0, 4.0)]
        [10.0, 17.5, inf]
    """
    for before, (_, seconds, reached) in zip([None, *curve], curve, strict=False):
        if reached <= target:
            return float(np.interp(target, [reached, before[2]], [seconds, before[1]])) if before else seconds
    return math.inf


def score_after(seconds: float, curve: Curve) -> float:
    """Return the smoothed score after some time: the last if the run has ended, and infinity before its first."""
    _, times, scores = zip(*smoothed(curve), strict=True)
    return float(np.interp(seconds, times, scores, left=math.inf))
