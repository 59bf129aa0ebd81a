"""Finds the samples and the classes in a batch. Where that would be a guess, the error names the method to override."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

IMAGE_KEYS = ("images", "image", "pixel_values", "img")
LABEL_KEYS = ("labels", "label")

_OTHER_CONDITIONS = (
    "For conditions that are no classes, such as attributes or embeddings, override generator_input(self, batch) to"
    " return them, and discriminator_input(self, samples, inputs) to pass them on"
)


def described(value: Any) -> str:
    """A batch or a part of one, as an error message names it."""
    if isinstance(value, Tensor):
        return f"{value.dtype} of shape {tuple(value.shape)}"
    if isinstance(value, Mapping):
        return f"{type(value).__name__} with the keys {', '.join(map(repr, value))}"
    return type(value).__name__


def real_samples(batch: Any, must_be_images: bool, has_inputs: bool = False) -> Tensor:
    """The samples of a batch: the batch itself, the first element of a sequence, or an entry of a dict.

    Of a dict it is the one entry that is named like images, or else the only one that can be samples. If the batch
    ``has_inputs`` for the generator, a name decides nothing: "image" may be the input or the target.

    Example:
        >>> real_samples({"id": torch.arange(4), "rows": torch.zeros(4, 3)}, must_be_images=False).shape
        torch.Size([4, 3])
    """
    samples = batch
    if isinstance(batch, Mapping):
        keys = [key for key in IMAGE_KEYS if key in batch and not has_inputs]
        keys = keys or [key for key, value in batch.items() if _can_be_samples(value, must_be_images)]
        samples = batch[keys[0]] if len(keys) == 1 else batch
    elif isinstance(batch, Sequence) and len(batch):
        samples = batch[0]
    if not _can_be_samples(samples, must_be_images):
        wanted = "images (n, C, H, W) in [-1, 1]" if must_be_images else "samples with two or more dimensions (n, ...)"
        raise TypeError(
            f"batch must be floating-point {wanted}, begin with them, or be a dict with one such entry, found"
            f" {described(samples)}: override real_images(self, batch) to return them"
        )
    return samples


def _can_be_samples(value: Any, must_be_images: bool) -> bool:
    is_float = isinstance(value, Tensor) and value.is_floating_point()
    return is_float and (value.ndim == 4 if must_be_images else value.ndim >= 2)


def class_labels(batch: Any, num_classes: int, *, decode_one_hot: bool = False) -> Tensor:
    """The classes of a batch ``(images, labels)``, or of a dict with an entry "label" or "labels".

    ``decode_one_hot`` is for networks that are known to take class numbers. On a GPU, where looking takes time, torch
    checks the range of the labels.
    """
    labels = None
    if isinstance(batch, Mapping):
        keys = [key for key in LABEL_KEYS if key in batch]
        labels = batch[keys[0]] if len(keys) == 1 else batch
    elif isinstance(batch, Sequence) and len(batch) > 1:
        labels = batch[1]
    if isinstance(labels, Tensor) and labels.shape[1:] == (1,) and not labels.is_floating_point():
        labels = labels[:, 0]
    elif isinstance(labels, Tensor) and labels.shape[1:] == (num_classes,) and decode_one_hot:
        labels = _decoded(labels)
    if not isinstance(labels, Tensor) or labels.ndim != 1 or labels.is_floating_point():
        raise TypeError(
            "batch must be (images, labels) with integer labels (n,) for conditional networks, or a dict with such a"
            f" 'label', found {described(labels)} for labels: override real_labels(self, batch) to return the class"
            f" numbers, by .long() or for one-hot vectors by .argmax(1). {_OTHER_CONDITIONS}"
        )
    if labels.device.type == "cpu" and not bool(((labels >= 0) & (labels < num_classes)).all()):
        raise ValueError(f"labels must be from 0 to {num_classes - 1}, found {labels.min()} to {labels.max()}")
    return labels.long()


def _decoded(vectors: Tensor) -> Tensor:
    """The class numbers of one-hot vectors. On a GPU any other vector gets a number that is out of range."""
    is_one_hot = ((vectors == 1).sum(1) == 1) & ((vectors != 0).sum(1) == 1)
    if vectors.device.type == "cpu" and not bool(is_one_hot.all()):
        found = vectors[~is_one_hot][0].tolist()
        raise ValueError(f"labels must be class numbers or one-hot vectors, found {found}. {_OTHER_CONDITIONS}")
    return torch.where(is_one_hot, (vectors == 1).int().argmax(1), vectors.shape[1])


def check_inputs(inputs: Any, count: int) -> Tensor:
    """Return what ``generator_input`` has returned, if it is one input for each of ``count`` real samples."""
    if not isinstance(inputs, Tensor) or inputs.shape[:1] != (count,):
        raise TypeError(f"generator_input must return a tensor ({count}, ...), found {described(inputs)}")
    return inputs
