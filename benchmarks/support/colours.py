"""Counts the images that show a colour, so that a generator's colours can be compared with the real ones."""

from __future__ import annotations

import torch
from torch import Tensor

HUES = {"red or orange": (330, 30), "yellow": (30, 65), "blue or purple": (200, 330)}
"""In degrees. Green is left out, since nearly every photograph of a plant has it."""

_LEAST_CHROMA, _LEAST_AREA = 0.2, 0.1


def shares(pixels: Tensor) -> list[int]:
    """Return for each of `HUES` the percentage of these uint8 images in which it covers a tenth of the middle.

    Example:
        >>> red, blue, grey = torch.tensor([[200, 0, 0], [0, 0, 200], [90, 90, 99]]).view(3, 3, 1, 1)
        >>> shares(torch.stack([red, blue, blue, grey]).expand(4, 3, 8, 8))
        [25, 0, 50]
    """
    margin = 3 * pixels.shape[-1] // 16
    middle = pixels[..., margin:-margin, margin:-margin] / 255
    red, green, blue = middle.unbind(1)
    hue = torch.atan2(3**0.5 * (green - blue), 2 * red - green - blue).rad2deg()
    is_coloured = middle.amax(1) - middle.amin(1) > _LEAST_CHROMA
    found = []
    for first, last in HUES.values():
        has_hue = is_coloured & ((hue - first) % 360 < (last - first) % 360)
        found.append(round(100 * float((has_hue.float().mean((1, 2)) > _LEAST_AREA).float().mean())))
    return found
