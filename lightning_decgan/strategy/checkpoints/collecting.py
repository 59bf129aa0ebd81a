"""Brings the checkpoints that other machines have written to the first worker, when the training ends."""

from __future__ import annotations

import logging
import math
import os

from lightning_decgan.compat.lightning_api import ModelCheckpoint, rank_zero_warn
from lightning_decgan.strategy.checkpoints.catalog import Catalog
from lightning_decgan.strategy.checkpoints.sending import StaysAtSite, ensure_local
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.utils.files import stamp_of

_log = logging.getLogger("lightning_decgan")

_FURTHER_FILES_SECONDS = 60.0


def bring_to_first(run: Run, files: Files, catalog: Catalog) -> None:
    """Copy the kept checkpoints that other machines have written to the first worker. All must call this.

    The best and the last one are always copied, and further ones as long as that takes a minute in all.
    """
    savers = [each for each in run.trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)]
    named = {path for saver in savers for path in (saver.best_model_path, saver.last_model_path) if path}
    paths = [(path, path in named) for path in sorted(named.union(*(saver.best_k_models for saver in savers)))]
    is_private = any(run.gather_values(catalog.is_private, "the end of the training"))
    if is_private:
        saved = ((catalog.saved_as.get(path, ""), is_named) for path, is_named in paths)
        paths = [(catalog[file].mark, is_named) for file, is_named in saved if catalog[file].mark]
    seconds_left = _FURTHER_FILES_SECONDS
    for path_or_mark, is_named in run.gather_values(paths, "the end of the training")[0]:
        local_path = catalog.file_of(path_or_mark) if is_private else files.place(path_or_mark)
        seconds, host = (0.0, "") if is_named else _way_to_first(run, local_path)
        if seconds > seconds_left:
            text = "%s stays on the machine %s, as sending it to the first machine would take %.0f s"
            _log.warning(text, os.path.basename(local_path) or "a checkpoint", host, seconds)
            continue
        seconds_left -= seconds
        try:
            ensure_local(local_path, run, is_wanted=run.peers.world.is_first)
        except StaysAtSite as error:
            rank_zero_warn(str(error))


def _way_to_first(run: Run, file: str) -> tuple[float, str]:
    """Return how long a file would take to the first worker if that lacks it, and a host that has it."""
    speed = run.engine.roster.line_speed() if run.engine else None
    report = (
        stamp_of(file)[:1],
        run.peers.mesh.members.own.endpoint.host,
        speed.bytes_a_second if speed else math.inf,
    )
    sizes, hosts, rates = zip(*run.gather_values(report, "the end of the training"), strict=True)
    if sizes[0] or not any(sizes):
        return 0.0, ""
    (size_bytes,), host = max(zip(sizes, hosts, strict=True))
    return size_bytes / rates[0], host
