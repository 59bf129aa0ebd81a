"""Finds the checkpoint from which a resuming site takes the state that never leaves it, such as its own buffers."""

from __future__ import annotations

import glob
import logging
import os
from typing import Any

from lightning_decgan.compat.lightning_api import ModelCheckpoint, call_loading
from lightning_decgan.strategy.checkpoints.format import is_plain
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.damage import DAMAGED, is_damaged_file

_log = logging.getLogger("lightning_decgan")

SITES_KEY = "decgan_has_sites"
"""Marks a checkpoint of a run with sites."""


def find(path: str, run: Run) -> str:
    """Return `path`, or if another machine has written that, the newest file that `own_model.py` has left beside it."""
    if os.path.isfile(path):
        return path
    savers = (each for each in run.trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint))
    saver = next(savers, ModelCheckpoint)
    stem = glob.escape(os.path.join(os.path.dirname(path), saver.CHECKPOINT_NAME_LAST))
    files = glob.glob(f"{stem}-{'[0-9a-f]' * 6}*{saver.FILE_EXTENSION}")  # a worker that has joined adds a suffix
    return max(files, key=os.path.getmtime, default=path)


def read(path: str, run: Run, weights_only: bool) -> dict[str, Any]:
    """Return this site's own checkpoint for `path`. If it has none that opens, warn and return an empty one."""
    file = find(path, run)
    plugin = run.trainer.strategy.checkpoint_io
    if is_plain(plugin) and is_damaged_file(file):
        return _start_afresh(f"{file} {DAMAGED}")
    try:
        checkpoint: dict[str, Any] = call_loading(plugin.load_checkpoint, file, weights_only=weights_only)
    except Exception as error:  # a new site has no file, and the others wait for it
        if not os.path.exists(file):
            return _start_afresh("it has no checkpoint here")
        return _start_afresh(f"{file} does not open ({type(error).__name__})")
    _log.info("the state that stays at this site is resumed from %s", file)
    return checkpoint


def _start_afresh(reason: str) -> dict[str, Any]:
    _log.warning(
        "the state that stays at this site starts afresh, because %s. To resume that state too, give `ckpt_path` a"
        " checkpoint that this machine has written",
        reason,
    )
    return {}
