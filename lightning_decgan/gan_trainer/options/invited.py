"""The command that `decgan run train` prints for the machines that it invites."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from lightning_decgan.gan_trainer.options.parse import parse
from lightning_decgan.gan_trainer.runs.folder import run_folder, typed_options

_TYPED_EVERYWHERE = re.compile(r"\+*(data(\..+)?|experiment|num_classes|(model|optim|strategy|topology)\b.*\._target_)")


def words_for_others(words: Sequence[str]) -> list[str]:
    """Return the words behind `train` with which another machine joins a run that was started with these.

    That machine does not have the checkpoint from which a run starts. It gets the weights and most options from the
    run, and types only how to find the data, and the Python classes that it does not take from another machine.

    Example:
        >>> words_for_others(["photos", "steps=500"]), words_for_others(["photos", "ckpt_path=a.ckpt", "steps=+500"])
        (['photos', 'steps=500'], ['data=photos'])
    """
    line = parse(words)
    typed = line.typed
    if not typed.keys() & {"resume", "ckpt_path", "init_from"}:
        return [*words]
    if run := line.path("resume"):
        earlier = typed_options(run_folder(Path(run)))
        typed = ({"data": "FOLDER"} if earlier is None else earlier) | typed
    return [f"{key}={value}" for key, value in typed.items() if _TYPED_EVERYWHERE.fullmatch(key)]
