"""`decgan train` goes on from an old checkpoint with the networks and the images that it was trained with."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

import torch
from omegaconf import DictConfig, open_dict

from lightning_decgan.cli import build
from lightning_decgan.gan import R3GANDiscriminator
from lightning_decgan.legacy import restore, split
from lightning_decgan.legacy.r3gan import halve_as_in
from lightning_decgan.legacy.restore import Function


def _content(config: DictConfig) -> dict[str, Any]:
    with suppress(Exception):  # there is no checkpoint, or the command will refuse it
        return dict(torch.load(config.ckpt_path, map_location="cpu", weights_only=True, mmap=True))
    return {}


@restore.around(build, "make_run")
def _make_run(make: Function, config: DictConfig, offer: Any = None, typed: Any = None) -> Any:
    if config.get("ckpt_path") is not None:
        content = _content(config)
        with open_dict(config):
            config.data.update(split.spelling_of(content, config.data))
            if not os.path.isfile(str(config.data.get("root"))):  # archives are new
                config.data.update(split.options_with(split.reader_in(content), config.data))
    return make(config, offer, typed)


@restore.around(build, "_check_model")
def _check_model(check: Function, config: DictConfig, model: Any, datamodule: Any) -> None:
    for name, network in list(model.named_modules()):
        if isinstance(network, R3GANDiscriminator) and config.ckpt_path is not None:
            halve_as_in(_content(config)["state_dict"], f"{name}.", network)
    check(config, model, datamodule)
