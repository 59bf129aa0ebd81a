"""Writes a set of small numbers as a text with one bit for each number."""

from __future__ import annotations

from collections.abc import Iterable

_MOST_DIGITS = 1 << 18  # a mask may come from another machine


def to_mask(numbers: Iterable[int]) -> str:
    """Return the hexadecimal number in which the bits with these indices are set.

    Example:
        >>> to_mask([0, 1, 2, 3, 8]), from_mask("10f")
        ('10f', (0, 1, 2, 3, 8))
    """
    return f"{sum(1 << number for number in {*numbers}):x}"


def from_mask(mask: str) -> tuple[int, ...]:
    """Return the numbers in a result of `to_mask`, in ascending order. Raises a ValueError for another text."""
    if len(mask) > _MOST_DIGITS:
        raise ValueError(f"a mask must have at most {_MOST_DIGITS} digits, found {len(mask)}")
    return tuple(number for number, bit in enumerate(reversed(f"{int(mask, 16):b}")) if bit == "1")
