"""`decgan train` with a generator that was written for other code."""

import torch
from torch import nn

from lightning_decgan import load_generator
from lightning_decgan.cli.build import _make_callback, make
from lightning_decgan.cli.options.config import compose


class FixedSize(nn.Sequential):
    """Takes none of a recipe's settings, and latents (n, 4, 1, 1)."""

    def __init__(self, gpus=1):
        super().__init__(nn.ConvTranspose2d(4, 1, 8), nn.Tanh())


def test_a_generator_need_not_take_the_shape_of_the_images(decgan, refused, tmp_path):
    words = "train", f"model.generator._target_={__name__}.FixedSize", "+model.latent_dim=4", "callbacks=no_scores"
    ended = decgan(*words, "image_size=8", "workers=1", "steps=2", "logger=none", "run_dir=run", cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert load_generator(tmp_path / "run", trust_targets=True)(torch.zeros(2, 4)).shape == (2, 1, 8, 8)
    assert "must make images of the shape (1, 16, 16), found (1, 8, 8)" in refused(*words, "image_size=16")
    assert "nothing reads model.generator.num_classes" in refused(*words, "image_size=8", "num_classes=10")


def test_the_classifier_of_a_mirrored_run_learns_mirror_images(monkeypatch):
    monkeypatch.setattr("lightning_decgan.cli.build.make", lambda config, key, **arguments: arguments)
    config = compose(["+model.mirror=true"])
    assert _make_callback(config, "fidelity", make(config, "model")) == {"features": {"mirror": True}}
