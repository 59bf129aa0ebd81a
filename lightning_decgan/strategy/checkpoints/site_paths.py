"""Lets workers speak of checkpoints without their paths, so that a site with `data="own"` keeps its own folders.

Between such sites a file is called `<folder 0>/last.ckpt`, after the number of its `ModelCheckpoint`. Whatever name
another machine sends, it stands for a checkpoint file inside a folder that this machine's script has chosen.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from lightning_decgan.compat.lightning_api import ModelCheckpoint
from lightning_decgan.strategy.fit_state import Run

_NAME = re.compile(r"<folder (\d+|\?)>/?(.*)", re.DOTALL)
_PATHS_OF_SAVERS = ("best_model_path", "kth_best_model_path", "last_model_path", "_last_checkpoint_saved")


def public_name(run: Run, path: Any) -> Any:
    """Return what other workers are told in place of a checkpoint's path."""
    if not path or not run.is_connected or not run.sites.has_own_data:
        return path
    for number, saver in enumerate(_savers(run)):
        if saver.dirpath and Path(path).is_relative_to(saver.dirpath):
            return f"<folder {number}>/{Path(path).relative_to(saver.dirpath).as_posix()}"
    return f"<folder ?>/{os.path.basename(path)}"


def own_path(run: Run, name: Any, saver: ModelCheckpoint | None = None) -> Any:
    """Return this worker's path for a checkpoint that another worker has named; `saver` has written it, if known."""
    if not name or not _is_translated(run, name):
        return name
    match = _NAME.fullmatch(str(name))
    number, file = match.groups() if match else ("?", os.path.basename(name))
    savers = {str(index): each for index, each in enumerate(_savers(run))}
    saver = saver or savers.get(number, savers.get("0"))
    folder = saver.dirpath if saver and saver.dirpath else os.path.join(run.trainer.default_root_dir, "checkpoints")
    ending = (saver or ModelCheckpoint).FILE_EXTENSION
    parts = [part for part in re.split(r"[/\\]", file) if part.strip(". ") and not os.path.splitdrive(part)[0]]
    return os.path.join(folder, *parts or ["unnamed"]).removesuffix(ending) + ending


def public_state(run: Run, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a `ModelCheckpoint` as other workers get it."""
    folder = {"dirpath": "<folder ?>"} if "dirpath" in state and run.sites.has_own_data else {}
    return _renamed(state, lambda path: public_name(run, path)) | folder


def own_state(run: Run, state: Mapping[str, Any], saver: ModelCheckpoint) -> dict[str, Any]:
    """Return the state of another worker's `ModelCheckpoint` as this worker's `saver` should load it."""
    folder = {"dirpath": saver.dirpath} if _is_translated(run, state.get("dirpath")) else {}
    return _renamed(state, lambda name: own_path(run, name, saver)) | folder


def _is_translated(run: Run, name: Any) -> bool:
    return run.settings.data == "own" or _NAME.fullmatch(str(name)) is not None


def _renamed(state: Mapping[str, Any], rename: Callable[[Any], Any]) -> dict[str, Any]:
    renamed = {key: rename(value) if key in _PATHS_OF_SAVERS else value for key, value in state.items()}
    if "best_k_models" in state:
        renamed["best_k_models"] = {rename(path): score for path, score in state["best_k_models"].items()}
    return renamed


def _savers(run: Run) -> list[ModelCheckpoint]:
    return [callback for callback in run.trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint)]
