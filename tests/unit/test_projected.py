"""The discriminator on a pretrained ResNet. Its weights are random here, and transformers' ResNet is the reference."""

import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Trainer
from safetensors.torch import load_file, save_file
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan.gan import DCGANGenerator, DecentralizedGANModule, ProjectedDiscriminator
from lightning_decgan.gan.networks.pretrained import digest_weights, feature_maps, mix

NAMES = {
    r"embedder\.embedder\.convolution": "conv1",
    r"embedder\.embedder\.normalization": "bn1",
    r"encoder\.stages\.(\d)\.layers": lambda found: f"layer{int(found[1]) + 1}",
    r"layer\.(\d)\.convolution": lambda found: f"conv{int(found[1]) + 1}",
    r"layer\.(\d)\.normalization": lambda found: f"bn{int(found[1]) + 1}",
    r"shortcut\.convolution": "downsample.0",
    r"shortcut\.normalization": "downsample.1",
}


@pytest.fixture(scope="module")
def reference():
    from transformers import ResNetConfig, ResNetModel

    torch.manual_seed(0)
    network = ResNetModel(ResNetConfig(layer_type="basic", depths=[2, 2, 2], hidden_sizes=[64, 128, 256]))
    for value in network.state_dict().values():
        if value.ndim == 1:
            value.uniform_(0.5, 1.5)
    return network.double().eval()


@pytest.fixture
def file(reference, tmp_path):
    weights = reference.state_dict()
    for pattern, new in NAMES.items():
        weights = {re.sub(pattern, new, name): value for name, value in weights.items()}
    save_file(weights, tmp_path / "resnet.safetensors")
    return str(tmp_path / "resnet.safetensors")


def test_the_features_are_those_of_a_resnet(reference, file):
    images = torch.rand(2, 3, 64, 64, dtype=torch.float64)
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]]).view(2, 3, 1, 1)
    expected = reference((images - mean) / deviation, output_hidden_states=True).hidden_states[1:]
    torch.testing.assert_close(feature_maps(2 * images - 1, file), list(expected))


@pytest.mark.parametrize(("channels", "size"), [(1, 8), (3, 64), (3, 100), (1, 128)])
def test_an_image_of_any_size_gets_four_logits_that_all_teach_the_generator(file, channels, size):
    images = torch.randn(2, channels, size, size, requires_grad=True)
    logits = ProjectedDiscriminator(channels, size, 2, 3, file)(images, torch.tensor([0, 2]))
    assert logits.shape == (2, 4)
    assert all(torch.autograd.grad(each, images, retain_graph=True)[0].any() for each in logits[0])


@pytest.mark.parametrize(("size", "places"), [(8, 16), (64, 16), (100, 36), (112, 49)])
def test_with_patches_each_judge_has_a_logit_for_each_place_and_minds_the_class(file, size, places):
    discriminator = ProjectedDiscriminator(3, size, 2, 3, file, patches=True).eval()
    images = torch.randn(2, 3, size, size)
    logits, others = (discriminator(images, torch.tensor(labels)) for labels in ([0, 2], [0, 1]))
    assert logits.shape == (2, 4, places)
    assert torch.equal(logits[0], others[0])
    assert (logits[1] != others[1]).all()


@pytest.mark.parametrize(
    ("size", "patches", "count"), [(8, True, 80), (64, True, 112), (100, True, 252), (64, False, 67)]
)
def test_with_a_pixel_width_only_the_judge_of_the_whole_image_minds_the_class(file, size, patches, count):
    discriminator = ProjectedDiscriminator(3, size, 2, 3, file, patches, pixel_width=2).eval()
    images = torch.randn(2, 3, size, size)
    logits, others = (discriminator(images, torch.tensor(labels)) for labels in ([0, 2], [0, 1]))
    assert logits.shape == (2, count)
    assert (logits != others).sum(1).tolist() == [0, 36 if size == 100 else 16]


def test_the_mixing_is_the_same_in_every_process_and_release():
    """It is in no checkpoint, so a change would spoil stored discriminators."""
    state = torch.get_rng_state()
    shallow, deep = mix([torch.zeros(1, 64, 2, 2), torch.eye(128)[0].view(1, 128, 1, 1)])
    assert deep.flatten()[:2].tolist() == pytest.approx([-0.05, -0.005403], abs=1e-6)
    torch.testing.assert_close(shallow, deep.expand(-1, -1, 2, 2))
    assert torch.equal(torch.get_rng_state(), state)


