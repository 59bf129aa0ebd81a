"""Validate numbers that users pass. Imports nothing of the package."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from numbers import Real
from typing import Any


def check_integer(name: str, value: Any, least: int, most: int | None = None) -> int:
    """Return an integer argument as an int, or raise a TypeError or ValueError that names it.

    NumPy integers pass, booleans and floats do not.

    Example:
        >>> check_integer("batch_size", 64, 1)
        64
        >>> check_integer("channels", 2.5, 1, 3)
        Traceback (most recent call last):
        ...
        TypeError: channels must be an integer from 1 to 3, found 2.5 (float)
    """
    valid = f"an integer >= {least}" if most is None else f"an integer from {least} to {most}"
    try:
        number = None if isinstance(value, bool) else operator.index(value)
    except TypeError:
        number = None
    if number is None:
        raise TypeError(f"{name} must be {valid}, found {value!r} ({type(value).__name__})")
    if number < least or (most is not None and number > most):
        raise ValueError(f"{name} must be {valid}, found {number}")
    return number


def check_number(name: str, value: Any, interval: str = "[0, inf)") -> float:
    """Return a real argument as a float, or raise a TypeError or ValueError that names it.

    The interval's upper end is open. NumPy numbers pass, booleans and NaN do not.

    Example:
        >>> check_number("decay", 1.5, "[0, 1)")
        Traceback (most recent call last):
        ...
        ValueError: decay must be a number in [0, 1), found 1.5
    """
    if isinstance(value, bool) or not isinstance(value, Real):
        raise TypeError(f"{name} must be a number in {interval}, found {value!r} ({type(value).__name__})")
    number, (least, end) = float(value), (float(bound) for bound in interval[1:-1].split(","))
    if not (least < number < end or (interval[0] == "[" and number == least)):
        raise ValueError(f"{name} must be a number in {interval}, found {value!r}")
    return number


def check_choice(name: str, value: Any, choices: Iterable[Any]) -> None:
    """Raise a ValueError unless an argument is one of the choices.

    Example:
        >>> check_choice("image_size", 28, (32, 48, 64))
        Traceback (most recent call last):
        ...
        ValueError: image_size must be one of 32, 48, 64, found 28
    """
    choices = list(choices)
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(str(choice) for choice in choices)}, found {value!r}")
