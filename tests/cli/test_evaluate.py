"""`decgan evaluate`: scores of a run and of each worker, features of all kinds, copies of training images."""

import functools
import json
import shutil
import sys

import numpy as np
import pytest
import torch
import yaml
from PIL import Image
from torch import nn

from lightning_decgan.data import DigitsDataModule
from lightning_decgan.gan_trainer.commands import evaluate
from lightning_decgan.gan_trainer.commands.copies import find_copies
from lightning_decgan.gan_trainer.commands.evaluate import features_of_samples
from lightning_decgan.gan_trainer.drawn import draw, drawn_batches
from lightning_decgan.gan_trainer.runs.trained import load_trained
from lightning_decgan.metrics import (
    ClassifierFeatures,
    ExtractorFeatures,
    extract,
    network_digest,
    real_features,
    train_classifier_features,
)
from lightning_decgan.utils.errors import UsageError
from tests.checkpoints import tiny_checkpoint, with_shards
from tests.cli.conftest import FEATURE_EPOCHS

FAST = ("--samples", "150", "--scorer", "torchmetrics")


@pytest.fixture(autouse=True)
def short_training_of_features(monkeypatch):
    train = functools.partial(train_classifier_features, epochs=FEATURE_EPOCHS)
    monkeypatch.setattr("lightning_decgan.metrics.train_classifier_features", train)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return tiny_checkpoint(tmp_path_factory.mktemp("trained"))


@pytest.fixture
def scored(decgan, tmp_path):
    """Runs `decgan evaluate WORDS --json ...` and returns the file's content and what was printed, in one line."""

    def run(*words):
        ended = decgan("evaluate", *words, "--json", "scores.json", cwd=tmp_path)
        assert ended.code == 0, ended.err
        return json.loads((tmp_path / "scores.json").read_text()), " ".join(ended.out.split())

    return run


def test_the_papers_protocol_takes_all_training_images_and_any_other_says_so(checkpoint, scored, monkeypatch):
    averaged, _ = scored(checkpoint, *FAST, "--part", "all")
    monkeypatch.setattr(ClassifierFeatures, "is_inception", True, raising=False)
    last, printed = scored(checkpoint, *FAST, "--part", "all", "--no-ema")
    assert "against 1797 images of digits" in printed
    assert "this FID cannot be compared with published ones, which need --samples 50000 classes" in printed
    assert last["scores"]["fid"] != averaged["scores"]["frechet_distance"]


def test_a_run_and_each_of_its_workers_are_scored(run, scored):
    result, printed = scored(run, *FAST, "--per-worker", "--kernel-subset-size", 50)
    own = {entry["worker"]: entry["scores"]["frechet_distance"] for entry in result["workers"]}
    assert list(own) == [0, 1]
    assert len({result["scores"]["frechet_distance"], *own.values()}) == 3, "two workers that differ, and their mean"
    for text in ("consensus", "worker 1", "frechet_distance", "lower is better", f"{own[1]:.5g}"):
        assert text in printed
    assert "features: digits_cnn; against 359 validation images of digits; computed by torchmetrics 1." in printed
    assert "fid" not in printed.lower().split()
    assert (result["features"], result["part"], result["scorer"]) == ("digits_cnn", "validation", "torchmetrics")
    assert len(result["features_sha256"]) == len(result["data_sha256"]) == 64
    assert result["features_accuracy"] > 0.9
    assert result["settings"]["kernel_subset_size"] == 50
    shares = result["classes"]
    assert list(shares) == [str(digit) for digit in range(10)]
    assert sum(shares.values()) == pytest.approx(1)
    least = min(shares, key=shares.get)
    assert f"classes as digits_cnn sees the samples: from {least}, {100 * shares[least]:.1f} %, to" in printed


def test_workers_keep_their_numbers_and_are_scored_by_their_own_weights(checkpoint, tmp_path, scored):
    path = with_shards(checkpoint, tmp_path / "run.ckpt", [1.0, 0.5], workers=[1, 3])
    result, _ = scored(path, *FAST, "--per-worker")
    first, second = result["workers"]
    assert (first["worker"], second["worker"]) == (1, 3)
    assert first["scores"] == result["scores"] != second["scores"], "the first has the weights of the consensus"


