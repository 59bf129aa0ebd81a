"""How close generated images are to real ones: scores of their features, computed by torchmetrics or torch-fidelity."""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_cat

from lightning_decgan.metrics.features import check_network, extract
from lightning_decgan.metrics.inception import import_torch_fidelity
from lightning_decgan.utils.checks import check_choice, check_integer


@dataclass(frozen=True)
class ScoreSettings:
    """The numbers that a score depends on besides the images.

    Args:
        kernel_subsets: How many random subsets the kernel distance is averaged over.
        kernel_subset_size: Images in a subset.
        inception_splits: In how many parts the inception score is computed and averaged.
        neighborhood: Which nearest neighbour's distance is the radius for precision and recall.
        seed: Of the random subsets.

    Example:
        >>> ScoreSettings(kernel_subset_size=1)
        Traceback (most recent call last):
        ValueError: kernel_subset_size must be an integer >= 2, found 1
    """

    kernel_subsets: int = 50
    kernel_subset_size: int = 100
    inception_splits: int = 1
    neighborhood: int = 3
    seed: int = 0

    def __post_init__(self) -> None:
        least = {"kernel_subsets": 1, "kernel_subset_size": 2, "inception_splits": 1, "neighborhood": 1, "seed": 0}
        for name, value in least.items():
            check_integer(name, getattr(self, name), value)

    def check_counts(self, real: int, fake: int) -> None:
        """Raise a ValueError if there are too few images for the scores."""
        needed = max(self.kernel_subset_size, self.inception_splits, self.neighborhood + 1)
        if min(real, fake) < needed:
            raise ValueError(
                f"kernel_subset_size={self.kernel_subset_size} needs at least {needed} real and {needed} generated"
                f" images, found {real} and {fake}"
            )


PUBLISHED_INCEPTION = ScoreSettings(kernel_subsets=100, kernel_subset_size=1000, inception_splits=10)
"""What papers use with Inception features."""


def score(
    real: Tensor,
    fake: Tensor,
    network: nn.Module,
    settings: ScoreSettings | None = None,
    scorer: str = "torchmetrics",
    *,
    precision_recall: bool = True,
) -> dict[str, float]:
    r"""Compare the features of generated images with those of real ones.

    With features of mean :math:`\mu` and covariance :math:`\Sigma` (r real, g generated), class probabilities
    :math:`p(y \mid x)` and the kernel :math:`k(a, b) = (a^\top b / d + 1)^3` of d-dimensional features:

    .. math::
        \text{frechet\_distance} &= \|\mu_r - \mu_g\|^2
            + \operatorname{tr}(\Sigma_r + \Sigma_g - 2 (\Sigma_r \Sigma_g)^{1/2}) \\
        \text{kernel\_distance} &= \text{mean over subsets of } \frac{\sum_{i \ne j} k(r_i, r_j)
            + \sum_{i \ne j} k(g_i, g_j)}{m (m - 1)} - \frac{2}{m^2} \sum_{i, j} k(r_i, g_j) \\
        \text{inception\_score} &= \exp \mathbb{E}_x \operatorname{KL}(p(y \mid x) \,\|\, p(y))

    Args:
        real: Features of real images, ``(n, d)``.
        fake: Features of generated images, ``(m, d)``.
        network: The network they come from; its ``head``, if any, gives the class probabilities.
        settings: None: ``ScoreSettings()``.
        scorer: "torchmetrics", or "torch-fidelity", which adds ``precision`` and ``recall``.
        precision_recall: False leaves those two out. They compare all pairs of images, which can take long.

    Returns:
        The scores by name. All are NaN if a generated image was not finite.

    Raises:
        ValueError: If there are too few images.
        ImportError: If the scorer is not installed.

    Example:
        >>> from lightning_decgan.metrics import ClassifierFeatures
        >>> features = torch.rand(200, 64, generator=torch.Generator().manual_seed(0))
        >>> scores = score(features[:100], features[100:], ClassifierFeatures(1, 8, 10))
        >>> sorted(scores), 0 < scores["frechet_distance"] < 5
        (['frechet_distance', 'inception_score', 'kernel_distance'], True)

    Source:
        Heusel et al., NeurIPS 2017 (Frechet distance); Binkowski et al., ICLR 2018 (kernel distance); Salimans et al.,
        NeurIPS 2016 (inception score); Kynkäänniemi et al., NeurIPS 2019 (precision and recall).
    """
    check_choice("scorer", scorer, ("torchmetrics", "torch-fidelity"))
    settings = settings or ScoreSettings()
    settings.check_counts(len(real), len(fake))
    has_head, has_precision = hasattr(network, "head"), precision_recall and scorer == "torch-fidelity"
    if not (real.isfinite().all() and fake.isfinite().all()):  # NaN can crash the library that finds eigenvalues
        names = ["frechet_distance", "kernel_distance"]
        names += ["inception_score"] * has_head + ["precision", "recall"] * has_precision
        return dict.fromkeys(names, float("nan"))
    logits = None
    if has_head:
        with torch.no_grad(), torch.autocast(fake.device.type, enabled=False):
            head: Any = network.head
            logits = head(fake.to(next(head.parameters(), fake).device)).cpu().double()
        # A probability that is 0 in double precision would give 0 * inf.
        logits = logits.log_softmax(dim=1).clamp_min(-600)
    compute = {"torchmetrics": _by_torchmetrics, "torch-fidelity": _by_torch_fidelity}[scorer]
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.random.default_generator.manual_seed(settings.seed)
        # In double precision, on the CPU: a distance is a small difference of large sums.
        real, fake = real.cpu().double(), fake.cpu().double()
        scores = compute(real, fake, logits, settings)
        if has_precision:
            scores |= _precision_and_recall(real, fake, settings)
    return scores | {"frechet_distance": max(scores["frechet_distance"], 0.0)}  # by rounding below 0; NaN stays