def test_a_gan_trains_after_a_validation_and_its_checkpoint_draws_without_the_resnet(file, tmp_path):
    def networks(weights):
        return {
            "generator": DCGANGenerator(4, 3, 8, 2),
            "discriminator": ProjectedDiscriminator(3, 8, 2, None, weights, patches=True),
        }

    gan, data = DecentralizedGANModule(**networks(file)), DataLoader(TensorDataset(torch.rand(4, 3, 8, 8) * 2 - 1), 2)
    before = [each.clone() for each in gan.discriminator.judges.parameters()]
    trainer = Trainer(accelerator="cpu", max_epochs=1, logger=False, enable_checkpointing=False)
    trainer.fit(gan, data, data)
    trainer.save_checkpoint(tmp_path / "gan.ckpt")
    assert not all(map(torch.equal, before, gan.discriminator.judges.parameters()))
    assert (tmp_path / "gan.ckpt").stat().st_size < 1e6  # the ResNet's stages have 11 MB
    loaded = DecentralizedGANModule.load_from_checkpoint(tmp_path / "gan.ckpt", **networks("gone.safetensors"))
    assert torch.equal(loaded.sample(2, seed=0), gan.sample(2, seed=0))


@pytest.fixture
def failures(file, tmp_path, monkeypatch):
    """Makes a server on this machine the hub, and returns a list for the statuses of its first answers."""
    statuses, content = [], Path(file).read_bytes()

    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.send_response(statuses.pop(0) if statuses and self.path.endswith(".safetensors") else 200)
            for name, value in {"Content-Length": len(content), "X-Repo-Commit": "a" * 40, "ETag": '"1"'}.items():
                self.send_header(name, value)
            self.end_headers()

        def do_GET(self):
            self.do_HEAD()
            self.wfile.write(content)

    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        settings = {"ENDPOINT": address, "HF_HUB_CACHE": str(tmp_path / "hub"), "HF_HUB_OFFLINE": False}
        settings |= {"HUGGINGFACE_CO_URL_TEMPLATE": address + "/{repo_id}/resolve/{revision}/{filename}"}
        settings |= {"HF_HUB_DISABLE_IMPLICIT_TOKEN": True, "HF_HUB_DISABLE_TELEMETRY": True}
        settings |= {"HF_HUB_ETAG_TIMEOUT": 10}
        for name, value in settings.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield statuses
        server.shutdown()


def test_a_hub_that_is_busy_once_is_asked_again(failures, file):
    failures.append(503)
    assert digest_weights.__wrapped__(None) == digest_weights(file)  # without the cache, which other tests share
    assert not failures


def test_a_download_that_fails_is_refused_in_one_line_with_the_cause(failures):
    failures.append(403)
    with pytest.raises(ValueError, match=r"or None to download timm/.*\(.*403 Forbidden.*\)$"):
        digest_weights.__wrapped__(None)


def test_workers_compare_the_resnets_weights_and_not_its_file(file, tmp_path):
    weights = load_file(file)
    save_file(weights | {"fc.bias": torch.ones(1)}, tmp_path / "with a head")
    save_file(weights | {"layer3.1.bn2.bias": torch.ones(256)}, tmp_path / "other")
    files = file, tmp_path / "with a head", tmp_path / "other"
    own, same, other = (ProjectedDiscriminator(weights=str(each)).same_for_all for each in files)
    assert own == same != other


def test_other_weights_are_refused(file, tmp_path):
    weights = load_file(file)
    save_file({"conv1.weight": weights["conv1.weight"]}, tmp_path / "part")
    save_file(weights | {"layer1.2.conv1.weight": torch.ones(1)}, tmp_path / "deeper")
    for name, reason in {"part": "without 'bn1.weight'", "deeper": "another ResNet", "none": "No such file"}.items():
        with pytest.raises(ValueError, match=f"weights must be .* ResNet-18.*{reason}"):
            ProjectedDiscriminator(weights=str(tmp_path / name))(torch.zeros(2, 3, 64, 64))
    with pytest.raises(ValueError, match="channels must be one of 1, 3, found 2"):
        ProjectedDiscriminator(channels=2)
