"""Scores of generated images in the feature space of a named network, and a check for copies of training images."""

from lightning_decgan.metrics.cache import network_digest
from lightning_decgan.metrics.features import (
    ClassifierFeatures,
    extract,
    import_features,
    real_features,
    train_classifier_features,
)
from lightning_decgan.metrics.fidelity import PUBLISHED_INCEPTION, Fidelity, ScoreSettings, published_names, score
from lightning_decgan.metrics.hub import hub_features
from lightning_decgan.metrics.inception import ExtractorFeatures, import_torch_fidelity, inception_features
from lightning_decgan.metrics.memorization import Memorization, check_memorization

__all__ = [
    "PUBLISHED_INCEPTION",
    "ClassifierFeatures",
    "ExtractorFeatures",
    "Fidelity",
    "Memorization",
    "ScoreSettings",
    "check_memorization",
    "extract",
    "hub_features",
    "import_features",
    "import_torch_fidelity",
    "inception_features",
    "network_digest",
    "published_names",
    "real_features",
    "score",
    "train_classifier_features",
]
