"""`decgan train` with a generator that was written for other code."""

from torch import nn

from lightning_decgan.gan_trainer.build import _make_callback, make
from tests.cli.options import compose


class FixedSize(nn.Sequential):
    """Takes none of a recipe's settings, and latents (n, 4, 1, 1)."""

    def __init__(self, gpus=1):
        super().__init__(nn.ConvTranspose2d(4, 1, 8), nn.Tanh())


def test_a_generator_that_takes_no_settings_is_checked_by_its_images(refused):
    words = "train", f"model.generator._target_={__name__}.FixedSize", "+model.latent_dim=4", "callbacks=no_scores"
    assert "must make images of the shape (1, 16, 16), found (1, 8, 8)" in refused(*words, "image_size=16")
    assert "nothing reads model.generator.num_classes" in refused(*words, "image_size=8", "num_classes=10")


def test_the_classifier_of_a_mirrored_run_learns_mirror_images(monkeypatch):
    monkeypatch.setattr("lightning_decgan.gan_trainer.build.make", lambda config, key, **arguments: arguments)
    config = compose(["+model.mirror=true"])
    assert _make_callback(config, "fidelity", make(config, "model")) == {"features": {"mirror": True}}
