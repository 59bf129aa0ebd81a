"""Generators taken away: files for other programs, a small checkpoint, and a module for scripts."""

import json
import re
import sys
from pathlib import Path

import pytest
import torch

import lightning_decgan
from lightning_decgan import load_generator
from lightning_decgan.gan_trainer.build import make
from lightning_decgan.gan_trainer.callbacks.embed_config import EmbedConfig
from lightning_decgan.gan_trainer.commands.export import run_exported
from lightning_decgan.gan_trainer.runs.trained import load_trained
from lightning_decgan.utils.errors import UsageError
from tests.checkpoints import tiny_checkpoint
from tests.cli.options import compose
from tests.pictures import fill


@pytest.fixture(scope="module", params=[None, 10], ids=["plain", "by class"])
def checkpoint(request, tmp_path_factory):
    classes = [] if request.param is None else [f"num_classes={request.param}"]
    return tiny_checkpoint(tmp_path_factory.mktemp("trained"), *classes)


@pytest.mark.parametrize("ending", ["onnx", "pt2", "ckpt"])
def test_an_exported_generator_draws_what_the_original_draws(checkpoint, decgan, tmp_path, ending):
    if ending == "onnx":
        pytest.importorskip("onnxruntime")
    ended = decgan("export", checkpoint, "-o", f"generator.{ending}", cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert float(re.search(r"differ by at most (\S+)", ended.out)[1]) < 1e-3
    model = load_trained(checkpoint).model
    latent = torch.randn(7, 64)
    labels = () if model.num_classes is None else (torch.arange(7),)
    found = run_exported(tmp_path / f"generator.{ending}", latent, *labels)
    torch.testing.assert_close(found, model.render(latent, labels=labels[0] if labels else None), atol=1e-3, rtol=0)


@pytest.mark.parametrize("model", ["dcgan_resize", "resnet_small", "sagan_small", "r3gan_small"])
def test_every_kind_of_generator_can_be_exported(decgan, tmp_path, model):
    pytest.importorskip("onnxruntime")
    checkpoint = tiny_checkpoint(tmp_path, f"model={model}", "image_size=32", "num_classes=10")
    for ending in ("onnx", "pt2"):
        ended = decgan("export", checkpoint, "-o", f"generator.{ending}", cwd=tmp_path)
        assert ended.code == 0, ended.err
        assert float(re.search(r"differ by at most (\S+)", ended.out)[1]) < 1e-3


def test_an_export_names_its_classes_and_holds_no_path_of_this_machine(decgan, tmp_path):
    onnxruntime = pytest.importorskip("onnxruntime")
    photos = fill(tmp_path / "photos", {"ash": 10, "birch": 10})
    words = "data=image_folder", f"data.root={photos}", "num_classes=2"
    tiny_checkpoint(tmp_path, *words)
    for ending in ("onnx", "pt2", "ckpt"):
        assert "classes: 0 ash, 1 birch" in decgan("export", "gan.ckpt", "-o", f"small.{ending}", cwd=tmp_path).out
        stored = (tmp_path / f"small.{ending}").read_bytes()
        for path in (tmp_path, Path(lightning_decgan.__file__).parent, Path(torch.__file__).parent):
            assert str(path).encode() not in stored
    extra = {"class_names": ""}
    torch.export.load(tmp_path / "small.pt2", extra_files=extra)
    metadata = onnxruntime.InferenceSession(tmp_path / "small.onnx").get_modelmeta().custom_metadata_map
    assert json.loads(extra["class_names"]) == json.loads(metadata["class_names"]) == ["ash", "birch"]
    assert load_generator(tmp_path / "small.ckpt").class_names == ["ash", "birch"]


def test_an_export_does_not_say_where_the_discriminators_resnet_was(tmp_path):
    config = compose(["model=projected", "image_size=32", "model.discriminator.weights=/home/anna/resnet.safetensors"])
    content = {"decgan": EmbedConfig(config).text, "state_dict": make(config, "model").state_dict()}
    torch.save(content, tmp_path / "gan.ckpt")
    assert "anna" not in load_trained(tmp_path / "gan.ckpt").without_training()["decgan"]


def test_a_small_checkpoint_is_as_good_as_a_run_to_the_commands(checkpoint, decgan, tmp_path):
    assert decgan("export", checkpoint, "-o", "small.ckpt", cwd=tmp_path).code == 0
    assert (tmp_path / "small.ckpt").stat().st_size < checkpoint.stat().st_size / 4
    assert decgan("sample", "small.ckpt", "-n", 4, cwd=tmp_path).code == 0
    assert (tmp_path / "samples.png").is_file()


def test_a_generator_for_scripts_draws_from_a_run(run):
    generator = load_generator(run)
    assert not generator.training
    latent = torch.randn(3, generator.latent_dim)
    torch.testing.assert_close(generator(latent), load_trained(run).model.render(latent))


def test_the_package_draws_clothes_without_any_run(decgan, tmp_path):
    ended = decgan("sample", "--by-class", cwd=tmp_path)
    assert ended.out == "classes.png\n"
    assert "this is the package's small generator of clothes; for yours: decgan sample RUN" in ended.err
    images = load_generator()(torch.randn(10, 64), torch.arange(10))
    assert images.std() > 0.3, "clothes on black"


def test_an_export_does_not_replace_what_a_run_goes_on_from(checkpoint, refused, tmp_path):
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints" / "last.ckpt").write_bytes(checkpoint.read_bytes())
    (tmp_path / "copy.ckpt").write_bytes(checkpoint.read_bytes())
    for path in ("checkpoints/last.ckpt", "copy.ckpt"):
        said = refused("export", path, "-o", path)
        assert said == f"--output must not replace a checkpoint to go on from, found {path}"


def test_a_file_for_other_programs_is_no_generator_for_scripts(tmp_path):
    (tmp_path / "generator.onnx").touch()
    with pytest.raises(UsageError, match="is for other programs; for this one: decgan export"):
        load_generator(tmp_path / "generator.onnx")


def test_without_onnx_the_command_says_what_to_install(checkpoint, refused, monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    assert "pip install 'lightning-decgan[onnx]'" in refused("export", checkpoint, "-o", "generator.onnx")
