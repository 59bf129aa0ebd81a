"""Feature networks, and the features and networks that are cached."""

import os
import random
import sys
import urllib.error
import warnings

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from lightning_decgan.data import DigitsDataModule, ImageDataModule, InMemoryImages
from lightning_decgan.metrics import (
    ClassifierFeatures,
    ExtractorFeatures,
    extract,
    hub_features,
    import_features,
    inception_features,
    network_digest,
    real_features,
    train_classifier_features,
)
from lightning_decgan.metrics import features as features_module
from lightning_decgan.torchrun.watch import Watch


class Squares(ImageDataModule):
    """Forty small random images, and six for testing."""

    name, channels, num_classes, class_names = "squares", 1, 2, ("a", "b")

    def __init__(self, change: float = 0.0, **settings) -> None:
        super().__init__(**{"batch_size": 4, "image_size": 8, "validation_fraction": 0.25} | settings)
        self.images = torch.rand(46, 1, 8, 8, generator=torch.Generator().manual_seed(1)) * 2 - 1
        self.images[7, 0, 0, 0] += change

    def load(self) -> InMemoryImages:
        return InMemoryImages(self.images[:40], torch.arange(40) % 2)

    def load_test(self) -> InMemoryImages:
        return InMemoryImages(self.images[40:], torch.arange(6) % 2)


def network(seed: int = 0, name: str = "net") -> ClassifierFeatures:
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        return ClassifierFeatures(1, 8, 2, num_features=5, name=name)


def same_weights(one, other):
    return all(torch.equal(a, b) for a, b in zip(one.state_dict().values(), other.state_dict().values(), strict=True))


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


@pytest.fixture(scope="module")
def trained(cache):
    before = torch.get_rng_state(), np.random.get_state()[1].tolist(), random.getstate(), torch.get_num_threads()
    found = train_classifier_features(DigitsDataModule(), cache_dir=cache, epochs=8)
    assert torch.equal(before[0], torch.get_rng_state())
    assert before[1:] == (np.random.get_state()[1].tolist(), random.getstate(), torch.get_num_threads())
    return found


def test_digits_are_told_apart_better_than_ninety_seven_times_in_a_hundred(trained):
    digits = DigitsDataModule()
    digits.setup()
    images, labels = zip(*digits.val_dataset, strict=True)
    correct = (trained.head(trained(torch.stack(images))).argmax(dim=1) == torch.stack(labels)).double().mean().item()
    assert trained.accuracy == pytest.approx(correct, abs=1e-12)
    assert trained.accuracy > 0.97
    assert trained.name == "digits_cnn"
    assert not any(module.training for module in trained.modules())


def test_a_network_is_trained_once(trained, cache, monkeypatch):
    monkeypatch.setattr(features_module, "_train", lambda *_: pytest.fail("trained again"))
    again = train_classifier_features(DigitsDataModule(), cache_dir=cache, epochs=8)
    assert same_weights(trained, again)
    assert again.accuracy == trained.accuracy


def test_the_seed_decides_the_network(tmp_path):
    one, other = (train_classifier_features(Squares(), cache_dir=tmp_path / folder, epochs=1) for folder in "ab")
    assert same_weights(one, other)
    assert not same_weights(one, train_classifier_features(Squares(), cache_dir=tmp_path, epochs=1, seed=1))


def test_decgan_run_does_not_take_the_classifier_for_a_training_without_gossip(tmp_path):
    watch = Watch()
    with register_optimizer_step_post_hook(watch.see_step):
        train_classifier_features(Squares(), epochs=1, cache_dir=tmp_path)
    assert watch._steps == 0


def test_data_without_classes_trains_a_classifier_of_groups():
    data = Squares()
    data.num_classes = None
    network = train_classifier_features(data, epochs=1, most_images=16)
    assert (network.head.out_features, network.name) == (4, "squares_cnn_16")


