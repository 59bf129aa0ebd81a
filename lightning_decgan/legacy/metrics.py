"""What `lightning_decgan.metrics` once offered."""

from __future__ import annotations

import copy
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_decgan import metrics
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.restore import Function
from lightning_decgan.metrics import ClassifierFeatures, Fidelity, features, import_torch_fidelity, network_digest
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.temporary import changed


def register_network(network: nn.Module) -> str:
    """Make a copy of a feature network known to torch-fidelity; returns the name for its `feature_extractor`."""
    base: Any = import_torch_fidelity().FeatureExtractorBase
    own: Any = copy.deepcopy(features.check_network(network)).eval()
    layers = ("features",) if getattr(own, "head", None) is None else ("features", "logits")
    channels = own.image_shape[0] if isinstance(own, ClassifierFeatures) else getattr(own, "channels", None)

    class Extractor(base):
        def __init__(self, name: str, features_list: list[str], **kwargs: Any) -> None:
            super().__init__(name, features_list)
            self.network = copy.deepcopy(own)

        def forward(self, images: Tensor) -> tuple[Tensor, ...]:
            images = images if images.is_floating_point() else images / 127.5 - 1
            found = self.network(images.mean(dim=1, keepdim=True) if channels == 1 else images)
            return tuple(found if layer == "features" else self.network.head(found) for layer in self.features_list)

        @staticmethod
        def get_provided_features_list() -> tuple[str, ...]:
            return layers

        @staticmethod
        def get_default_feature_layer_for_metric(metric: str) -> str:
            return "logits" if metric == "isc" else "features"

        @staticmethod
        def can_be_compiled() -> bool:
            return False

    name = f"{own.name}-{network_digest(own)[:12]}".replace("/", "_").replace(" ", "_")
    registry = import_torch_fidelity("torch_fidelity.registry")
    if name not in registry.FEATURE_EXTRACTORS_REGISTRY:
        registry.register_feature_extractor(name, Extractor)
    return name


@restore.around(metrics, "train_classifier_features", ["progress"])
def _with_progress(compute: Function, *args: Any, progress: bool | None = None, **kwargs: Any) -> Any:
    with ExitStack() as changes:
        if progress is not None:
            restore.warn(f"{compute.__name__}(progress=...)", "the default: a bar in a terminal, lines in a file")
            if not progress:
                changes.enter_context(changed(features, with_progress=lambda items, *_: items))
        return compute(*args, **kwargs)


@restore.around(metrics, "real_features", ["batch_size", "progress"])
def _with_batch_size(compute: Function, *args: Any, batch_size: int | None = None, **kwargs: Any) -> Tensor:
    with ExitStack() as changes:
        if batch_size is not None:
            restore.warn("real_features(batch_size=...)", "the default of 256 images at a time")
            size = check_integer("batch_size", batch_size, 1)
            changes.enter_context(changed(features, DataLoader=partial(_loader, size)))
        return _with_progress(compute, *args, **kwargs)


def _loader(size: int, images: Any, _: int, **settings: Any) -> DataLoader:
    return DataLoader(images, size, **settings)


@restore.method(ClassifierFeatures, "head(network(images))")
def logits(self: ClassifierFeatures, images: Tensor) -> Tensor:
    """The class scores before softmax."""
    return self.head(self(images))


@restore.method(ClassifierFeatures, "eval().requires_grad_(False)")
def freeze(self: ClassifierFeatures) -> ClassifierFeatures:
    """Evaluation mode for good, without gradients."""
    vars(self)["_is_frozen"] = True
    return self.eval().requires_grad_(False)


@restore.around(ClassifierFeatures, "train")
def _stay_frozen(train: Function, self: ClassifierFeatures, mode: bool = True) -> ClassifierFeatures:
    return train(self, mode and "_is_frozen" not in vars(self))


@restore.method(Fidelity, "compute() and features_name")
def table(self: Fidelity, scores: dict[str, float] | None = None) -> str:
    """Scores as text whose heading names the feature network."""
    accuracy = getattr(self.network, "accuracy", None)
    known = "" if accuracy is None else f" ({100 * accuracy:.1f} % accuracy)"
    lines = [f"{name:<18}{value:>9.4f}" for name, value in (self.compute() if scores is None else scores).items()]
    return "\n".join([f"features of {self.features_name}{known}", *lines])


restore.attribute(ClassifierFeatures, "channels", "image_shape", lambda self: self.image_shape[0])
restore.attribute(ClassifierFeatures, "image_size", "image_shape", lambda self: self.image_shape[1])
restore.attribute(ClassifierFeatures, "num_classes", "head.out_features", lambda self: self.head.out_features)
restore.attribute(Fidelity, "num_features", "network.num_features", lambda self: self.network.num_features)
_SCORERS = {name: partial(metrics.score, scorer=name) for name in ("torchmetrics", "torch-fidelity")}
restore.names(
    metrics,
    {
        "MissingExtraError": (ImportError, "ImportError"),
        "SCORERS": (_SCORERS, "score(..., scorer=NAME)"),
        "register_network": (register_network, 'score(..., scorer="torch-fidelity")'),
    },
)
