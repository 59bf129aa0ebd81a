"""Which images are held back for validation."""

from __future__ import annotations

import hashlib
import os
import warnings
from typing import Any

import numpy as np
import torch


def hold_back(images: Any, count: int, seed: int) -> np.ndarray:
    """Choose so many images of a data set, and return for each image whether it is one of them.

    If the data set has ``paths``, they decide, so that files keep their part when there are more of them. If it has
    ``twins``, for each image the index of its original, twins stay together; a few images less may then be held back.
    """
    if (paths := getattr(images, "paths", None)) is None:
        order = torch.randperm(len(images), generator=torch.Generator().manual_seed(seed), device="cpu").numpy()
    else:
        keys = (hashlib.sha256(os.fsencode(f"{seed}/{path}")).digest() for path in paths)
        order = np.fromiter(keys, "S32", len(paths)).argsort(kind="stable")
    is_held_back = np.zeros(len(images), bool)
    if (twins := getattr(images, "twins", None)) is not None:
        sizes, room = np.bincount(twins, minlength=len(images)), count
        for index in order[sizes[order] > 0]:
            if sizes[index] <= room:
                is_held_back[index], room = True, room - sizes[index]
        if room < count:
            return is_held_back[twins]
        warnings.warn("every image has so many twins that some of the validation images are trained on", stacklevel=2)
    is_held_back[order[:count]] = True
    return is_held_back
