"""Runs whose options or readers of images are gone still open and train on, and their images keep their classes."""

import contextlib
import json

import pytest
import torch
from lightning.pytorch import Trainer
from omegaconf import OmegaConf

from lightning_decgan import DecentralizedGANModule, load_generator
from lightning_decgan.callbacks import BestCheckpoint, FidelityCallback
from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.gan import RelativisticPairing
from lightning_decgan.gan_trainer.runs.migration import upgrade
from lightning_decgan.gan_trainer.runs.trained import load_trained
from lightning_decgan.metrics import ClassifierFeatures
from tests.promises.write_files import images_of
from tests.promises.write_retired import EXPORTS, RUNS, facts_of

pytestmark = pytest.mark.usefixtures("recwarn")  # these folders get warnings

NAMES = [name for runs in RUNS.values() for name in runs]
EXPORTED = [(name, release) for release, names in EXPORTS.items() for name in names]
LAST = "checkpoints/last.ckpt"
UPGRADED = {
    "umlauts": {
        "model.loss": "relativistic_pairing",
        "strategy.on_failure": "raise",
        "strategy.compression": {"_target_": "lightning_decgan.Sparse", "share": 0.1},
        "data.class_order": [1, 0],
    },
    "shards": {"model.loss": "relativistic_pairing", "strategy.compression.rank": 2, "data.labels": "folders"},
    "parts": {"data.labels": "folders"},
    "spelled": {"model.loss": "relativistic_pairing", "data.ignore_case": False},
}
"""Options with which the runs on each folder go on."""


@pytest.fixture(scope="module")
def command(decgan, retired):
    def run(*words):
        ended = decgan(*words, cwd=retired)
        assert ended.code == 0, ended.err
        return ended.out + ended.err

    return run


def folder_of(name):
    return name.partition("_")[0]


def classes_in(retired, checkpoint):
    with contextlib.chdir(retired):
        return facts_of(retired / checkpoint)["classes"]


def expected_of(retired, name):
    return torch.load(retired / f"{name}-run" / "expected.pt")


@pytest.mark.processes
@pytest.mark.parametrize("name", NAMES)
def test_a_run_trains_on_and_its_images_keep_their_classes(command, retired, name):
    folder, expected = folder_of(name), expected_of(retired, name)
    torch.testing.assert_close(images_of(load_generator(retired / f"{name}-run")), expected["images"])
    told = command("train", f"resume={name}-run", "steps=+2", f"data.root={folder}", f"hydra.run.dir={name}-new")
    assert json.loads((retired / f"{name}-new/summary.json").read_text())["steps"] == (4 if name == folder else 6)
    assert classes_in(retired, f"{name}-new/{LAST}") == expected["classes"]
    options = OmegaConf.load(retired / f"{name}-new/config.yaml")
    assert {key: OmegaConf.select(options, key) for key in UPGRADED[folder]} == UPGRADED[folder]
    assert ("goes on with model.loss=relativistic_pairing" in told) == ("model.loss" in UPGRADED[folder])
    assert ("scores and best.ckpt begin anew" in told) == (folder in ("umlauts", "shards"))  # the runs of 0.1.0


def test_the_checkpoint_of_an_upgraded_run_is_not_taken_for_an_old_one(command, retired):
    words = "steps=+1", "strategy=single", "callbacks=no_scores", "~callbacks.progress_bar"
    assert "begin anew" in command("train", "resume=umlauts-run", *words, "hydra.run.dir=once")
    assert "begin anew" not in command("train", "resume=once", *words, "hydra.run.dir=twice")
    assert classes_in(retired, f"twice/{LAST}") == expected_of(retired, "umlauts")["classes"]


def test_a_checkpoint_of_today_or_of_a_script_changes_no_option():
    data = {"_target_": "lightning_decgan.data.ImageFolderDataModule", "partition": "iid", "alpha": "${alpha}"}
    options = {"alpha": None, "data": data, "model": {"_target_": "mine.DecentralizedGANModule", "generated_labels": 1}}
    for checkpoint in ({"decgan": "", "decgan_version": "0.9.0", "decgan_split": "digest"}, {"state_dict": {}}):
        config, content = OmegaConf.create(options), dict(checkpoint)
        assert upgrade(config, content) == []
        assert (OmegaConf.to_container(config), content) == (options, checkpoint)


@pytest.mark.parametrize(("name", "release"), EXPORTED)
def test_an_export_draws_the_same_images_and_is_scored_on_its_classes(command, retired, name, release):
    file = f"{name}-{release}.ckpt"
    drawn = images_of(load_generator(retired / file))
    torch.testing.assert_close(drawn, expected_of(retired, name)["images"], rtol=0, atol=2e-3)  # it has 16 bits
    # The default part is refused unless the files and their classes are those of the run.
    told = command("evaluate", file, "--data-root", name, "--features", "tests.pictures:PIXELS", "--samples", 8)
    assert "frechet" in told.lower()
    assert ("may have been trained on" in told) == (name == "umlauts")


def test_old_r3gan_weights_keep_their_way_of_halving_in_a_new_run(command, retired):
    words = "data=image_folder", "data.root=shards", "channels=1", "image_size=8", "batch_size=2", "steps=1"
    words += "num_classes=2", "data.labels=folders", "strategy=single", "logger=none", "callbacks=no_scores"
    command("train", *words, "init_from=parts-run", "hydra.run.dir=tuned")
    assert torch.nn.Upsample in map(type, load_trained(retired / "tuned").model.discriminator.layers)


def test_a_script_loads_a_checkpoint_whose_loss_is_gone_and_is_told_of_the_other_split(retired, tmp_path):
    content = torch.load(retired / "umlauts-run" / LAST)
    torch.save({key: value for key, value in content.items() if not key.startswith("decgan")}, tmp_path / "old.ckpt")
    trained = load_trained(retired / "umlauts-run").model
    networks = {"generator": trained.generator, "discriminator": trained.discriminator, "optimizer": "OptimisticSGD"}
    with pytest.warns(UserWarning, match="relativistic_pairing takes its place"):
        gan = DecentralizedGANModule.load_from_checkpoint(tmp_path / "old.ckpt", **networks)
    assert isinstance(gan.loss, RelativisticPairing)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    data = ImageFolderDataModule(retired / "umlauts", batch_size=2, image_size=8, channels=1, class_order=[1, 0])
    with pytest.warns(UserWarning, match="some validation images may have been trained on"):
        Trainer(accelerator="cpu", max_steps=8, **quiet).fit(gan, datamodule=data, ckpt_path=tmp_path / "old.ckpt")
    assert gan.batches_seen == 4


@pytest.mark.parametrize(("features", "count"), [("my_network", True), ("images_cnn", False)])
def test_old_scores_count_unless_their_classifier_is_another_now(stored, tmp_path, features, count):
    checkpoint = torch.load(stored / "830b7e6/run" / LAST)
    scores, best = FidelityCallback(ClassifierFeatures(1, 8, 2, name=features)), BestCheckpoint(tmp_path)
    best.setup(Trainer(accelerator="cpu", callbacks=[scores, best], logger=False), None, "fit")
    scores.on_load_checkpoint(None, None, checkpoint)
    best.load_state_dict(checkpoint["callbacks"][best.state_key])
    assert (scores.state_key in checkpoint["callbacks"], best.best_model_score is not None) == (count, count)
