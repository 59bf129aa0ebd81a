"""Finds the folder `conf/`, which holds the Hydra files of `decgan train` and the methods of `decgan compare`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf


def config_dir() -> Path:
    """Return `lightning_decgan/conf` of an installed package, or `conf` beside the package in a checkout."""
    package = Path(__file__).resolve().parents[1]
    return next(folder for folder in (package / "conf", package.parent / "conf") if folder.is_dir())


def options_of(group: str) -> list[str]:
    """Return the names of a group's options."""
    return sorted(path.stem for path in (config_dir() / group).glob("*.yaml"))


def preset(group: str, name: str) -> DictConfig:
    """Return an option of a group, merged with the other options of that group that it builds on."""
    own: Any = OmegaConf.load(config_dir() / group / f"{name}.yaml")
    bases = [preset(group, base) for base in own.pop("defaults", []) if base in options_of(group)]
    return OmegaConf.merge(*bases, own)  # type: ignore[return-value]


def defaults() -> Any:
    """Return the content of `train.yaml`."""
    return OmegaConf.load(config_dir() / "train.yaml")


def top_level_keys() -> set[str]:
    """Return the keys without a dot that a command line can set: values, groups, and those that data sets add."""
    groups = {path.name for path in config_dir().iterdir() if path.is_dir()}
    return {*defaults(), *groups, "image_size", "channels", "class_slots", "resume"}
