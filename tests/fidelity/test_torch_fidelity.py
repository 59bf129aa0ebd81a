"""torchmetrics and torch-fidelity agree. `make test-fidelity` installs it beside the environment."""

from __future__ import annotations

import json
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from packaging.requirements import Requirement
from torch import Tensor, nn
from torch.utils.data import Dataset

from lightning_decgan.cli.main import main
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.metrics import ScoreSettings, extract, inception, score, train_classifier_features
from tests.checkpoints import tiny_checkpoint, with_shards

torch_fidelity: Any = pytest.importorskip("torch_fidelity", reason="the extra [fidelity] is not installed")

AGREEMENT = 1e-3
COUNT = 300
EVERYTHING = ScoreSettings(kernel_subsets=1, kernel_subset_size=COUNT)  # the libraries draw subsets differently


@pytest.mark.parametrize("extra", ["fidelity", "lsun", "torchvision"])
def test_the_versions_that_are_tested_are_those_that_an_extra_asks_for(extra: str) -> None:
    for requirement in map(Requirement, metadata.requires("lightning-decgan") or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
            assert metadata.version(requirement.name) in requirement.specifier, requirement


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> nn.Module:
    return train_classifier_features(DigitsDataModule(), cache_dir=tmp_path_factory.mktemp("cache"), epochs=3)


@pytest.fixture(scope="module")
def images() -> tuple[Tensor, Tensor]:
    """Real images, and "samples": others with noise; both as a PNG holds them."""
    digits = DigitsDataModule()
    digits.setup()
    real = torch.stack([image for image, _ in digits.val_dataset])[:COUNT]
    fake = torch.stack([image for image, _ in digits.train_dataset])[:COUNT]
    fake = fake * 0.9 + 0.25 * torch.randn(fake.shape, generator=torch.Generator().manual_seed(0))
    return as_bytes(real), as_bytes(fake)


def as_bytes(images: Tensor) -> Tensor:
    return ((images.clamp(-1, 1) + 1) * 127.5).round().to(torch.uint8)


class Images(Dataset[Tensor]):
    """torch-fidelity takes data sets of images alone."""

    def __init__(self, images: Tensor) -> None:
        self.images = images

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> Tensor:
        return self.images[index]


@pytest.fixture(scope="module")
def features(network: nn.Module, images: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
    real, fake = (extract(network, one / 127.5 - 1, real=True) for one in images)
    return real, fake


def test_all_ways_to_the_scores_agree(
    network: Any, images: tuple[Tensor, Tensor], features: tuple[Tensor, Tensor]
) -> None:
    class Extractor(torch_fidelity.FeatureExtractorBase):  # type: ignore[misc, name-defined]
        """The network as torch-fidelity's own functions take it."""

        def __init__(self, name: str, features_list: list[str], **_: Any) -> None:
            super().__init__(name, features_list)

        def forward(self, pixels: Tensor) -> tuple[Tensor, ...]:
            found = network(pixels / 127.5 - 1)
            return tuple(found if layer == "features" else network.head(found) for layer in self.features_list)

        @staticmethod
        def get_provided_features_list() -> tuple[str, ...]:
            return ("features", "logits")

        @staticmethod
        def get_default_feature_layer_for_metric(metric: str) -> str:
            return "logits" if metric == "isc" else "features"

        @staticmethod
        def can_be_compiled() -> bool:
            return False

    torch_fidelity.register_feature_extractor("digits", Extractor)
    theirs = torch_fidelity.calculate_metrics(
        input1=Images(images[1]), input2=Images(images[0]), feature_extractor="digits",
        fid=True, kid=True, isc=True, prc=True, kid_subsets=1, kid_subset_size=COUNT, isc_splits=1, cuda=False,
        cache=False, save_cpu_ram=True, verbose=False,
    )  # fmt: skip
    by_torchmetrics = score(*features, network, EVERYTHING)
    by_torch_fidelity = score(*features, network, EVERYTHING, "torch-fidelity")
    assert by_torchmetrics["frechet_distance"] > 0.1, "a distance worth comparing"
    for name, key in (
        ("frechet_distance", torch_fidelity.KEY_METRIC_FID),
        ("kernel_distance", torch_fidelity.KEY_METRIC_KID_MEAN),
        ("inception_score", torch_fidelity.KEY_METRIC_ISC_MEAN),
    ):
        assert theirs[key] == pytest.approx(by_torchmetrics[name], rel=AGREEMENT), name
        assert by_torch_fidelity[name] == pytest.approx(by_torchmetrics[name], rel=1e-5), name
    assert by_torch_fidelity["precision"] == pytest.approx(theirs[torch_fidelity.KEY_METRIC_PRECISION], abs=0.01)


def test_with_random_subsets_they_agree_within_what_subsets_vary(
    network: nn.Module, features: tuple[Tensor, Tensor]
) -> None:
    settings = ScoreSettings(kernel_subsets=200)
    one, other = (score(*features, network, settings, scorer) for scorer in ("torchmetrics", "torch-fidelity"))
    assert other["kernel_distance"] == pytest.approx(one["kernel_distance"], rel=0.1)


def share_within(first: np.ndarray, second: np.ndarray, neighborhood: int) -> float:
    """The share of `first` within the distance of a `second` to its k-th neighbour, from full distance matrices."""

    def distances(a: np.ndarray, b: np.ndarray) -> np.ndarray:
        return np.sqrt(((a[:, None] - b[None]) ** 2).sum(-1))

    radii = np.sort(distances(second, second), axis=1)[:, neighborhood]  # column 0 is the point itself
    return float((distances(first, second) <= radii).any(axis=1).mean())


@pytest.mark.parametrize("neighborhood", [1, 3])
def test_precision_and_recall_are_those_of_the_paper(
    network: nn.Module, features: tuple[Tensor, Tensor], neighborhood: int
) -> None:
    real, fake = features[0], features[1][:120]
    found = score(real, fake, network, ScoreSettings(neighborhood=neighborhood), "torch-fidelity")
    one, other = real.double().numpy(), fake.double().numpy()
    assert found["precision"] == pytest.approx(share_within(other, one, neighborhood), abs=1e-6)
    assert found["recall"] == pytest.approx(share_within(one, other, neighborhood), abs=1e-6)
    assert found["precision"] != found["recall"]


def test_a_diverged_generator_scores_nan_and_the_global_random_numbers_stay(
    network: nn.Module, features: tuple[Tensor, Tensor]
) -> None:
    before = torch.get_rng_state(), np.random.get_state()[1].tolist()  # type: ignore[index]
    found = score(*features, network, scorer="torch-fidelity")
    assert torch.equal(before[0], torch.get_rng_state())
    assert before[1] == np.random.get_state()[1].tolist()  # type: ignore[index]
    broken = score(features[0], features[1] * float("nan"), network, scorer="torch-fidelity")
    assert broken.keys() == found.keys()
    assert np.isnan(list(broken.values())).all()


@pytest.fixture(scope="module")
def weights(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file of weights that fit Inception, though nobody trained them."""
    module = torch_fidelity.feature_extractor_inceptionv3
    with pytest.MonkeyPatch.context() as patch, torch.random.fork_rng():
        torch.manual_seed(0)
        patch.setattr(module, "load_state_dict_from_url", lambda *_, **__: {})
        patch.setattr(module.FeatureExtractorInceptionV3, "load_state_dict", lambda self, state: None)
        network = module.FeatureExtractorInceptionV3("inception-v3-compat", ["2048"])
    path = tmp_path_factory.mktemp("weights") / "inception.pth"
    torch.save(network.state_dict(), path)
    return path


def test_inception_is_torch_fidelitys_and_only_published_weights_make_it_fid(
    weights: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = inception.inception_features(weights)
    digest = network.name.removeprefix("inception-v3-compat-")
    assert (len(digest), network.is_inception) == (8, False)
    images = torch.rand(2, 1, 28, 28) * 2 - 1
    theirs = torch_fidelity.FeatureExtractorInceptionV3(
        "inception-v3-compat", ["2048", "logits_unbiased"], feature_extractor_weights_path=str(weights)
    )
    features, logits = theirs(as_bytes(images).expand(-1, 3, -1, -1))
    found = extract(network, images, real=True)
    torch.testing.assert_close(found, features)
    torch.testing.assert_close(network.head(found), logits)
    monkeypatch.setattr(inception, "PUBLISHED_DIGEST", digest)
    published = inception.inception_features(weights)
    assert (published.name, published.is_inception) == ("inception-v3-compat", True)


def test_a_file_that_does_not_hold_the_weights_is_refused(tmp_path: Path) -> None:
    class Bomb:
        def __reduce__(self) -> Any:
            return (open, (str(tmp_path / "exploded"), "w"))

    for content in ({"Conv2d_1a_3x3.conv.weight": Bomb()}, {"weight": torch.zeros(2)}):
        torch.save(content, tmp_path / "other.pth")
        with pytest.raises(ValueError, match=r"weights must be those of inception-v3-compat, found .*other\.pth"):
            inception.inception_features(tmp_path / "other.pth")
    assert not (tmp_path / "exploded").exists()


def test_the_command_uses_torch_fidelity_where_it_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "250")
    monkeypatch.setenv("DECGAN_CACHE_DIR", str(tmp_path / "cache"))
    checkpoint = with_shards(tiny_checkpoint(tmp_path), tmp_path / "run.ckpt", [1.0, 0.5])
    found = {}
    for scorer, chosen in (("default", []), ("torchmetrics", ["--scorer", "torchmetrics"])):
        words = [*chosen, "--samples", "359", "--kernel-subset-size", "359", "--per-worker"]
        assert main(["evaluate", str(checkpoint), *words, "--json", str(tmp_path / scorer)]) == 0
        found[scorer] = json.loads((tmp_path / scorer).read_text())
    assert "computed by torch-fidelity 0.4.0" in capsys.readouterr().out
    one, other = found["default"], found["torchmetrics"]
    pairs = [(one["scores"], other["scores"])]
    pairs += [(a["scores"], b["scores"]) for a, b in zip(one["workers"], other["workers"], strict=True)]
    for own, theirs in pairs:
        assert own.keys() == theirs.keys(), "precision and recall take long, and were not asked for"
        for name, value in theirs.items():
            assert own[name] == pytest.approx(value, rel=AGREEMENT), name
