"""Feature networks: images in, features out. Scores compare images in the feature space of one of them.

A feature network is a module with a ``name`` and an integer ``num_features`` that maps images ``(n, c, h, w)`` in
[-1, 1] to features ``(n, num_features)``. If it has a module ``head`` that maps features to class logits, there is an
inception score too.
"""

from __future__ import annotations

import importlib
import re
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, Subset

from lightning_decgan.data import ImageDataModule
from lightning_decgan.data.groups import learn_groups
from lightning_decgan.data.images import one_thread
from lightning_decgan.metrics.cache import cached, digest, network_digest
from lightning_decgan.metrics.inception import ExtractorFeatures
from lightning_decgan.utils.checks import check_choice, check_integer
from lightning_decgan.utils.files import import_from_here
from lightning_decgan.utils.terminal import with_progress

_VERSION = 2  # counts changes of the classifier and its training, so that older cached ones are not used
_ONCE = "(first run only; the result is cached)"


def check_network(network: Any) -> nn.Module:
    """Return ``network`` if it is a feature network, else raise a TypeError."""
    if not isinstance(network, nn.Module) or not (hasattr(network, "num_features") and hasattr(network, "name")):
        raise TypeError(
            f"features must be a torch.nn.Module with attributes num_features and name, found {type(network).__name__}"
        )
    return network


@torch.no_grad()
def extract(network: nn.Module, images: Tensor, *, real: bool) -> Tensor:
    """Return the features of a batch, ``(n, num_features)``: NaN for images that are not finite.

    Args:
        network: The feature network, on the images' device; it is put into evaluation mode.
        images: ``(n, c, h, w)`` in [-1, 1]. Generated images beyond are clamped, real ones are an error.
        real: Whether they are real images.
    """
    if real and not (images.abs() <= 1.01).all():  # interpolation and half precision may leave the range a little
        raise ValueError(f"real images must be finite and in [-1, 1], found {images.min():g} to {images.max():g}")
    with torch.autocast(images.device.type, enabled=False):
        features = network.eval()(images.float().clamp(-1, 1)).float()
    diverged = ~images.isfinite().flatten(1).all(dim=1, keepdim=True)
    return features.masked_fill(diverged, float("nan"))


class ClassifierFeatures(nn.Module):
    """A small convolutional classifier whose last hidden layer gives the features.

    Args:
        channels: Of the images.
        image_size: The side of the square images in pixels.
        num_classes: How many classes ``head`` tells apart.
        num_features: The dimension of the features.
        name: Names the network in tables.
        all_layers: Take the features from every convolution instead. They then also show texture and sharpness, which
            a classifier's last layer has learned to ignore.

    Attributes:
        accuracy: The share of validation images classified correctly, None before training.

    Example:
        >>> network = ClassifierFeatures(channels=1, image_size=28, num_classes=10)
        >>> features = network(torch.zeros(5, 1, 28, 28))
        >>> features.shape, network.head(features).shape
        (torch.Size([5, 64]), torch.Size([5, 10]))
    """

    def __init__(
        self,
        channels: int,
        image_size: int,
        num_classes: int,
        num_features: int = 64,
        name: str = "cnn",
        all_layers: bool = False,
    ) -> None:
        super().__init__()
        check_choice("all_layers", all_layers, (False, True))
        self.image_shape = (channels, image_size, image_size)
        self.num_features = num_features
        self.name = name
        self.accuracy: float | None = None
        width = 16 if image_size > 16 else 32
        layers: list[nn.Module] = []
        while image_size > 4:
            layers += _convolution(channels, width, stride=2)
            channels, width, image_size = width, min(2 * width, 64), (image_size + 1) // 2
        layers += _convolution(channels, width, stride=1)
        if all_layers:
            self.body: nn.Module = _AllLayers(layers, num_features)
        else:
            layers += [nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(4 * width, num_features), nn.ReLU()]
            self.body = nn.Sequential(*layers)
        self.head = nn.Linear(num_features, num_classes)

    def forward(self, images: Tensor) -> Tensor:
        """Return the features of images."""
        if images.shape[1:] != self.image_shape:  # pooling would accept any size
            raise ValueError(f"images of {self.name} must be (n, *{self.image_shape}), found {tuple(images.shape)}")
        return self.body(images)


