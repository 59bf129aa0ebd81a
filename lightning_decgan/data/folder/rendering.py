"""From a picture to the square that the networks get: upright, opaque, 8 bits, sRGB."""

from __future__ import annotations

import io
import math
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from PIL import ExifTags, Image, ImageCms, ImageOps

from lightning_decgan.data.folder.decoding import LARGE_PIXELS, Picture

_STRIP_PIXELS = 2**22


class Look(NamedTuple):
    """What a file does not say, and all files of a folder have in common.

    Attributes:
        value_range: The numbers of a deep picture that are black and white.
        background: The colour under transparent pixels.
    """

    value_range: tuple[float, float] | None = None
    background: str = "white"


def square(picture: Picture, image_size: int, look: Look) -> Image.Image:
    """The largest centred square, resized; its mode is "L" or "RGB"."""
    pixels = picture.pixels
    width, height = pixels.size if isinstance(pixels, Image.Image) else pixels.shape[1::-1]
    if width * height <= _STRIP_PIXELS:
        image = _opaque(picture, pixels, look)
    else:  # in strips, and shrunk if it is large: each conversion makes a copy
        factor = math.ceil(math.sqrt(width * height / LARGE_PIXELS))
        rows = factor * math.ceil(_STRIP_PIXELS / width / factor)
        for top in range(0, height, rows):
            end = min(top + rows, height)
            part = pixels.crop((0, top, width, end)) if isinstance(pixels, Image.Image) else pixels[top:end]
            strip = _opaque(picture, part, look).reduce(factor)
            if not top:
                image = Image.new(strip.mode, (strip.width, math.ceil(height / factor)))
            image.paste(strip, (0, top // factor))
    if isinstance(picture.orientation, int) and picture.orientation > 1:
        image = _upright(image, picture.orientation)
    if image.size != (image_size, image_size):
        image = ImageOps.fit(image, (image_size, image_size), method=Image.Resampling.BICUBIC)
    if isinstance(picture.profile, bytes) and (transform := _to_srgb(picture.profile, image.mode)):
        return transform.apply(image)
    return image.convert("RGB") if image.mode == "CMYK" else image


def has_alpha(picture: Picture) -> bool:
    """Whether some pixels may be transparent."""
    pixels = picture.pixels
    return pixels.has_transparency_data if isinstance(pixels, Image.Image) else pixels.shape[2] in (2, 4)


def colours(values: np.ndarray) -> np.ndarray:
    """The numbers of a deep picture without its alpha."""
    return values[:, :, : 1 if values.shape[2] < 3 else 3]


def to_bytes(image: Image.Image, channels: int) -> bytes:
    """The pixels of a square as ``(channels, h, w)``."""
    planes = image.convert("L" if channels == 1 else "RGB").split()
    return b"".join(plane.tobytes() for plane in planes)


def _upright(image: Image.Image, orientation: int) -> Image.Image:
    bare = image.copy()
    bare.info.clear()  # Pillow would write the other metadata anew, and fail at an odd value
    bare.getexif()[ExifTags.Base.Orientation] = orientation
    ImageOps.exif_transpose(bare, in_place=True)
    return bare


def _opaque(picture: Picture, pixels: Image.Image | np.ndarray, look: Look) -> Image.Image:
    image = pixels if isinstance(pixels, Image.Image) else _eight_bits(picture, pixels, look)
    if image.has_transparency_data:
        ground = Image.new("RGBA", image.size, look.background)
        return Image.alpha_composite(ground, image.convert("RGBA")).convert("RGB")
    return image if image.mode in ("L", "RGB", "CMYK") else image.convert("L" if image.mode == "1" else "RGB")


def _eight_bits(picture: Picture, values: np.ndarray, look: Look) -> Image.Image:
    assert look.value_range is not None
    low, high = look.value_range
    scaled = np.nan_to_num((colours(values).astype(np.float64) - low) / (high - low), copy=False)  # NaN is black
    if has_alpha(picture):
        alpha = values[:, :, -1:] / (1 if values.dtype.kind == "f" else np.iinfo(values.dtype).max)
        scaled = scaled / alpha.clip(1e-9) if picture.is_premultiplied else scaled
    scaled = 1 - scaled if picture.is_negative else scaled
    scaled = np.concatenate([scaled, alpha], 2) if has_alpha(picture) else scaled
    pixels = (scaled.clip(0, 1) * 255).round().astype(np.uint8)
    return Image.fromarray(pixels[:, :, 0] if pixels.shape[2] == 1 else pixels)


@lru_cache(maxsize=8)
def _to_srgb(profile: bytes, mode: str) -> Any:
    """None for a profile that is damaged, or is not for this mode: viewers pass over those too."""
    try:
        return ImageCms.buildTransform(io.BytesIO(profile), ImageCms.createProfile("sRGB"), mode, "RGB")
    except ImageCms.PyCMSError:
        return None
