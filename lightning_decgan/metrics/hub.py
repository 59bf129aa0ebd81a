"""Vision models of the Hugging Face hub as feature networks: for images that no classifier was trained on."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_decgan.metrics.inception import ExtractorFeatures

_FILES = "config.json", "model.safetensors", "preprocessor_config.json"


class _HubModel(nn.Module):
    mean: Tensor
    deviation: Tensor

    def __init__(self, model: nn.Module, side: int, mean: tuple[float, ...], deviation: tuple[float, ...]) -> None:
        super().__init__()
        self.model, self._side = model, side
        self.register_buffer("mean", torch.tensor(mean, device=None).view(3, 1, 1))
        self.register_buffer("deviation", torch.tensor(deviation, device=None).view(3, 1, 1))

    def forward(self, pixels: Tensor) -> tuple[Tensor]:
        """Maps uint8 images (n, 3, h, w) to their features."""
        images = functional.interpolate(pixels / 255, (self._side, self._side), mode="bicubic", antialias=True)
        return (self.model((images.clamp(0, 1) - self.mean) / self.deviation).pooler_output.flatten(1),)


def hub_features(name: str = "facebook/dinov2-small") -> ExtractorFeatures:
    """Load a vision model of the Hugging Face hub, whose ``pooler_output`` are the features. It needs transformers.

    Args:
        name: ``owner/model``, or a folder with one. It is downloaded once. Only safetensors are read, and no code.

    Example:
        >>> hub_features("facebook/dinov2-small").num_features  # doctest: +SKIP
        384

    Source: Stein et al. 2023, arXiv:2306.04675.
    """
    try:
        import transformers
        from huggingface_hub import try_to_load_from_cache
    except ImportError as error:
        raise ImportError(
            f"features of {name} need transformers ({error}): pip install 'lightning-decgan[hub]'"
        ) from error
    try:
        # Behind some firewalls the hub never answers. transformers would wait for it, even for what is here already.
        found = [try_to_load_from_cache(name, file) for file in _FILES if not Path(name).is_dir()]
        is_here = all(isinstance(path, str) for path in found)
        model, loaded = transformers.AutoModel.from_pretrained(
            name,
            use_safetensors=True,
            trust_remote_code=False,
            local_files_only=is_here,
            output_loading_info=True,
            dtype=torch.float32,
        )
        if loaded["missing_keys"]:  # they would be random numbers
            raise ValueError(f"it has no weights for {min(loaded['missing_keys'])}")
        images = transformers.AutoImageProcessor.from_pretrained(
            name, trust_remote_code=False, local_files_only=is_here
        )
    except Exception as error:  # a network has errors of its own
        reason = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise ValueError(
            f"features must be a vision model of the Hugging Face hub, found {name!r} ({reason}); without a network,"
            " name a folder with one"
        ) from error
    size = getattr(images, "crop_size", None) or images.size
    model = getattr(model, "vision_model", model)  # of a model of images and texts
    side = size.get("height") or size.get("shortest_edge")  # in transformers 5.0 it is a plain dict
    network = _HubModel(model, side, images.image_mean, images.image_std)
    return ExtractorFeatures(network, Path(name).name)