@pytest.mark.parametrize("damage", ["missing", "altered", "without weights"])
def test_a_workers_shard_that_cannot_be_used_is_named(checkpoint, tmp_path, damage):
    path = with_shards(checkpoint, tmp_path / "run.ckpt", [1.0, 0.5])
    (shard,) = (tmp_path / ".run.ckpt.workers").glob("worker-1.*")
    trained = load_trained(path)
    if damage == "missing":
        shard.unlink()
    elif damage == "altered":
        content = bytearray(shard.read_bytes())
        content[len(content) // 2] ^= 1
        shard.write_bytes(content)
    else:
        trained.shards[1] = trained.shards[0] | {"worker": 1, "file": "x"}
    workers = trained.worker_models()
    assert next(workers)[0] == 0
    with pytest.raises(UsageError, match=r"worker 1 of .*run.ckpt cannot be read: "):
        next(workers)


def test_a_flipped_byte_in_a_decentralized_checkpoint_is_not_scored_silently(checkpoint, tmp_path, refused):
    path = with_shards(checkpoint, tmp_path / "run.ckpt", [1.0])
    content = torch.load(path, weights_only=True)
    next(value for value in content["state_dict"].values() if value.is_floating_point()).view(-1)[0] += 1e-6
    torch.save(content, path)
    assert "has been altered: its weights" in refused("evaluate", path)


class Thumbnails(nn.Module):
    """Stands for Inception: sixteen features."""

    def forward(self, pixels):
        return (nn.functional.adaptive_avg_pool2d(pixels.float(), 4)[:, 0].flatten(1),)


@pytest.mark.parametrize("published", [True, False])
def test_a_distance_is_called_fid_with_published_inception_features_only(
    checkpoint, scored, refused, monkeypatch, published
):
    stand_in = ExtractorFeatures(Thumbnails(), "inception-v3-compat", is_inception=published)
    monkeypatch.setattr("lightning_decgan.metrics.inception_features", lambda weights: stand_in)
    words = (checkpoint, "--features", "inception", *FAST)
    result, printed = scored(*words, "--kernel-subset-size", "100")
    assert sorted(result["scores"]) == (["fid", "kid"] if published else ["frechet_distance", "kernel_distance"])
    assert result["settings"]["kernel_subsets"] == 100
    assert "features: inception-v3-compat; against 359 validation images of digits" in printed
    assert refused("evaluate", *words).startswith("kernel_subset_size=1000 needs at least 1000 real and 1000 generated")


def test_ones_own_features_are_imported_and_named(checkpoint, scored, tmp_path, monkeypatch):
    (tmp_path / "own_features.py").write_text(
        "from tests.cli.test_evaluate import Thumbnails\n"
        "from lightning_decgan.metrics import ExtractorFeatures\n"
        "def make():\n"
        "    return ExtractorFeatures(Thumbnails(), 'thumbnails')\n"
    )
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.delitem(sys.modules, "own_features", raising=False)
    result, _ = scored(checkpoint, "--features", "own_features:make", *FAST)
    assert result["features"] == "thumbnails"
    assert sorted(result["scores"]) == ["frechet_distance", "kernel_distance"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--samples 1", "argument --samples: must be an integer from 2"),
        ("--samples 3", "kernel_subset_size=3 needs at least 4 real and 4 generated images, found 359 and 3"),
        ("--picture x.jpg", "argument --picture: must end in .png, found x.jpg"),
        ("--device abacus", "device 'abacus' is not available on this machine"),
        ("--features vgg", "--features must be cnn, OWNER/MODEL, inception or MODULE:NAME, found 'vgg'"),
        ("--features no_such:thing", "features must be module:name, found 'no_such:thing'"),
        ("--data-root /nowhere", "unexpected keyword argument 'root'"),
        ("--part test", "digits has no test images"),
        ("--part train --memorization", "use --part validation or test"),
        ("--per-worker", "--per-worker needs a checkpoint of several decentralized workers"),
    ],
)
def test_words_that_cannot_be_used_are_answered_in_one_line(checkpoint, refused, words, message):
    assert message in refused("evaluate", checkpoint, *FAST, *words.split())


def test_scores_are_printed_even_if_the_file_cannot_be_written(checkpoint, capsys):
    with pytest.raises(OSError, match=r"x\.json"):
        evaluate.main([str(checkpoint), *FAST, "--json", "/proc/x.json"])
    assert "frechet_distance" in capsys.readouterr().out


def test_a_picture_that_cannot_be_written_does_not_cost_the_scores(checkpoint, scored):
    with pytest.warns(UserWarning, match=r"/proc/x\.png cannot be written"):
        result, printed = scored(checkpoint, *FAST, "--memorization", "--picture", "/proc/x.png")
    assert result["memorization"]["picture"] is None
    assert "frechet_distance" in printed


def test_data_of_another_kind_than_images_is_named(checkpoint, tmp_path, refused):
    content = torch.load(checkpoint, weights_only=True)
    config = yaml.safe_load(content["decgan"]) | {"data": {"_target_": "lightning.pytorch.LightningDataModule"}}
    torch.save(content | {"decgan": yaml.safe_dump(config)}, tmp_path / "other.ckpt")
    line = refused("evaluate", tmp_path / "other.ckpt", "--trust-targets")
    assert line == "data must be an ImageDataModule to be scored, found LightningDataModule"


# Copies of training images


def test_the_nearest_training_images_are_pictured_in_the_runs_folder(run, scored):
    result, printed = scored(run, *FAST, "--memorization")
    found = result["memorization"]
    assert found["picture"] == str(run / "memorization.png")
    assert (found["training_images"], found["samples"], found["held_out_images"]) == (1438, 150, 150)
    assert found["ratio"] > 1.5, "four batches of training draw noise, far from every digit"
    assert found["z"] > 10
    nearest = [pair["distances"][0] for pair in found["nearest"]]
    assert len(nearest) == 8
    assert nearest == sorted(nearest)
    with Image.open(found["picture"]) as picture:
        assert picture.size[0] > picture.size[1] > 500
    assert f"times that of held-out images (median), z = {found['z']:.1f}; {found['picture']}" in printed