def _by_torchmetrics(real: Tensor, fake: Tensor, logits: Tensor | None, settings: ScoreSettings) -> dict[str, float]:
    # These import torch-fidelity where it is installed, which takes seconds.
    from torchmetrics.image.fid import FrechetInceptionDistance
    from torchmetrics.image.inception import InceptionScore
    from torchmetrics.image.kid import KernelInceptionDistance

    given: Any = nn.Identity()  # stands for the feature network: the metrics are handed features
    given.num_features = real.shape[1]
    alone = {"feature": given, "sync_on_compute": False}
    subsets: Any = {"subsets": settings.kernel_subsets, "subset_size": settings.kernel_subset_size}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that features are kept in memory
        frechet, kernel = FrechetInceptionDistance(**alone), KernelInceptionDistance(**subsets, **alone)
        for metric in (frechet, kernel):
            metric.update(real, real=True)
            metric.update(fake, real=False)
        scores = {"frechet_distance": float(frechet.compute()), "kernel_distance": float(kernel.compute()[0])}
        if logits is not None:
            inception = InceptionScore(splits=settings.inception_splits, **alone)
            inception.update(logits)
            scores["inception_score"] = float(inception.compute()[0])
    return scores


def _by_torch_fidelity(real: Tensor, fake: Tensor, logits: Tensor | None, settings: ScoreSettings) -> dict[str, float]:
    fid, kid, isc = (import_torch_fidelity(f"torch_fidelity.metric_{name}") for name in ("fid", "kid", "isc"))
    seed = settings.seed % 2**32
    subsets = {"kid_subsets": settings.kernel_subsets, "kid_subset_size": settings.kernel_subset_size}
    statistics = [fid.fid_features_to_statistics(features) for features in (fake, real)]
    found = {
        **fid.fid_statistics_to_metric(*statistics, verbose=False),
        **kid.kid_features_to_metric(fake, real, **subsets, rng_seed=seed, verbose=False),
    }
    scores = {"frechet_distance": found[fid.KEY_METRIC_FID], "kernel_distance": found[kid.KEY_METRIC_KID_MEAN]}
    if logits is not None:
        parts = isc.isc_features_to_metric(logits, settings.inception_splits, rng_seed=seed)
        scores["inception_score"] = parts[isc.KEY_METRIC_ISC_MEAN]
    return scores


