"""CIFAR-10 is read as people have it, without torchvision, and without running what a file names."""

import hashlib
import pickle
import shutil
import tarfile

import numpy as np
import pytest
import torch
from PIL import Image

from lightning_decgan.data import TorchvisionDataModule, cifar
from tests.cifar_files import write_cifar

PIXELS = np.random.default_rng(0).integers(0, 256, (6, 10, 3072), dtype=np.uint8)


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DECGAN_CACHE_DIR", str(tmp_path / "cache"))


def write_batches(root, protocol=2):
    return write_cifar(root, PIXELS, protocol)


def write_archive(root):
    folder = write_batches(root)
    with tarfile.open(root / "cifar-10-python.tar.gz", "w:gz") as archive:
        archive.add(folder, folder.name)
    shutil.rmtree(folder)
    return root / "cifar-10-python.tar.gz"


def write_folders(root):
    for number, batch in enumerate(PIXELS):
        for name, pixels in zip(cifar.CLASSES, batch, strict=True):
            (folder := root / ("test" if number == 5 else "train") / name).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels.reshape(3, 32, 32).transpose(1, 2, 0)).save(folder / f"{number}.png")
    return root


def write_archive_beside_other_images(root):
    (root / "train" / "cats").mkdir(parents=True)
    return write_archive(root).parent


LAYOUTS = {
    "beside another data set": write_archive_beside_other_images,
    "the batches' folder": write_batches,
    "above that folder": lambda root: write_batches(root, protocol=5).parent,
    "the archive": write_archive,
    "beside the archive": lambda root: write_archive(root).parent,
    "folders of images": write_folders,
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_images_and_needs_no_download(tmp_path, layout, monkeypatch):
    monkeypatch.setattr(cifar, "_download", pytest.fail)
    data = TorchvisionDataModule("CIFAR10", LAYOUTS[layout](tmp_path / "cifar"), image_size=32, download=True)
    data.prepare_data()
    data.setup()
    assert data.class_names == cifar.CLASSES
    for images, expected in ((data.load(), PIXELS[:5]), (data.load_test(), PIXELS[5:])):
        by_class = images.images[images.labels.sort(stable=True).indices]
        np.testing.assert_array_equal(by_class.view(10, -1, 3072), expected.transpose(1, 0, 2))


def test_another_size_is_made_from_the_same_pixels(tmp_path):
    root = write_batches(tmp_path)
    whole, halved = (TorchvisionDataModule("CIFAR10", root, image_size=size).load()[7][0] for size in (32, 16))
    expected = torch.nn.functional.interpolate(whole[None], 16, mode="bicubic", antialias=True)[0]
    torch.testing.assert_close(halved, expected, atol=0.06, rtol=0)


def test_a_batch_that_would_run_code_is_refused(tmp_path):
    class Opens:
        def __reduce__(self):
            return open, (str(tmp_path / "opened"), "w")

    (write_batches(tmp_path) / "data_batch_3").write_bytes(pickle.dumps({b"data": Opens()}))
    with pytest.raises(ValueError, match=r"data_batch_3 is no batch of CIFAR-10: .*would call _?io\.open"):
        TorchvisionDataModule("CIFAR10", tmp_path)
    assert not (tmp_path / "opened").exists()


@pytest.mark.parametrize("fault", ["nothing", "a class is missing", "half an archive"])
def test_anything_else_is_told_the_layouts(tmp_path, fault):
    if fault == "a class is missing":
        shutil.rmtree(write_folders(tmp_path / "cifar") / "train" / "frog")
    elif fault == "half an archive":
        archive = write_archive(tmp_path / "cifar")
        archive.write_bytes(archive.read_bytes()[:50_000])
    with pytest.raises(ValueError, match=r"must have the files data_batch_1 .* or folders train/|is no batch"):
        TorchvisionDataModule("CIFAR10", tmp_path / "cifar")


def test_a_download_is_kept_only_if_it_is_the_published_file(tmp_path, monkeypatch):
    served = write_archive(tmp_path / "server")
    monkeypatch.setattr(cifar, "URL", served.as_uri())
    (tmp_path / "here" / "train" / "cats").mkdir(parents=True)
    data = TorchvisionDataModule("CIFAR10", tmp_path / "here", image_size=32, download=True)
    with pytest.raises(ValueError, match="must have the MD5 checksum"):
        data.prepare_data()
    assert not (tmp_path / "here" / served.name).exists()
    monkeypatch.setattr(cifar, "MD5", hashlib.md5(served.read_bytes()).hexdigest())
    data.prepare_data()
    data.setup()
    assert len(data.part("all")) == len(data.labels("all")) == 50
