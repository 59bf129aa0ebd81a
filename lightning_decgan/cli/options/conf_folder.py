"""Finds the folder `conf/`, which holds the Hydra files of `decgan train`."""

from __future__ import annotations

from pathlib import Path


def config_dir() -> Path:
    """Return `lightning_decgan/conf` of an installed package, or `conf` beside the package in a checkout."""
    package = Path(__file__).resolve().parents[2]
    return next(folder for folder in (package / "conf", package.parent / "conf") if folder.is_dir())


def options_of(group: str) -> list[str]:
    """Return the names of a group's options."""
    return sorted(path.stem for path in (config_dir() / group).glob("*.yaml"))
