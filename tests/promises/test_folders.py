"""A run that an earlier release has begun keeps its files, classes and validation images, where today's differ."""

import json
import shutil

import pytest
import torch
from lightning.pytorch import Trainer
from PIL import Image

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator
from tests.checkpoints import tiny_checkpoint
from tests.pictures import PIXELS, fill, noise, write

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")

HELD_BACK = {
    1: ["00000/1.png", "00000/2 (1).png", "00000/3.png", "00000/4 (1).png"],
    2: ["00000/3.png", "00000/5 (1).png", "00001/0.png", "00001/1.png", "00001/5.png"],
}
"""What 830b7e6 and eadcbcb hold back of this folder."""


def make_folder(root):
    """Shards with twins, and files that only later releases read."""
    write(fill(root, {"00000": 6, "00001": 6}), "00000/new.ppm", "00001/later.gif", "00001/new.avif")
    Image.fromarray(noise(0, 1).astype("f4")).save(root / "00000/float.tif")
    for number in range(6):
        shutil.copy(root / f"00000/{number}.png", root / f"00000/{number} (1).png")
    return root


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return make_folder(tmp_path_factory.mktemp("shards"))


def as_saved_by(reader, content):
    """Take out of a checkpoint what later releases have added."""
    del content["folder_reader"]
    if reader == 1:
        del content["given_as_objects"]
    if "decgan" in content:
        content["decgan"] = content["decgan"].replace(f"  reader: {reader}\n", "")
    return content


def fit(folder, steps, classes=None, ckpt_path=None):
    data = ImageFolderDataModule(folder, batch_size=2, image_size=8, validation_fraction=0.25)
    sizes = {"image_size": 8, "channels": 3, "width": 2, "num_classes": classes}
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = Trainer(accelerator="cpu", max_steps=2 * steps, **quiet)
    gan = DecentralizedGANModule(DCGANGenerator(**sizes), DCGANDiscriminator(**sizes))
    trainer.fit(gan, datamodule=data, ckpt_path=ckpt_path)
    return trainer, [data.val_dataset.dataset.paths[index] for index in data.val_dataset.indices]


@pytest.mark.parametrize("reader", HELD_BACK)
def test_a_script_that_resumes_holds_the_same_images_back_also_the_second_time(folder, tmp_path, reader):
    trainer, today = fit(folder, 1)
    trainer.save_checkpoint(tmp_path / "new.ckpt")
    assert fit(folder, 2, ckpt_path=tmp_path / "new.ckpt")[1] == today != HELD_BACK[reader]
    torch.save(as_saved_by(reader, torch.load(tmp_path / "new.ckpt")), tmp_path / "old.ckpt")
    for steps in (2, 3):
        trainer, held_back = fit(folder, steps, ckpt_path=tmp_path / "old.ckpt")
        assert held_back == HELD_BACK[reader]
        trainer.save_checkpoint(tmp_path / "old.ckpt")


def test_a_script_that_counts_on_a_class_for_every_folder_gets_them(folder):
    with pytest.warns(DeprecationWarning, match='use labels="folders"'):
        assert fit(folder, 1, classes=2)[1] == HELD_BACK[2]


@pytest.mark.parametrize("reader", [1, 2])
def test_the_commands_go_on_export_and_score_with_the_same_images(folder, decgan, tmp_path, reader, monkeypatch):
    words = ["data=image_folder", f"data.root={folder}", "data.validation_fraction=0.25", "num_classes=2"]
    words += ["batch_size=2", "image_size=8", "model.generator.width=4", "model.discriminator.width=4"]
    content = torch.load(tiny_checkpoint(tmp_path, *words, f"data.reader={reader}"))
    torch.save(as_saved_by(reader, content), tmp_path / "old.ckpt")
    words += ["strategy=single", "callbacks=no_scores", "logger=none", "steps=3", "ckpt_path=old.ckpt"]
    assert "need a new run" in decgan("train", *words, "data.value_range=[0,9]", cwd=tmp_path).err
    assert decgan("train", *words, "hydra.run.dir=run", cwd=tmp_path).code == 0
    assert decgan("export", "old.ckpt", "-o", "small.ckpt", cwd=tmp_path).code == 0
    images = ImageFolderDataModule(folder, image_size=8).load()
    expected = [images[images.paths.index(path)][0].numpy().tobytes() for path in HELD_BACK[reader]]
    for run in ("old.ckpt", "small.ckpt", "run"):
        monkeypatch.setenv("DECGAN_CACHE_DIR", str(tmp_path / f"cache of {run}"))  # or no image would be read again
        PIXELS.seen.clear()
        options = ("--features", "tests.pictures:PIXELS", "--samples", 4, "--data-root", folder)
        assert decgan("evaluate", run, *options, "--json", "scores.json", cwd=tmp_path).code == 0
        assert json.loads((tmp_path / "scores.json").read_text())["real_images"] == len(expected)
        assert PIXELS.seen[-4 - len(expected) : -4] == expected


@pytest.fixture(scope="module")
def spelled(tmp_path_factory):
    root = fill(tmp_path_factory.mktemp("spelled"), {"images": 24})
    rows = [f"images/{number}.png,{('Cat', 'cat', 'dog')[number % 3]}" for number in range(24)]
    (root / "labels.csv").write_text("\n".join(["file,label", *rows]))
    return root


def test_a_run_that_has_cat_in_two_spellings_keeps_both_classes(decgan, spelled, tmp_path):
    words = ("data=image_folder", f"data.root={spelled}", "image_size=8", "batch_size=4", "num_classes=3", "steps=1")
    words += ("strategy=single", "callbacks=no_scores", "logger=none", "data.ignore_case=false", "hydra.run.dir=old")
    assert decgan("train", *words, cwd=tmp_path).code == 0
    options, last = tmp_path / "old" / "config.yaml", tmp_path / "old" / "checkpoints" / "last.ckpt"
    content = torch.load(last)
    del content["merges_spellings"]
    content["decgan"] = content["decgan"].replace("  ignore_case: false\n", "")
    torch.save(content, last)
    options.write_text(options.read_text().replace("  ignore_case: false\n", ""))
    for before, after in (("old", "new"), ("new", "newer")):
        ended = decgan("train", f"resume={before}", "steps=+1", f"hydra.run.dir={after}", cwd=tmp_path)
        assert ended.code == 0, ended.err
        assert torch.load(tmp_path / after / "checkpoints" / "last.ckpt")["decgan_classes"] == ["Cat", "cat", "dog"]


def test_a_script_that_counts_on_both_spellings_gets_them(spelled):
    assert fit(spelled, 1, classes=3)[0].datamodule.class_names == ("Cat", "cat", "dog")
    assert fit(spelled, 1, classes=2)[0].datamodule.num_classes == 2
