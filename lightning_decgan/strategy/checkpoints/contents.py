"""Recognises checkpoints that hold the same model, so that a machine that has one of them needs no other."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.model.edits import fingerprints


class Content(NamedTuple):
    """What a worker knows of a checkpoint.

    Attributes:
        step: the step at which it was saved.
        weights: the fingerprints of its weights; empty if the file has another worker's own model.
        is_here: whether this worker has written it.
    """

    step: int
    weights: dict[str, Any]
    is_here: bool

    @classmethod
    def of(cls, checkpoint: Mapping[str, Any], step: int, is_here: bool) -> Content:
        """Describe a checkpoint that is being saved."""
        state = checkpoint.get("state_dict") or {}
        return cls(step, fingerprints({name: value for name, value in state.items() if _is_plain(value)}), is_here)


def own_file_like(file: str, contents: Mapping[str, Content]) -> str:
    """Return a file that this worker has written with the same model as `file`, or "" if there is none."""
    wanted = contents.get(os.path.realpath(file))
    if wanted is None or not wanted.weights:
        return ""
    alike = (path for path, content in contents.items() if content == wanted._replace(is_here=True))
    return next(filter(os.path.isfile, alike), "")


def _is_plain(value: Any) -> bool:
    return type(value) is Tensor and value.layout == torch.strided and value.is_floating_point() and not value.is_meta