def _precision_and_recall(real: Tensor, fake: Tensor, settings: ScoreSettings) -> dict[str, float]:
    prc = import_torch_fidelity("torch_fidelity.metric_prc")
    found = prc.prc_features_to_metric(
        fake, real, prc_neighborhood=settings.neighborhood, save_cpu_ram=True, prc_batch_size=2048, verbose=False
    )
    return {"precision": found[prc.KEY_METRIC_PRECISION], "recall": found[prc.KEY_METRIC_RECALL]}


def published_names(scores: dict[str, float], network: nn.Module) -> dict[str, float]:
    """Call a Frechet distance FID and a kernel distance KID only if the features are those of the published Inception.

    Example:
        >>> published_names({"frechet_distance": 3.5}, nn.Identity())
        {'frechet_distance': 3.5}
    """
    names = {"frechet_distance": "fid", "kernel_distance": "kid"} if getattr(network, "is_inception", False) else {}
    return {names.get(name, name): value for name, value in scores.items()}


class Fidelity(Metric):
    """The scores of :func:`score` as a metric of torchmetrics, over the images of all workers.

    Real images must be in [-1, 1].

    Args:
        features: The feature network, see :mod:`lightning_decgan.metrics.features`.
        kernel_subsets, kernel_subset_size, inception_splits, seed: See :class:`ScoreSettings`.
        reset_real_features: False keeps the real images across :meth:`reset`.
        **kwargs: Passed to ``torchmetrics.Metric``.

    Example:
        >>> from lightning_decgan.metrics import ClassifierFeatures
        >>> fidelity = Fidelity(ClassifierFeatures(channels=1, image_size=8, num_classes=10), kernel_subset_size=20)
        >>> images = torch.rand(40, 1, 8, 8) * 2 - 1
        >>> fidelity.update(images, real=True)
        >>> fidelity.update(images, real=False)
        >>> fidelity.compute()["frechet_distance"] < 1e-4
        True
    """

    full_state_update = False
    real_features: list[Tensor]
    fake_features: list[Tensor]

    def __init__(
        self,
        features: nn.Module,
        *,
        kernel_subsets: int = 50,
        kernel_subset_size: int = 100,
        inception_splits: int = 1,
        reset_real_features: bool = True,
        seed: int = 0,
        **kwargs: Any,
    ) -> None:
        # Computing is collective: a worker without new images must not answer from a cache.
        super().__init__(compute_with_cache=False, **kwargs)
        self.network = check_network(features)
        self.settings = ScoreSettings(kernel_subsets, kernel_subset_size, inception_splits, neighborhood=1, seed=seed)
        self.reset_real_features = reset_real_features
        self.features_name = str(features.name)
        self.add_state("real_features", [], dist_reduce_fx="cat")
        self.add_state("fake_features", [], dist_reduce_fx="cat")

    def update(self, images: Tensor, real: bool) -> None:
        """Add a batch of real or generated images, ``(n, c, h, w)`` in [-1, 1]."""
        (self.real_features if real else self.fake_features).append(extract(self.network, images, real=real))

    def compute(self) -> dict[str, float]:
        """Score all images so far; under ``torch.distributed`` all workers must call it, and get the same."""
        try:
            return score(
                dim_zero_cat(self.real_features), dim_zero_cat(self.fake_features), self.network, self.settings
            )
        except ValueError:
            if self._is_synced:  # torchmetrics would leave everybody's features in this worker's state
                self.unsync()
            raise

    def reset(self) -> None:
        """Forget the images, the real ones only if ``reset_real_features``."""
        kept = list(self.real_features)  # torchmetrics empties the list itself
        super().reset()
        if not self.reset_real_features:
            self.real_features = kept

    def sync(self, *args: Any, **kwargs: Any) -> None:
        """Gather everybody's features; a worker without images takes part with a matrix of no rows."""
        none = torch.empty(0, int(self.network.num_features), device=self.device)  # type: ignore[arg-type]
        self.real_features, self.fake_features = self.real_features or [none], self.fake_features or [none]
        super().sync(*args, **kwargs)
