"""The first three stages of a pretrained ResNet-18 (He et al. 2016, arXiv:1512.03385), as a function of images."""

from __future__ import annotations

import hashlib
from functools import cache

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from lightning_decgan.gan.networks.memory_format import channels_last
from lightning_decgan.utils.checksum import checksum

WIDTHS = (64, 128, 256)
MIXED_WIDTH = 64
_ON_THE_HUB = "timm/resnet18.a1_in1k", "model.safetensors"
_MEAN, _DEVIATION = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)  # of ImageNet, in [0, 1]
_BLOCKS = [f"layer{stage}.{block}" for stage in (1, 2, 3) for block in (0, 1)]
_NORMS = {
    "conv1": "bn1",
    **{f"{block}.conv{place}": f"{block}.bn{place}" for block in _BLOCKS for place in (1, 2)},
    **{f"layer{stage}.0.downsample.0": f"layer{stage}.0.downsample.1" for stage in (2, 3)},
}


def feature_maps(images: Tensor, file: str | None) -> list[Tensor]:
    """The output of each stage, for colour images in [-1, 1]; `file` has the weights, or else the hub."""
    layers = _layers(file, images.device, images.dtype)

    def convolve(name: str, maps: Tensor, stride: int = 1) -> Tensor:
        weight, bias = layers[name]
        return F.conv2d(maps, weight, bias, stride, weight.shape[-1] // 2)

    mean, deviation = layers["images"]
    maps = channels_last(((images + 1) / 2 - mean) / deviation)
    outputs = [F.max_pool2d(F.relu(convolve("conv1", maps, 2)), 3, 2, 1)]
    for block in _BLOCKS:
        maps, halves = outputs[-1], f"{block}.downsample.0" in layers
        inner = convolve(f"{block}.conv2", F.relu(convolve(f"{block}.conv1", maps, 1 + halves)))
        outputs.append(F.relu(inner + (convolve(f"{block}.downsample.0", maps, 2) if halves else maps)))
    return outputs[2::2]


class ResNetFeatures(nn.Module):
    """A feature network for scores of small colour photographs: the channel means of ResNet-18's third stage.

    Images are enlarged to twice their side first. It is far cheaper than Inception, and its scores are no FID.

    Args:
        file: the weights of ResNet-18; by default they are downloaded once.
    """

    name, num_features = "resnet18", 256

    def __init__(self, file: str | None = None) -> None:
        super().__init__()
        self.file = file
        digest_weights(file)  # reads them now, before any worker starts

    def forward(self, images: Tensor) -> Tensor:
        """Map images in [-1, 1] to their features."""
        enlarged = F.interpolate(images.expand(-1, 3, -1, -1), scale_factor=2, mode="bilinear")
        return feature_maps(enlarged, self.file)[-1].mean((2, 3))


@cache
def digest_weights(file: str | None) -> str:
    """Return a hash of the weights that `feature_maps` uses. Their file's name and its other tensors do not count."""
    used = (*_NORMS, *_NORMS.values())
    tensors = sorted(item for item in _read(file).items() if item[0].rpartition(".")[0] in used)
    checksums = [checksum(tensor.float()) for _, tensor in tensors if tensor.is_floating_point()]
    return hashlib.sha256("".join(checksums).encode()).hexdigest()[:16]


def mix(maps: list[Tensor]) -> list[Tensor]:
    """Mix the channels of each stage at random, and add the deeper stages to it (arXiv:2111.01007, section 3.2).

    A discriminator would otherwise look at a few of the features and ignore the rest.
    """
    mixed = [F.conv2d(each, _mixer(each.shape[1], each.device, each.dtype)) for each in maps]
    for stage in reversed(range(len(mixed) - 1)):
        mixed[stage] = mixed[stage] + F.interpolate(mixed[stage + 1], scale_factor=2, mode="bilinear")
    return mixed


@torch.compiler.disable
@cache
@torch.inference_mode(False)
def _mixer(features: int, device: torch.device, dtype: torch.dtype) -> Tensor:
    # These weights are neither sent nor saved, so they come from the one generator whose numbers NumPy never changes.
    weight = np.random.RandomState(features).normal(0, (2 / features) ** 0.5, (MIXED_WIDTH, features, 1, 1))
    return torch.from_numpy(weight).to(device, dtype)


@torch.compiler.disable
@cache
@torch.inference_mode(False)  # the first call may be a validation's, whose tensors no training could use
def _layers(file: str | None, device: torch.device, dtype: torch.dtype) -> dict[str, list[Tensor]]:
    """Weight and bias of each convolution, with its batch normalisation folded in."""
    found = _read(file)
    layers = {"images": [torch.tensor(each, device="cpu").view(3, 1, 1) for each in (_MEAN, _DEVIATION)]}
    try:
        for name, norm in _NORMS.items():
            gain = found[f"{norm}.weight"] * (found[f"{norm}.running_var"] + 1e-5).rsqrt()
            weight = (found[f"{name}.weight"] * gain.view(-1, 1, 1, 1)).contiguous(memory_format=torch.channels_last)
            layers[name] = [weight, found[f"{norm}.bias"] - gain * found[f"{norm}.running_mean"]]
    except KeyError as missing:
        raise ValueError(f"weights must be a file with a ResNet-18, found {file} without {missing}") from None
    if layers["layer1.0.conv1"][0].shape != (64, 64, 3, 3) or "layer1.2.conv1.weight" in found:
        raise ValueError(f"weights must be a file with a ResNet-18, found another ResNet in {file}")
    return {name: [each.to(device, dtype) for each in pair] for name, pair in layers.items()}


def _read(file: str | None) -> dict[str, Tensor]:
    from safetensors.torch import load_file

    try:
        return load_file(file or _download())
    except Exception as error:  # a network has errors of its own
        cause = error.__cause__ or error  # the hub's own message is the same for all failures of a connection
        reason = (str(cause).strip() or type(cause).__name__).splitlines()[0]
        raise ValueError(
            f"weights must be a .safetensors file with a ResNet-18, or None to download {_ON_THE_HUB[0]}, found"
            f" {file} ({reason})"
        ) from cause


def _download() -> str:
    """Return the path of the hub's file on this machine."""
    import huggingface_hub as hub

    if isinstance(cached := hub.try_to_load_from_cache(*_ON_THE_HUB), str):  # the hub may never answer
        return cached
    return hub.hf_hub_download(*_ON_THE_HUB)
