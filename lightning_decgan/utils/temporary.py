"""Context managers that change global state for one block of code and restore it afterwards.

They are for libraries that offer no argument for what this package needs. All threads see such a change.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def changed(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of `owner` to these values within the block, and restore them afterwards.

    Example:
        >>> import sys
        >>> with changed(sys, argv=["decgan"]):
        ...     sys.argv
        ['decgan']
    """
    before = {name: getattr(owner, name) for name in values}
    for name, value in values.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(owner, name, value)


@contextmanager
def restored_environment(**variables: str) -> Iterator[None]:
    """Set these environment variables, and after the block undo every change to `os.environ`, also the block's own.

    Example:
        >>> with restored_environment(SET_FOR_THE_BLOCK="1"):
        ...     os.environ["SET_IN_THE_BLOCK"] = os.environ["SET_FOR_THE_BLOCK"]
        >>> "SET_FOR_THE_BLOCK" in os.environ, "SET_IN_THE_BLOCK" in os.environ
        (False, False)
    """
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)
