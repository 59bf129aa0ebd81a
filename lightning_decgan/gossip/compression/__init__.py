"""Codecs, which make the messages between two neighbours smaller and still preserve the mean of the two exactly.

To add one, write a module with a `Compression` and its `Codec`; list it below to give it a name.
"""

from __future__ import annotations

from typing import cast

from lightning_decgan.gossip.compression.auto import Auto
from lightning_decgan.gossip.compression.base import Codec, Compression
from lightning_decgan.gossip.compression.bfloat16 import BFloat16
from lightning_decgan.gossip.compression.exact import Exact
from lightning_decgan.gossip.compression.int8 import Int8
from lightning_decgan.gossip.compression.power_gossip import PowerGossip
from lightning_decgan.gossip.compression.sparse import Sparse

__all__ = [
    "Auto",
    "BFloat16",
    "Codec",
    "Compression",
    "Exact",
    "Int8",
    "PowerGossip",
    "Sparse",
    "build_compression",
]

_NAMES = {
    "auto": Auto,
    "exact": Exact,
    "sparse": Sparse,
    "bfloat16": BFloat16,
    "int8": Int8,
    "power_gossip": PowerGossip,
}


def build_compression(spec: str | Compression | None) -> Compression | None:
    """Make the compression that a user asked for.

    Args:
        spec: a name, an object such as `PowerGossip(rank=2)` or one of your own, or `None`: the run chooses.

    Raises:
        ValueError, TypeError: it is none of these.

    Example:
        >>> build_compression("int8")
        Int8(block=256)
    """
    if isinstance(spec, str) and spec in _NAMES:
        return cast(Compression, _NAMES[spec]())
    if spec is None or (hasattr(spec, "codec") and not isinstance(spec, type)):
        return cast("Compression | None", spec)
    raise (ValueError if isinstance(spec, str) else TypeError)(
        f"compression must be None, {', '.join(map(repr, _NAMES))} or an object such as PowerGossip(rank=2), found"
        f" {spec!r}"
    )
