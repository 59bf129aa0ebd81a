"""`decgan evaluate` scores an old run, or its exported generator, on the images that the run has held back."""

from __future__ import annotations

from typing import Any

import torch

from lightning_decgan.cli.checkpoint import EmbedConfig, TrainedModel
from lightning_decgan.cli.commands import evaluate
from lightning_decgan.legacy import restore, split
from lightning_decgan.legacy.restore import Function


def _content(trained: TrainedModel) -> dict[str, Any]:
    return torch.load(trained.path, map_location="cpu", weights_only=True, mmap=True)


@restore.around(evaluate, "_load_data")
def _load_data(load: Function, arguments: Any, trained: TrainedModel) -> Any:
    content, options = _content(trained), trained.config["data"]
    reader = split.reader_in(content)
    options.update(split.options_with(reader, options) | split.spelling_of(content, options))
    data = load(arguments, trained)
    split.keep(data, reader, "fit")
    return data


@restore.around(TrainedModel, "without_training")
def _export(export: Function, self: TrainedModel) -> dict[str, Any]:
    content = _content(self)
    return export(self) | {split.KEY: split.reader_in(content), split.MERGES_KEY: content.get(split.MERGES_KEY, False)}


@restore.around(EmbedConfig, "on_save_checkpoint")
def _save(save: Function, self: EmbedConfig, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
    """Also for a module of the user's own. An old checkpoint is one without this note."""
    save(self, trainer, pl_module, checkpoint)
    if trainer is not None:
        split.save(trainer, checkpoint)