def test_features_of_all_layers_show_a_speckle_that_changes_no_class():
    data = DigitsDataModule()
    networks = [train_classifier_features(data, epochs=4, all_layers=all_layers) for all_layers in (False, True)]
    assert [network.name for network in networks] == ["digits_cnn", "digits_cnn_layers"]
    images = torch.stack([image for image, _ in data.val_dataset])
    speckled = images + 0.3 * torch.randn(images.shape, generator=torch.Generator().manual_seed(0))

    def shift(network):
        """Return how far the mean of the features moves, in units of their spread."""
        before, after = extract(network, images, real=True), extract(network, speckled, real=False)
        return (after - before).mean(dim=0).norm() / before.std(dim=0).norm()

    assert shift(networks[1]) > 1.5 * shift(networks[0])


@pytest.mark.parametrize("all_layers", [False, True])
@pytest.mark.parametrize(("channels", "image_size"), [(1, 8), (3, 33), (2, 64)])
def test_a_classifier_takes_images_of_its_size_only(channels, image_size, all_layers):
    network = ClassifierFeatures(channels, image_size, 7, num_features=48, all_layers=all_layers)
    assert extract(network, torch.zeros(3, channels, image_size, image_size), real=True).shape == (3, 48)
    with pytest.raises(ValueError, match=r"images of cnn must be \(n, .* found \(3, 3, 16, 16\)"):
        network(torch.zeros(3, 3, 16, 16))


def test_a_word_is_not_taken_for_all_layers():
    with pytest.raises(ValueError, match=r"all_layers must be .* found 'no'"):
        train_classifier_features(Squares(), all_layers="no")


def test_real_images_must_be_in_range_and_generated_ones_may_diverge():
    images = torch.zeros(2, 1, 8, 8)
    images[1, 0, 3, 3] = float("inf")
    found = extract(network(), images, real=False)
    assert found.isnan().all(dim=1).tolist() == [False, True]
    for wrong in (images, torch.full((1, 1, 8, 8), 255.0), torch.full((1, 1, 8, 8), float("nan"))):
        with pytest.raises(ValueError, match=r"real images must be finite and in \[-1, 1\], found"):
            extract(network(), wrong, real=True)


def test_autocast_does_not_change_features():
    images = (torch.rand(4, 1, 8, 8) * 2 - 1).bfloat16()
    with torch.autocast("cpu", dtype=torch.bfloat16):
        inside = extract(network(), images, real=True)
    assert torch.equal(inside, extract(network(), images.float(), real=True))


def test_features_are_those_of_the_images_of_the_part_in_order(tmp_path):
    data, net = Squares(), network()
    data.setup()
    parts = {"train": data.train_dataset, "validation": data.val_dataset, "test": data.load_test()}
    for part, dataset in parts.items():
        images = torch.stack([image for image, _ in dataset])
        found = real_features(data, net, part, cache_dir=tmp_path)
        torch.testing.assert_close(found, extract(net, images, real=True))
    with pytest.raises(ValueError, match="part must be train, validation or all: digits has no test images"):
        real_features(DigitsDataModule(), net, "test", cache_dir=tmp_path)


@pytest.mark.parametrize(
    ("data", "net", "part"),
    [
        ({"change": 1e-3}, {}, "validation"),
        ({"validation_fraction": 0.5}, {}, "validation"),
        ({"seed": 3}, {}, "validation"),
        ({}, {"seed": 1}, "validation"),
        ({}, {"name": "other"}, "validation"),
        ({}, {}, "train"),
    ],
    ids=["one pixel", "the size of the split", "the split", "the network's weights", "its name", "the part"],
)
def test_anything_else_is_another_file(tmp_path, data, net, part):
    for _ in range(2):
        real_features(Squares(), network(), cache_dir=tmp_path)
        real_features(Squares(**data), network(**net), part, cache_dir=tmp_path)
    assert len(list(tmp_path.iterdir())) == 2


