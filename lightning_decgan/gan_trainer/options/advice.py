"""Writes the commands that a refusal or a warning of `decgan train` recommends. Each works as it is printed."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from lightning_decgan.cli.conf_folder import options_of
from lightning_decgan.gan_trainer.runs.folder import run_folder, typed_options
from lightning_decgan.launch.invitation import is_open_run

_FOLDERS = "hydra.run.dir", "run_dir"  # each command needs a new one
_OF_AN_EARLIER_RUN = "resume", "ckpt_path", "init_from", "data.class_order"


@dataclass(frozen=True)
class Advice:
    """Commands that keep what the user has typed.

    Attributes:
        typed: the options of this command line, and its flags that name config files.
        earlier: those of the runs that it goes on from, as far as their folders are still there.
        root: the folder of images, if the run trains on one.
    """

    typed: Mapping[str, str]
    earlier: Mapping[str, str] = field(default_factory=dict)
    root: str | None = None

    @classmethod
    def of(cls, typed: Mapping[str, str], checkpoint: str | None, data: Any) -> Advice:
        """Make the advice for a command with these options, this `ckpt_path`, and this section `data`."""
        earlier = typed_options(run_folder(Path(checkpoint))) if checkpoint else None
        return cls(typed, earlier or {}, str(data.get("root")) if is_folder(data) else None)

    @property
    def has_recipe(self) -> bool:
        """Whether the first run is known to have had its options chosen for a folder."""
        data = {**self.earlier, **self.typed}.get("data")
        return self.root is not None and data is not None and not _is_data_set(data)

    def again(self, changes: Mapping[str, Any] = {}, without: Collection[str] = ()) -> str:
        """Return this command with some options changed or left out."""
        return _command({key: value for key, value in self.typed.items() if key not in without} | dict(changes))

    def new_run(self, changes: Mapping[str, Any] = {}, without: Collection[str] = ()) -> str:
        """Return a command that begins anew, with the options of the first run and those that were typed since."""
        options = {**(self.earlier if "resume" in self.typed else {}), **self.typed}
        options = {key: value for key, value in options.items() if key not in (*_OF_AN_EARLIER_RUN, *without)}
        if "steps" in options:
            options["steps"] = options["steps"].lstrip("+")
        if self.root is not None and (_is_data_set(options.get("data", "")) or "experiment" in options):
            options["data.root"] = self.root
        elif self.root is not None:
            options = {"data": self.root} | {key: options[key] for key in options if key not in ("data", "data.root")}
        return _command(options | dict(changes))


def is_folder(data: Any) -> bool:
    """Whether the section `data` names this package's DataModule for a folder of images."""
    return fnmatchcase(str(data.get("_target_")), "lightning_decgan.*.ImageFolderDataModule")


def resume_command(checkpoint: str | Path, changes: Mapping[str, Any] = {}) -> str:
    """Return the command that goes on from a checkpoint or a run's folder, with that run's options."""
    return _command({"resume": checkpoint, **changes})


def _is_data_set(name: str) -> bool:
    return name in options_of("data")


def _command(options: Mapping[str, Any]) -> str:
    words = [key if key.startswith("~") else f"{key}={value}" for key, value in options.items() if key not in _FOLDERS]
    words.sort(key=lambda word: not word.startswith("-"))  # Hydra wants its options side by side
    return shlex.join(["decgan", *["run"] * is_open_run(), "train", *words])
