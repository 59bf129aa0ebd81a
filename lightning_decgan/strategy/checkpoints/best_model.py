"""Makes `best_model_path` and `last_model_path` open on every machine of `decgan run` when `fit` returns.

The first worker has these files. Another machine uses them if it shares that disk, or else the final model that it has
saved itself (`own_model.py`) if that is the same model. Only otherwise is the file sent.
"""

from __future__ import annotations

import logging
import math
import os
import secrets
from typing import Any

from lightning_decgan.compat.lightning_api import ModelCheckpoint
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.rendezvous.open_run import OpenRun
from lightning_decgan.strategy.checkpoints.catalog import Record
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.checkpoints.sending import StaysAtSite, ensure_local
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.files import stamp_of
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

PATHS = ("best_model_path", "last_model_path")
"""The attributes of a `ModelCheckpoint` that scripts open after `fit`."""

_REDIRECTED = "_paths_of_the_run"  # an attribute of the callback, as that may move on to another Trainer
_WHAT = "the best checkpoint"


def savers_of(trainer: Any) -> list[ModelCheckpoint]:
    """Return a Trainer's `ModelCheckpoint` callbacks."""
    return [callback for callback in trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint)]


def redirect(saver: ModelCheckpoint, attribute: str, file: str) -> None:
    """Point one of a callback's `PATHS` at a file on this machine, until `restore_paths`."""
    vars(saver).setdefault(_REDIRECTED, {})[attribute] = getattr(saver, attribute), file
    setattr(saver, attribute, file)


def restore_paths(trainer: Any) -> None:
    """Undo `redirect` before a `fit`, in which the callbacks of all workers must decide alike by these paths."""
    for saver in savers_of(trainer):
        for attribute, (path, file) in vars(saver).pop(_REDIRECTED, {}).items():
            if getattr(saver, attribute) == file:
                setattr(saver, attribute, path)


def bring_to_each_machine(run: Run, checkpoints: Checkpoints) -> None:
    """Give each machine the checkpoints that `PATHS` name. All workers must call this."""
    checkpoints.finish()
    for saver in savers_of(run.trainer):
        best: Record | None = None
        best_file = ""
        for attribute in PATHS:
            path = getattr(saver, attribute)
            file = path and checkpoints.catalog.file_for(path)
            record = checkpoints.catalog.resolve(file)
            # The last checkpoint often is the best, under another name. A step of 0 is unknown.
            is_best = bool(record and best and record.step and record.has_model_of(best))
            report = stamp_of(file), checkpoints.catalog[file].mark, is_best
            (stamp, mark, is_best), *_ = run.gather_values(report, _WHAT)
            if not stamp:  # there is no such checkpoint, or it is at a URL
                continue
            if not is_best:
                # With per-worker metrics, workers may disagree on which file is the best.
                file = _bring(run, checkpoints, checkpoints.catalog.file_for(path, mark), stamp)
                best, best_file = record, file
            elif stamp_of(file) != stamp:
                file = best_file
            if file:
                redirect(saver, attribute, file)
                checkpoints.catalog.records.setdefault(file, Record(file)).same_model_stamp = stamp_of(file)


def _bring(run: Run, checkpoints: Checkpoints, file: str, stamp: list[int]) -> str:
    """Return this machine's file for the first worker's, which has this stamp; "" if it could not get one."""
    open_run, mesh, is_first = OpenRun.of_this_process(), run.peers.mesh, run.peers.world.is_first
    assert open_run is not None
    found = file if stamp_of(file) == stamp else checkpoints.catalog.own_file_like(file)
    is_wanted = bool(file) and not found and open_run.is_first_of_command(run.peers)
    if any(run.gather_values(is_wanted, _WHAT)):
        size_bytes, _ = stamp
        if is_wanted or is_first:
            text = "the training is done. %s (%.1f MB) is sent to the machines that lack it, as the script may open it"
            _log.info(text, os.path.basename(file), size_bytes / 1e6)
        target = file if is_first else _free_name(file)
        try:
            ensure_local(target, run, is_wanted)
            found = target if is_wanted and stamp_of(target) else found
        except (StaysAtSite, WorkerLost, OSError) as error:  # the script may not need the file
            _log.warning("%s does not open on this machine: %s", file, error)
        # The first worker must stay until the file has arrived. Only it sees the transfer, so it keeps the deadline.
        with changed(mesh, patience=mesh.patience if is_first else math.inf):
            run.gather_values(None, _WHAT)
    return run.sites.from_first_of_machine(_WHAT, found)


def _free_name(file: str) -> str:
    """Return `file`, or a name beside it if an earlier run has left such a file."""
    name, ending = os.path.splitext(file)
    return f"{name}-{secrets.token_hex(3)}{ending}" if os.path.lexists(file) else file
