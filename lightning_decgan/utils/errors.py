"""The error for input that cannot be used. This module imports no torch, so that --help answers at once."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class UsageError(Exception):
    """What the user gave cannot be used; the text is one line that says why."""


def one_line(error: BaseException) -> str:
    r"""An exception's text in one line.

    Example:
        >>> one_line(ValueError("first\n  second ")), one_line(KeyError("name"))
        ('first second', "KeyError: 'name'")
    """
    text = " ".join(str(error).split())
    # the text of these says nothing without the type
    return f"{type(error).__name__}: {text}" if isinstance(error, KeyError | AssertionError) or not text else text


@contextmanager
def as_usage_error(*kinds: type[Exception], prefix: str = "") -> Iterator[None]:
    """Within the block, errors of these kinds mean bad input: raise a UsageError with their text after the prefix."""
    try:
        yield
    except kinds as error:
        raise UsageError(prefix + one_line(error)) from error
