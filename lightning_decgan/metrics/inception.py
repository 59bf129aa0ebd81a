"""torch-fidelity's feature extractors as feature networks, the published Inception among them.

torch-fidelity is an extra, so it is imported only where it is used.
"""

from __future__ import annotations

import hashlib
import importlib
import socket
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

INCEPTION = "inception-v3-compat"
PUBLISHED_DIGEST = "6726825d"
"""The SHA-256 of the published weights begins so."""


def import_torch_fidelity(module: str = "torch_fidelity") -> Any:
    """Import a module of torch-fidelity, or raise an ImportError that says what to install."""
    try:
        return importlib.import_module(module)
    # torchvision, which it imports, raises a RuntimeError beside a torch that it was not built for
    except (ImportError, RuntimeError, OSError) as error:
        raise ImportError(
            f"torch-fidelity cannot be imported ({error}): pip install 'lightning-decgan[fidelity]', with the"
            f" torchvision that was built for torch {torch.__version__}"
        ) from error


class ExtractorFeatures(nn.Module):
    """A feature extractor of torch-fidelity as a feature network.

    Images are rounded to 256 levels and grey ones become three equal channels, as extractors expect.

    Args:
        extractor: A ``torch_fidelity.FeatureExtractorBase`` of one requested feature, or any module that maps
            ``uint8 (n, 3, h, w)`` to ``(features,)``.
        name: Names the network in tables and files.
        head: Maps features to logits; without it there is no inception score.
        is_inception: Whether it is Inception with the published weights: a Frechet distance is then called FID.

    Example:
        >>> class Mean(nn.Module):
        ...     def forward(self, pixels):
        ...         return (pixels.float().mean(dim=(2, 3)),)
        >>> network = ExtractorFeatures(Mean(), "mean_colour")
        >>> network.num_features, network(torch.zeros(1, 1, 8, 8))
        (3, tensor([[128., 128., 128.]]))
    """

    def __init__(
        self, extractor: nn.Module, name: str, head: nn.Module | None = None, is_inception: bool = False
    ) -> None:
        super().__init__()
        self.extractor = extractor.eval().requires_grad_(False)
        self.name = name
        if head is not None:
            self.head = head
        self.is_inception = is_inception
        self.num_features = self(torch.zeros(1, 3, 32, 32, device=None)).shape[1]

    def forward(self, images: Tensor) -> Tensor:
        """Return the features of images ``(n, 1 or 3, h, w)`` in [-1, 1]."""
        pixels = images.nan_to_num().add(1).mul(127.5).round().to(torch.uint8).expand(-1, 3, -1, -1)
        # Extractors enlarge images, Inception to 299 x 299: a few at a time need less memory.
        return torch.cat([self.extractor(piece.contiguous())[0].float() for piece in pixels.split(32)])


def inception_features(weights: str | Path | None = None) -> ExtractorFeatures:
    """Load Inception v3, the network of the published FID. It needs torch-fidelity.

    Args:
        weights: A file of weights; None downloads the published ones once into ``$TORCH_HOME/hub/checkpoints``. Only
            with those is ``is_inception`` true.

    Example:
        >>> inception_features().name  # doctest: +SKIP
        'inception-v3-compat'

    Source: Szegedy et al., CVPR 2016, with the weights of Heusel et al., NeurIPS 2017.
    """
    module = import_torch_fidelity("torch_fidelity.feature_extractor_inceptionv3")
    path = _published_weights(module.URL_INCEPTION_V3) if weights is None else Path(weights).expanduser()
    with path.open("rb") as file:
        found = hashlib.file_digest(file, "sha256").hexdigest()
    published = found.startswith(PUBLISHED_DIGEST)
    try:
        torch.load(path, map_location="cpu", weights_only=True)  # torch-fidelity would unpickle whatever is in it
        extractor = module.FeatureExtractorInceptionV3(INCEPTION, ["2048"], feature_extractor_weights_path=str(path))
    except Exception as error:  # damaged files raise anything
        raise ValueError(f"weights must be those of {INCEPTION}, found {path} ({type(error).__name__})") from error
    head = nn.Linear(extractor.fc.in_features, extractor.fc.out_features, bias=False).requires_grad_(False)
    head.weight = extractor.fc.weight  # the inception score is defined on logits without bias
    name = INCEPTION if published else f"{INCEPTION}-{found[:8]}"
    return ExtractorFeatures(extractor, name, head, is_inception=published)


def _published_weights(url: str) -> Path:
    """The published file in torch's download folder, downloaded if it is not there."""
    path = Path(torch.hub.get_dir(), "checkpoints", Path(url).name)
    if path.is_file():
        return path
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(30)  # torch's download has no timeout of its own
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        torch.hub.download_url_to_file(url, str(path), hash_prefix=PUBLISHED_DIGEST, progress=False)
    except (OSError, RuntimeError) as error:  # no network, or another file than the published one
        raise FileNotFoundError(
            f"the weights of {INCEPTION} cannot be downloaded ({error}): bring {url} to {path.parent}, or name the"
            " file: decgan evaluate --weights FILE, decgan train callbacks.fidelity.features.weights=FILE"
        ) from error
    finally:
        socket.setdefaulttimeout(timeout)
    return path