class Copier(nn.Module):
    """A "GAN" that draws training images."""

    def __init__(self, images):
        super().__init__()
        self.images = images

    def classes_in_turn(self, n):
        return None

    def sample(self, n, seed, ema=True, labels=None):
        return self.images[torch.randint(len(self.images), (n,), generator=torch.Generator().manual_seed(seed))]


def test_a_generator_that_copies_is_found_out_and_shown(tmp_path, monkeypatch):
    data, network = DigitsDataModule(), ClassifierFeatures(1, 8, 10, name="untrained_cnn")
    data.setup()
    train = torch.stack([image for image, _ in data.train_dataset])
    shown = []
    monkeypatch.setattr(
        "lightning_decgan.gan_trainer.commands.copies.draw_rows", lambda path, title, *rows, footing: shown.extend(rows)
    )
    real = real_features(data, network)
    fake = features_of_samples(Copier(train), network, 300, seed=3)
    report = find_copies(Copier(train), data, network, real, fake, tmp_path / "m.png", seed=3)
    assert report["ratio"] < 1e-3, "zero, but for rounding that depends on the batch"
    assert (report["nearer"], report["share_below_1_percent"]) == (1.0, 1.0)
    assert report["z"] < -15
    samples, held_out = shown
    torch.testing.assert_close(samples.images[:, 0], samples.images[:, 1])
    kept = torch.stack([image for image, _ in data.val_dataset])
    assert all((kept == image).flatten(1).all(1).any() for image in held_out.images[:, 0])
    diverged = torch.full_like(fake, float("nan"))
    assert find_copies(Copier(train), data, network, real, diverged, tmp_path / "n.png") is None

    both = real_features(data, network, mirror=True)
    assert both[: len(real)].equal(real)
    torch.testing.assert_close(both[len(real) :], extract(network, kept.flip(3), real=True))
    copier = Copier(train.flip(3))
    fake = features_of_samples(copier, network, 300, seed=3)
    assert find_copies(copier, data, network, both, fake, tmp_path / "o.png", seed=3, mirror=True)["ratio"] < 1e-3
    torch.testing.assert_close(shown[2].images[:, 0], shown[2].images[:, 1])


def test_a_mirrored_run_is_scored_by_a_classifier_of_both_ways_round(tmp_path, scored):
    result, printed = scored(tiny_checkpoint(tmp_path, "+model.mirror=true"), *FAST)
    assert "against 359 validation images of digits and their mirror images" in printed
    data = DigitsDataModule()
    network = train_classifier_features(data, epochs=FEATURE_EPOCHS, mirror=True)
    assert result["features_sha256"] == network_digest(network)
    guesses = network.head(real_features(data, network, mirror=True)).argmax(1).view(2, -1)
    assert (guesses == data.labels("validation")).float().mean(1).min() > 0.7


def test_samples_are_the_same_however_many_are_drawn_and_have_the_classes_in_turn(tmp_path):
    model = load_trained(tiny_checkpoint(tmp_path, "num_classes=10", "model.generator.latent_dim=7")).model
    images = draw(model, 300, seed=2)
    for count in (1, 45, 257):
        assert torch.equal(draw(model, count, seed=2), images[:count])
    assert torch.equal(draw(model, 300, seed=2, labels=7)[7::10], images[7::10])
    model.sample = lambda n, labels, **_: labels
    assert torch.cat([*drawn_batches(model, 300)]).tolist() == [number % 10 for number in range(300)]


# Which images were held back


@pytest.fixture(scope="module")
def folder_run(tmp_path_factory):
    """A folder of 40 grey images, and a checkpoint trained on them."""
    folder, generator = tmp_path_factory.mktemp("folder"), np.random.default_rng(0)
    for number in range(40):
        path = folder / "images" / "ab"[number % 2] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(generator.integers(0, 256, (8, 8), dtype=np.uint8)).save(path)
    words = ["data=image_folder", f"data.root={folder / 'images'}", "channels=1", "data.validation_fraction=0.5"]
    return tiny_checkpoint(folder, *words), folder / "images"


def test_images_that_may_have_been_trained_on_are_not_taken_for_held_out_ones(folder_run, tmp_path, refused, scored):
    checkpoint, folder = folder_run
    moved = tmp_path / "moved"
    shutil.copytree(folder, moved)
    words = (checkpoint, "--data-root", moved, *FAST, "--kernel-subset-size", "5")
    assert scored(*words)[0]["real_images"] == 20
    (moved / "a" / "0.png").rename(moved / "a" / "99.png")
    for memorization in ((), ("--memorization",)):
        line = refused("evaluate", *words, *memorization)
        assert line.startswith("data: the images or their split are not those that")
        assert "--part test" in line
    torch.save(load_trained(checkpoint).without_training(), tmp_path / "small.ckpt")
    assert "the images or their split" in refused("evaluate", tmp_path / "small.ckpt", *words[1:])