class _AllLayers(nn.Module):
    """Returns a fixed random mix of the mean and the maximum of every channel after every ReLU.

    The mix keeps distances roughly as they are, and leaves few features to send between machines.
    """

    mix: Tensor

    def __init__(self, layers: list[nn.Module], num_features: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(layers)
        count = 2 * sum(layer.out_channels for layer in layers if isinstance(layer, nn.Conv2d))
        self.standardize = nn.BatchNorm1d(count, affine=False)
        self.register_buffer("mix", nn.init.orthogonal_(torch.empty(count, num_features, device=None)))

    def forward(self, maps: Tensor) -> Tensor:
        pooled = []
        for layer in self.layers:
            maps = layer(maps)
            if isinstance(layer, nn.ReLU):
                pooled += [maps.mean(dim=(2, 3)), maps.amax(dim=(2, 3))]
        return self.standardize(torch.cat(pooled, dim=1)) @ self.mix


def _convolution(inputs: int, outputs: int, stride: int) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]


def train_classifier_features(
    datamodule: ImageDataModule,
    *,
    cache_dir: str | Path | None = None,
    epochs: int | None = None,
    seed: int = 0,
    device: torch.device | str = "cpu",
    groups: int | None = None,
    most_images: int | None = None,
    mirror: bool = False,
    all_layers: bool = False,
) -> ClassifierFeatures:
    """Train a :class:`ClassifierFeatures` on the labels of a DataModule, or load the one trained before.

    Args:
        datamodule: The data; it is set up here.
        cache_dir: Where trained networks are kept; None: ``$DECGAN_CACHE_DIR``, or else the user's cache folder.
        epochs: None: enough for about 60,000 images, or 10,000 with ``all_layers``, and at most 30.
        seed: Seeds the training, which leaves the global random state alone.
        device: Where it is trained; the network returned is on the CPU.
        groups: Learn this many clusters instead of the labels. None: 4 to 32, if the data has fewer than two classes.
        most_images: Train on at most this many images.
        mirror: Flip half of the images, for a GAN with ``mirror=True``.
        all_layers: Take the features from every layer, which ranks samples of photographs more reliably.

    Example:
        >>> import tempfile
        >>> from lightning_decgan.data import DigitsDataModule
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     features = train_classifier_features(DigitsDataModule(), cache_dir=folder, epochs=2)
        >>> features.name, features.num_features, features.accuracy > 0.5
        ('digits_cnn', 64, True)
    """
    datamodule.prepare_data()
    datamodule.setup("fit")
    train, name = datamodule.train_dataset, f"{datamodule.name}_cnn"
    if groups is None and (datamodule.num_classes or 0) < 2:
        groups = min(max((len(train) + len(datamodule.val_dataset)) // 100, 4), 32)
    classes = (datamodule.num_classes or 0) if groups is None else check_integer("groups", groups, 2, 1024)
    if most_images is not None and check_integer("most_images", most_images, 2) < len(train):
        train = Subset(train, [row * len(train) // most_images for row in range(most_images)])
        name += f"_{most_images}"
    name += "_layers" * bool(all_layers)
    if epochs is None:
        images_seen, least_epochs = (10_000, 1) if all_layers else (60_000, 4)  # the first layers learn soonest
        epochs = min(max(round(images_seen / len(train)), least_epochs), 30)
    options = [groups] * bool(groups) + ["mirror"] * bool(mirror)
    key = digest(_VERSION, datamodule.fingerprint(), epochs, seed, torch.device(device).type, *options)
    # More threads only slow so small a network down. All random numbers are the CPU's, whatever the default device is.
    with one_thread(), torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.random.default_generator.manual_seed(seed)  # torch.manual_seed would seed accelerators as well
        network = ClassifierFeatures(
            datamodule.channels, datamodule.image_size, classes, name=name, all_layers=all_layers
        )
        tensors = cached(
            f"{name}-{key[:16]}", lambda: _train(network, datamodule, train, epochs, device, groups, mirror), cache_dir
        )
    network.accuracy = tensors.pop("accuracy").item()
    network.load_state_dict(tensors)
    return network.eval().requires_grad_(False)


def _train(
    network: ClassifierFeatures,
    datamodule: ImageDataModule,
    train: Subset,
    epochs: int,
    device: torch.device | str,
    groups: int | None,
    mirror: bool,
) -> dict[str, Tensor]:
    """Train by AdamW with a one-cycle learning rate; return the weights and the validation accuracy."""
    validation, workers = datamodule.val_dataset, datamodule.num_workers
    collate = learn_groups(train, groups).collate if groups else None
    loader = DataLoader(
        train, min(64, len(train)), shuffle=True, drop_last=True, num_workers=workers, collate_fn=collate
    )
    network.to(device).train()
    optimizer = torch.optim.AdamW(network.parameters(), weight_decay=1e-2)
    vars(optimizer)["trains_alone"] = True  # or `decgan run` would warn that the training does not gossip
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 4e-3, epochs=epochs, steps_per_epoch=len(loader))
    batches = (batch for _ in range(epochs) for batch in loader)
    for images, labels in with_progress(batches, epochs * len(loader), f"training {network.name} {_ONCE}"):
        if mirror:
            images = torch.where(torch.rand(len(images), 1, 1, 1, device="cpu") < 0.5, images.flip(3), images)
        loss = functional.cross_entropy(network.head(network(images.to(device))), labels.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    correct = 0
    for images, labels in DataLoader(validation, 512, num_workers=workers, collate_fn=collate):
        logits = network.head(extract(network, images.to(device), real=True))
        correct += int((logits.argmax(dim=1).cpu() == labels).sum())
    return {
        **network.cpu().state_dict(),
        "accuracy": torch.tensor(correct / len(validation), dtype=torch.float64, device="cpu"),
    }


def real_features(
    datamodule: ImageDataModule,
    network: nn.Module,
    part: str = "validation",
    *,
    cache_dir: str | Path | None = None,
    mirror: bool = False,
) -> Tensor:
    """Return the features of a DataModule's images in the order of the data set; they are cached.

    Args:
        datamodule: The data; it is set up here.
        network: The feature network.
        part: "train", "validation", "all" for both, or "test".
        cache_dir: See :func:`train_classifier_features`.
        mirror: Append the features of the same images flipped from left to right, for a GAN with ``mirror=True``.

    Returns:
        ``(n, num_features)`` on the CPU, or ``(2 n, num_features)`` with ``mirror``.

    Raises:
        ValueError: If the data has no such part.

    Example:
        >>> import tempfile
        >>> from lightning_decgan.data import DigitsDataModule
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     real_features(DigitsDataModule(), ClassifierFeatures(1, 8, 10), cache_dir=folder).shape
        torch.Size([359, 64])
    """
    datamodule.setup("fit")
    flips = (False, True) if mirror else (False,)
    return torch.cat([_cached_features(datamodule, network, part, cache_dir, flip) for flip in flips])


def _cached_features(
    datamodule: ImageDataModule, network: nn.Module, part: str, cache_dir: str | Path | None, flip: bool
) -> Tensor:
    dataset = datamodule.part(part)
    title = f"{part}-mirrored" if flip else part
    device = next(network.parameters(), torch.empty(0, device="cpu")).device

    def features_of(images: Tensor) -> Tensor:
        images = images.flip(3) if flip else images
        return extract(network, images.to(device), real=True).cpu()

    def compute() -> dict[str, Tensor]:
        loader = DataLoader(dataset, 256, num_workers=datamodule.num_workers)
        batches = with_progress(loader, len(loader), f"features of the {title} images {_ONCE}")
        return {"features": torch.cat([features_of(images) for images, *_ in batches])}

    def is_valid(tensors: dict[str, Tensor]) -> bool:
        """The network's code may have changed while its weights have not: compare the first images."""
        kept = tensors["features"][:4]
        found = features_of(torch.stack([dataset[row][0] for row in range(len(kept))]))
        return bool((found - kept).norm() <= 5e-3 * kept.norm())  # more than rounding in TF32

    # The fingerprint knows nothing of test images.
    key = digest(datamodule.fingerprint(), title, len(dataset), network_digest(network), device.type)
    name = re.sub(r"[^\w.-]+", "_", f"{datamodule.name}-{title}-{network.name}-{key[:16]}")
    return cached(name, compute, cache_dir, is_valid)["features"]


def import_features(place: str) -> nn.Module:
    """Import a feature network of your own.

    Args:
        place: ``module:name`` of a feature network, of a function that makes one without arguments, or of an extractor
            class of torch-fidelity. The module is also looked for in the current folder.

    Raises:
        ValueError: If it cannot be imported.
        TypeError: If it is no feature network and makes none.

    Example:
        >>> import_features("no_such:thing")
        Traceback (most recent call last):
        ValueError: features must be module:name, found 'no_such:thing' (No module named 'no_such')
    """
    module, _, name = place.partition(":")
    import_from_here()
    try:
        found: Any = getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError, ValueError) as error:
        raise ValueError(f"features must be module:name, found {place!r} ({error})") from error
    if hasattr(found, "get_default_feature_layer_for_metric"):
        layer = found.get_default_feature_layer_for_metric("fid")
        return ExtractorFeatures(found(name, [layer]), f"{name}-{layer}")
    return check_network(found if isinstance(found, nn.Module) or not callable(found) else found())
