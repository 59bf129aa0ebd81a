"""Puts the checkpoints of `ModelCheckpoint` callbacks where the script expects them, when the training ends.

In a run without rounds the writer may have changed, so the first worker collects them. Under `decgan run`,
`best_model_path` and `last_model_path` then open on every machine. A machine uses the first worker's file if it shares
that disk, or else the final model that it has saved itself (`own_model.py`) if that is the same model. Only otherwise
is the file sent. If it has stayed with a machine that is gone, the next best takes its place.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from lightning_decgan.compat.lightning_api import ModelCheckpoint
from lightning_decgan.strategy.checkpoints.catalog import Catalog, Record, free_name
from lightning_decgan.strategy.checkpoints.format import is_plain
from lightning_decgan.strategy.checkpoints.sending import ensure_local
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.files import stamp_of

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


def bring_to_first(run: Run, catalog: Catalog) -> None:
    """Copy the checkpoints that `PATHS` name to the first worker, if another has written them. All must call this."""
    named = {getattr(saver, attribute) for saver in savers_of(run.trainer) for attribute in PATHS} - {""}
    # What the first worker has written itself is not fetched, although another site's copy of it may be newer.
    missing = [file for file in map(catalog.file_for, sorted(named)) if not catalog[file].is_here]
    of_first, *_ = run.gather_values([*map(catalog.id_of, missing)], _WHAT)
    for checkpoint_id in of_first:
        ensure_local(catalog.find(checkpoint_id), run, is_wanted=run.world.is_first)


def bring_to_each_machine(run: Run, catalog: Catalog, newest_here: Callable[[], str]) -> None:
    """Give each machine the checkpoints that `PATHS` name, or else `newest_here()`. All workers must call this."""
    for saver in savers_of(run.trainer):
        best: Record | None = None
        best_file = ""
        for attribute in PATHS:
            path = getattr(saver, attribute)
            file = catalog.file_for(path)
            if run.world.is_first and _is_lost(run, catalog[file]):
                ranked = _ranked_files(saver, catalog) if attribute == "best_model_path" else []
                file = next(filter(stamp_of, ranked), "") or newest_here()
                _log.warning("%s is on no machine that is left, so %s names %s", path, attribute, file)
            record = catalog.resolve(file)
            # The last checkpoint often is the best, under another name. A step of 0 is unknown.
            is_best = bool(record and best and record.step and record.has_model_of(best))
            report = stamp_of(file), catalog.id_of(file), is_best
            (stamp, first_id, is_best), *_ = run.gather_values(report, _WHAT)
            if not stamp:  # there is no such checkpoint, or it is at a URL
                continue
            if not is_best:
                file = _bring(run, catalog, catalog.find(first_id, file), stamp)
                best, best_file = record, file
            elif stamp_of(file) != stamp:
                file = best_file
            if file:
                redirect(saver, attribute, file)
                catalog.records.setdefault(file, Record(file)).same_model_stamp = stamp_of(file)


def _is_lost(run: Run, record: Record) -> bool:
    """Whether a checkpoint is missing on this disk, where a plugin of the user's cannot have it elsewhere."""
    is_local = bool(record.file) and "://" not in record.file and is_plain(run.trainer.strategy.checkpoint_io)
    return is_local and not record.is_here and not stamp_of(record.file)


def _ranked_files(saver: ModelCheckpoint, catalog: Catalog) -> list[str]:
    """Return the files that a callback keeps, with the best first."""
    scores = {catalog.file_for(path): float(score) for path, score in saver.best_k_models.items()}
    return sorted(scores, key=scores.__getitem__, reverse=saver.mode == "max")


def _bring(run: Run, catalog: Catalog, file: str, stamp: list[int]) -> str:
    """Return this machine's file for the first worker's, which has this stamp; "" if it could not get one."""
    found = file if stamp_of(file) == stamp else catalog.own_file_like(file)
    is_wanted = bool(file) and not found and run.directory.is_first_of_command
    target = file if run.world.is_first else free_name(file)
    if ensure_local(target, run, is_wanted):
        found = target
    return run.sites.from_first_of_machine(_WHAT, found)
