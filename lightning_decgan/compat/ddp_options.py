"""The options of DDP that a script may keep. This module imports no library, as `torchrun/` needs it early."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from functools import cache
from typing import Any

_OF_HOOKS = ("ddp_comm_hook", "ddp_comm_state", "ddp_comm_wrapper", "model_averaging_period")

OPTIONS_OF_DDP = (
    *("find_unused_parameters", "static_graph", "gradient_as_bucket_view", "bucket_cap_mb", "broadcast_buffers"),
    *("forward_sync_buffers", "process_group_backend", *_OF_HOOKS),
)


def follow_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of the gossip that stand for some options of `DDPStrategy`. Most need none."""
    if any(options.get(name) is not None for name in _OF_HOOKS):
        ignore_comm_hook()
    buffers = buffers_setting(options)
    return {} if buffers == "broadcast" else {"buffers": buffers}


def buffers_setting(options: Mapping[str, Any]) -> str:
    """Return the setting `buffers` that does what these options make DDP do.

    Example:
        >>> buffers_setting({"broadcast_buffers": False}), buffers_setting({"forward_sync_buffers": False})
        ('own', 'local')
    """
    if (in_forward := options.get("forward_sync_buffers")) is not None:  # DDP then ignores the older option
        return "broadcast" if in_forward else "local"
    return "broadcast" if options.get("broadcast_buffers") in (None, True) else "own"


def ignore_comm_hook(*_: Any, **__: Any) -> None:
    """Take the place of DDP's `register_comm_hook`."""
    _say_so()


@cache
def _say_so() -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        logging.getLogger("lightning_decgan").warning(
            "DDP's communication hook is not used: gossip replaces it, and compresses its messages by itself"
        )