def test_features_of_a_network_whose_code_has_changed_are_computed_again(tmp_path, monkeypatch):
    before = real_features(Squares(), network(), cache_dir=tmp_path)
    forward = ClassifierFeatures.forward
    monkeypatch.setattr(ClassifierFeatures, "forward", lambda self, images: forward(self, images.flip(-1)))
    with pytest.warns(UserWarning, match="is outdated; computing it again"):
        assert not torch.allclose(real_features(Squares(), network(), cache_dir=tmp_path), before)


class Attack:
    def __reduce__(self):
        return os.mkdir, ("pwned",)


@pytest.mark.parametrize("damage", ["empty", "text", "truncated", "flipped", "code"])
def test_a_damaged_file_is_reported_and_computed_again(tmp_path, monkeypatch, damage):
    monkeypatch.chdir(tmp_path)
    correct = real_features(Squares(), network(), cache_dir=tmp_path / "cache")
    (path,) = (tmp_path / "cache").iterdir()
    content = bytearray(path.read_bytes())
    if damage == "code":
        np.savez(path, features=np.array([Attack()], dtype=object))
    elif damage == "flipped":
        content[content.index(correct.numpy().tobytes()) + 3] ^= 1
        path.write_bytes(content)
    else:
        path.write_bytes({"empty": b"", "text": b"no features", "truncated": content[: len(content) // 2]}[damage])
    with pytest.warns(UserWarning, match=f"{path} cannot be read .*; computing it again"):
        assert torch.equal(real_features(Squares(), network(), cache_dir=tmp_path / "cache"), correct)
    assert not (tmp_path / "pwned").exists()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        real_features(Squares(), network(), cache_dir=tmp_path / "cache")


def test_a_folder_that_cannot_be_written_is_a_warning(tmp_path):
    (tmp_path / "file").write_text("in the way")
    with pytest.warns(UserWarning, match="cannot be written .*; it will be computed again next time"):
        found = real_features(Squares(), network(), cache_dir=tmp_path / "file")
    assert torch.equal(found, real_features(Squares(), network(), cache_dir=tmp_path))


def test_the_cache_lies_where_the_environment_says(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name, folder in (("", ".cache/lightning_decgan/features"), ("XDG_CACHE_HOME", "xdg/lightning_decgan/features"),
                         ("DECGAN_CACHE_DIR", "own")):  # fmt: skip
        monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
        if name:
            monkeypatch.setenv(name, str(tmp_path / folder.partition("/")[0]))
        real_features(Squares(), network())
        assert len(list((tmp_path / folder).iterdir())) == 1


def test_the_digest_of_a_network_covers_every_buffer_and_dtype():
    other = network()
    assert network_digest(network()) == network_digest(other)
    other.body[1].running_mean[0] += 1e-6
    assert len({network_digest(one) for one in (network(), other, network().double(), network().bfloat16())}) == 4


class Pixels(nn.Module):
    """An extractor of torch-fidelity's kind: the features are the colour of the first pixel."""

    def __init__(self, name="", features_list=()):
        super().__init__()

    @staticmethod
    def get_default_feature_layer_for_metric(metric):
        return "first"

    def forward(self, pixels):
        assert pixels.dtype == torch.uint8
        assert pixels.shape[1] == 3
        return (pixels[:, :, 0, 0],)


def test_an_extractor_gets_what_a_png_would_hold():
    network = ExtractorFeatures(Pixels(), "pixels")
    values = torch.tensor([-1.0, -0.5, 0.0, 0.5, 1.0, 0.999]).reshape(-1, 1, 1, 1)
    assert torch.equal(network(values), ((values + 1) * 127.5).round().reshape(-1, 1).expand(-1, 3))
    diverged = extract(network, torch.tensor([0.0, float("nan")]).reshape(2, 1, 1, 1), real=False)
    assert diverged.isnan().all(dim=1).tolist() == [False, True], "although bytes know no NaN"


def make_pixels():
    return ExtractorFeatures(Pixels(), "pixels")


own_network = make_pixels()


def test_features_of_ones_own_are_imported_by_name():
    names = {name: import_features(f"{__name__}:{name}").name for name in ("make_pixels", "own_network", "Pixels")}
    assert names == {"make_pixels": "pixels", "own_network": "pixels", "Pixels": "Pixels-first"}
    with pytest.raises(ValueError, match=r"features must be module:name, found 'vgg'"):
        import_features("vgg")
    with pytest.raises(TypeError, match=r"features must be a torch.nn.Module with attributes num_features and name"):
        import_features("torch.nn:Flatten")


def test_what_is_missing_for_inception_is_said(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch_fidelity", None)  # for `import` as if it were not there
    monkeypatch.delitem(sys.modules, "torch_fidelity.feature_extractor_inceptionv3", raising=False)
    with pytest.raises(ImportError, match=r"pip install 'lightning-decgan\[fidelity\]'"):
        inception_features()

    def unreachable(url, path, **_):
        raise urllib.error.URLError("no network")

    monkeypatch.setattr(torch.hub, "get_dir", lambda: str(tmp_path))
    monkeypatch.setattr(torch.hub, "download_url_to_file", unreachable)
    module = type(sys)("torch_fidelity.feature_extractor_inceptionv3")
    module.URL_INCEPTION_V3 = "https://example.org/weights.pth"
    monkeypatch.setitem(sys.modules, "torch_fidelity", type(sys)("torch_fidelity"))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with pytest.raises(FileNotFoundError, match=r"no network.*bring https://example.org/weights.pth to .*--weights"):
        inception_features()


def test_a_model_of_the_hub_sees_images_as_transformers_does(tmp_path):
    from transformers import BitImageProcessor, Dinov2Config, Dinov2Model

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "patch_size": 7, "image_size": 28}
    model, images = Dinov2Model(Dinov2Config(**sizes)).eval(), torch.randint(0, 256, (3, 1, 28, 28), dtype=torch.uint8)
    processor = BitImageProcessor(size={"shortest_edge": 28}, crop_size={"height": 28, "width": 28})
    for part in (model, processor):
        part.save_pretrained(tmp_path / "tiny")
    network = hub_features(str(tmp_path / "tiny"))
    pixels = processor([image.expand(3, -1, -1).numpy() for image in images], return_tensors="pt")["pixel_values"]
    with torch.no_grad():
        expected = model(pixel_values=pixels).pooler_output
    torch.testing.assert_close(extract(network, images / 127.5 - 1, real=True), expected, rtol=0, atol=1e-5)
    assert (network.name, network.num_features) == ("tiny", 16)


def test_a_model_that_was_downloaded_needs_no_hub(tmp_path, monkeypatch):
    from transformers import BitImageProcessor, Dinov2Config, Dinov2Model

    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "patch_size": 7, "image_size": 28}
    processor = BitImageProcessor(size={"shortest_edge": 28}, crop_size={"height": 28, "width": 28})
    folder, commit = tmp_path / "models--owner--tiny", "0" * 40
    for part in (Dinov2Model(Dinov2Config(**sizes)), processor):
        part.save_pretrained(folder / "snapshots" / commit)
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text(commit)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.HfApi.repo_info", lambda *_, **__: pytest.fail("the hub was asked"))
    assert hub_features("owner/tiny").name == "tiny"


def test_what_is_no_model_of_the_hub_is_refused(tmp_path):
    from transformers import ViTConfig, ViTForImageClassification

    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "patch_size": 7, "image_size": 28}
    ViTForImageClassification(ViTConfig(**sizes)).save_pretrained(tmp_path / "classifier")
    with pytest.raises(ValueError, match="it has no weights for pooler"):
        hub_features(str(tmp_path / "classifier"))
    with pytest.raises(ValueError, match=r"features must be a vision model of the Hugging Face hub, found .*nothing"):
        hub_features(str(tmp_path / "nothing"))
