"""Reads the options that a checkpoint of `decgan train` carries, without running any code that they name."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import torch
import yaml  # type: ignore[import-untyped]

from lightning_decgan.gan_trainer.runs.folder import SMALL_GENERATOR, leaves
from lightning_decgan.gan_trainer.runs.migration import upgrade
from lightning_decgan.gan_trainer.runs.trust import TRUSTED_PACKAGES, is_trusted
from lightning_decgan.peers.protocols.objects import warn_of_old_torch
from lightning_decgan.utils.damage import DAMAGED, is_damaged_file
from lightning_decgan.utils.errors import UsageError, as_usage_error, one_line

# What `decgan train` adds to a checkpoint. `image_record.py` has one more entry.
KEY = "decgan"  # the options of the model and the data, as YAML
VERSION_KEY = "decgan_version"
SPLIT_KEY = "decgan_split"  # a digest of which images were held back
CLASSES_KEY = "decgan_classes"  # their names
TABLE_KEY = "decgan_class_table"  # the classes of all sites
SITE_KEY = "decgan_site"  # the name of the site that has written the file


def read_checkpoint(path: Path, trust_targets: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the content of a checkpoint of `decgan train`, and its options; raises a UsageError if it is none."""
    if path.suffix.lower() in (".onnx", ".pt2"):
        raise UsageError(f"{path} is for other programs; for this one: decgan export RUN -o generator.ckpt")
    check_whole(path)
    if path != SMALL_GENERATOR:
        warn_of_old_torch()
    try:
        content = torch.load(path, map_location="cpu", weights_only=True)
    except Exception as error:  # bytes that are no checkpoint can raise anything
        reason = one_line(error).split(". ")[0]
        raise UsageError(f"{path} cannot be read as a checkpoint of plain tensors and values: {reason}") from error
    if not isinstance(content, dict) or "state_dict" not in content:
        raise _damaged(path)
    if not isinstance(content.get(KEY), str):
        raise UsageError(f"{path} was not written by decgan train; load it in Python with load_from_checkpoint")
    return content, _parse_config(content, path, trust_targets)


def check_whole(path: Path) -> None:
    """Raise a UsageError if a checkpoint is damaged."""
    if is_damaged_file(path):
        raise _damaged(path)


def _damaged(path: Path) -> UsageError:
    """Return the refusal of a damaged file, which names the newest whole checkpoint of the same run."""
    files = path.parent.glob("*.ckpt") if path.parent.name == "checkpoints" else ()
    others = [each for each in files if each.is_file() and each != path and not is_damaged_file(each)]
    whole = max(others, key=os.path.getmtime, default=None)
    return UsageError(f"{path} {DAMAGED}: copy it again{f', or use {whole}' if whole else ''}")


def _parse_config(content: dict[str, Any], path: Path, trust_targets: bool) -> dict[str, Any]:
    """The options that a checkpoint carries, if they name trusted classes only and read nothing of this machine."""
    with as_usage_error(yaml.YAMLError, prefix=f"the options in {path} are not valid YAML: "):
        config = yaml.safe_load(content[KEY])
    if not isinstance(config, dict) or not all(isinstance(config.get(key), dict) for key in ("model", "data")):
        raise UsageError(f"the options in {path} must have the sections 'model' and 'data'")
    with as_usage_error(TypeError, ValueError, prefix=f"the options in {path} are not valid: "):
        upgrade(config, content)
    for where, value in leaves(config):
        if where == "data.root" and isinstance(value, str) and "${" in value:  # a folder may be called so
            config["data"]["root"] = Path(value)
        elif "${" in str(value):  # the text does not tell: YAML can write a dollar as \x24
            raise UsageError(f"the options in {path} must be resolved, found an interpolation")
        if where.rpartition(".")[2] == "_target_" and not trust_targets and not is_trusted(value, where):
            packages = ", ".join(package.rstrip(".") for package in TRUSTED_PACKAGES)
            raise UsageError(
                f"{path} asks to call {value!r} at {where}; only classes of {packages} are made of a checkpoint. If"
                " you trust where the file comes from, add --trust-targets"
            )
    return config
