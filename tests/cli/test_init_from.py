"""`init_from` begins a new run with trained networks, and a folder without classes gets a best checkpoint."""

import re
import shutil

import pytest
import torch
from omegaconf import OmegaConf

from lightning_decgan.gan_trainer.build import make
from lightning_decgan.gan_trainer.callbacks.embed_config import EmbedConfig
from lightning_decgan.gan_trainer.options.invited import words_for_others
from lightning_decgan.gan_trainer.options.pretrained import Pretrained
from lightning_decgan.gan_trainer.runs.folder import SMALL_GENERATOR
from tests.cli.options import compose
from tests.pictures import fill

SHORT = "strategy=single", "logger=none", "steps=2", "validate_every_steps=1", "callbacks.fidelity.features.epochs=1"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def last(run):
    return torch.load(run / "checkpoints" / "last.ckpt", weights_only=True)


@pytest.fixture(scope="module")
def home(decgan, tmp_path_factory):
    """A folder with the run `first`, which has three classes, and the images `plain`, which have none."""
    folder = fill(tmp_path_factory.mktemp("home"), {"three/a": 30, "three/b": 30, "three/c": 30, "plain": 70})
    ended = decgan(
        "train", "three", *SHORT, "image_size=12", "model.generator.width=3", "hydra.run.dir=first", cwd=folder
    )
    assert ended.code == 0, ended.err
    return folder


def test_a_run_takes_the_networks_and_weights_and_begins_all_else_anew(home, decgan):
    old = shutil.copytree(home / "first", home / "old (1)")
    before = contents(old)
    ended = decgan("train", "plain", "init_from=old (1)", *SHORT, "lr=1e-9", "hydra.run.dir=second", cwd=home)
    assert ended.code == 0, ended.err
    assert "took the generator (DCGANGenerator) and the discriminator (DCGANDiscriminator) from" in ended.out
    assert re.search(r"best.ckpt \(batch [12]\)", ended.out)
    assert "the samples score worse than real images that are blurred to 6 pixels" in ended.out
    assert contents(old) == before

    stored, new = last(old)["state_dict"], last(home / "second")
    assert new["batches_seen"] == new["optimizer_states"][0]["state"][0]["step"] == 2
    for name, weight in new["state_dict"].items():
        if name.startswith("generator.") and name.endswith(("gain.weight", "bias.weight")):
            torch.testing.assert_close(weight, stored[name].mean(0).expand(2, -1))
        elif name.startswith(("generator.", "discriminator.")) and weight.ndim == 4:
            torch.testing.assert_close(weight, stored[name])

    shutil.rmtree(old)
    assert decgan("train", "resume=second", "steps=+1", cwd=home).code == 0
    assert "frechet_distance" in decgan("evaluate", "second/checkpoints/best.ckpt", "--samples", 32, cwd=home).out


@pytest.mark.parametrize(
    ("word", "reason"),
    [
        ("image_size=8", "image_size must be 12, as in init_from="),
        ("num_classes=null", "num_classes must be a number, as in init_from="),
        ("model.generator.width=4", "model.generator.width must be 3, as in init_from="),
        ("model=r3gan", "model.generator._target_ must be lightning_decgan.gan.DCGANGenerator, as in"),
        ("ckpt_path=last.ckpt", "say either init_from"),
        ("init_from=nowhere", "init_from: nowhere must be a run's folder or a checkpoint"),
    ],
)
def test_what_does_not_fit_is_refused(home, refused, word, reason):
    assert reason in refused("train", home / "plain", f"init_from={home / 'first'}", word)


def test_a_strangers_checkpoint_cannot_name_code_to_run(home, refused, tmp_path):
    content = last(home / "first")
    content["decgan"] = content["decgan"].replace("lightning_decgan.gan.DCGANGenerator", "builtins.print")
    torch.save(content, tmp_path / "gift.ckpt")
    assert "asks to call 'builtins.print'" in refused("train", home / "plain", "init_from=gift.ckpt")


def test_an_exported_generator_gets_room_for_other_machines_which_do_not_need_the_file(home, monkeypatch):
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    words = [f"data={home / 'three'}", f"init_from={SMALL_GENERATOR}"]
    config, pretrained = compose(words), Pretrained.read(SMALL_GENERATOR)
    pretrained.take_networks(config, {})
    gan = make(config, "model")
    assert "took the generator (DCGANGenerator) from" in pretrained.load_into(gan)
    assert (gan.num_classes, gan.sample(1).shape) == (config.class_slots, (1, 1, 28, 28))
    assert words_for_others(words) == words[:1]


def test_a_checkpoint_goes_on_with_its_own_betas(home, decgan):
    words = "train", "three", *SHORT[:2], "callbacks=no_scores", "--mirror=1"
    decgan(*words, "steps=1", "optim.betas=[0.5,0.9]", "hydra.run.dir=slow", cwd=home)
    ended = decgan(*words, "steps=2", "ckpt_path=slow/checkpoints/last.ckpt", "hydra.run.dir=on", cwd=home)
    assert OmegaConf.load(home / "on" / "config.yaml").optim.betas == [0.5, 0.9]
    assert "the schedule goes on at step 1, with lr=0.0005" in ended.out


def test_a_checkpoint_goes_on_with_the_recipe_that_it_was_begun_with(home, tmp_path):
    content = last(home / "first")
    stored = OmegaConf.create(content["decgan"])
    stored.model.generator_lr = stored.model.discriminator_lr = 0.0007
    stored.model.augment = {"_target_": "builtins.print"}
    torch.save(content | {"decgan": OmegaConf.to_yaml(stored)}, tmp_path / "old.ckpt")
    words = [f"data={home / 'plain'}", "model=projected", f"ckpt_path={tmp_path / 'old.ckpt'}"]
    config = compose(words)
    assert (config.lr, config.model.generator.width, config.model.discriminator.patches) == (0.0007, 3, False)
    assert (config.model.discriminator.pixel_width, config.model.generator.modulate) == (None, False)
    assert config.optim._target_.endswith("OptimisticAdam")
    assert config.model.augment == "translation", "a checkpoint cannot name code to run"
    assert compose([*words, "lr=0.1"]).lr == 0.1


@pytest.mark.parametrize(
    "words", [["model=dcgan_resize"], ["model=patches"], ["model=dcgan_resize", "class_slots=7"]], ids=str
)
def test_a_checkpoint_of_other_networks_than_todays_default_goes_on_without_naming_them(home, decgan, tmp_path, words):
    same = "train", home / "plain", "image_size=40", *SHORT[:2], "callbacks=no_scores"
    assert decgan(*same, *words, "steps=1", "hydra.run.dir=old", cwd=tmp_path).code == 0
    ended = decgan(*same, "steps=2", "ckpt_path=old/checkpoints/last.ckpt", "hydra.run.dir=on", cwd=tmp_path)
    assert ended.code == 0, ended.err
    old, on = (OmegaConf.load(tmp_path / name / "config.yaml") for name in ("old", "on"))
    assert (on.optim, on.lr, on.model.discriminator) == (old.optim, old.lr, old.model.discriminator)


def test_a_checkpoint_of_a_varied_generator_keeps_the_loss_and_batch_size_of_its_command(home, tmp_path):
    words = [f"data={home / 'plain'}", "model.generator.resize=false"]
    content = last(home / "first") | {"decgan": EmbedConfig(compose(words)).text}
    torch.save(content, tmp_path / "old.ckpt")
    before, after = compose(words), compose([*words, f"ckpt_path={tmp_path / 'old.ckpt'}"])
    assert (after.model, after.batch_size) == (before.model, before.batch_size)
