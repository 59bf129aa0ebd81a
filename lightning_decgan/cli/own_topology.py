"""Reads a topology that a user names by its `_target_`, for `decgan train` and `decgan topology` alike."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

from hydra.utils import get_object

from lightning_decgan.utils.files import import_from_here


def needs_workers(section: Mapping[Any, Any]) -> bool:
    """Whether the section's `_target_` lacks an argument, so that it must be called later, with the number of workers.

    Example:
        >>> ring = {"_target_": "lightning_decgan.topology.Ring"}
        >>> needs_workers(ring), needs_workers(ring | {"workers": 4})
        (True, False)
    """
    import_from_here()
    try:
        signature = inspect.signature(get_object(section["_target_"]))
    except Exception:  # what cannot be imported is refused by name when it is made
        return False
    if "workers" in signature.parameters and "workers" not in section and "_args_" not in section:
        return True  # its default is not the number of the run's workers
    try:
        signature.bind(*section.get("_args_", ()), **{key: None for key in section if not key.startswith("_")})
    except TypeError:
        return "workers" not in section
    return False
