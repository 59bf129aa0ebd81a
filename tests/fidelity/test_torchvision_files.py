"""The real classes of torchvision read small files of their formats. Skipped where torchvision is not installed.

See tests/torchvision_shim.py for how it can be imported beside any torch.
"""

import hashlib
import pickle

import pytest
import torch
from PIL import Image

from lightning_decgan.data import FashionMNISTDataModule, TorchvisionDataModule
from tests.idx_files import write_fashion_mnist

datasets = pytest.importorskip("torchvision", reason="torchvision is not installed").datasets


def md5(path):
    return hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()


def test_celeba_has_faces_without_classes_or_two_classes_of_an_attribute(tmp_path, monkeypatch):
    cls, folder = datasets.CelebA, tmp_path / "celeba"
    (folder / "img_align_celeba").mkdir(parents=True)
    files = [f"{number:06d}.jpg" for number in range(1, 13)]
    for number, file in enumerate(files):
        Image.new("RGB", (178, 218), (20 * number, 0, 0)).save(folder / "img_align_celeba" / file)

    def table(name, header, row):
        (folder / name).write_text(header + "".join(f"{file} {row(n)}\n" for n, file in enumerate(files)))

    table("list_attr_celeba.txt", "12\nSmiling Young \n", lambda n: "1 -1" if n % 2 else "-1 -1")
    table("identity_CelebA.txt", "", lambda n: n)
    table("list_bbox_celeba.txt", "12\nimage_id x_1 y_1 width height\n", lambda n: "0 0 9 9")
    table("list_landmarks_align_celeba.txt", "12\na b c d e f g h i j\n", lambda n: " ".join("1" * 10))
    table("list_eval_partition.txt", "", lambda n: 0 if n < 8 else 1 if n < 10 else 2)
    sums = [(key, None if file.endswith("zip") else md5(folder / file), file) for key, _, file in cls.file_list]
    monkeypatch.setattr(cls, "file_list", sums)
    faces = TorchvisionDataModule("CelebA", tmp_path, image_size=64, labels=False)
    assert (faces.num_classes, len(faces.load()), len(faces.load_test())) == (None, 8, 2)
    assert faces.load()[5][0][0].mean().item() == pytest.approx(100 / 127.5 - 1, abs=0.03)
    smiling = TorchvisionDataModule("CelebA", tmp_path, labels="Smiling")
    assert smiling.class_names == ("not_Smiling", "Smiling")
    assert smiling.load().labels.tolist() == [0, 1] * 4


def test_imagenet_has_its_classes_and_its_validation_part(tmp_path):
    torch.save(({"n01": ("tench", "Tinca tinca"), "n02": ("goldfish",)}, ["n01"]), tmp_path / "meta.bin")
    for part, count in (("train", 6), ("val", 2)):
        for wnid, colour in (("n01", "red"), ("n02", "blue")):
            (tmp_path / part / wnid).mkdir(parents=True)
            for number in range(count):
                Image.new("RGB", (50, 40), colour).save(tmp_path / part / wnid / f"{wnid}_{number}.JPEG")
    data = TorchvisionDataModule("ImageNet", tmp_path, image_size=32)
    assert data.class_names == ("tench", "goldfish")
    assert (data.load().labels.tolist(), len(data.load_test())) == ([0] * 6 + [1] * 6, 4)


@pytest.mark.parametrize("num_workers", [0, 1])
def test_lsun_is_read_from_its_databases_in_this_process_and_in_loaders(tmp_path, monkeypatch, num_workers):
    monkeypatch.chdir(tmp_path)  # torchvision leaves a list of keys in the working directory
    lmdb = pytest.importorskip("lmdb", reason="lmdb is not installed")
    for category, colour, count in (("bedroom", "red", 8), ("tower", "blue", 4)):
        database = lmdb.open(str(tmp_path / f"{category}_train_lmdb"), map_size=2**20)
        with database.begin(write=True) as writer:
            for number in range(count):
                Image.new("RGB", (60, 48), colour).save(tmp_path / "picture.webp")
                writer.put(f"{number:04d}".encode(), (tmp_path / "picture.webp").read_bytes())
        database.close()
    settings = {"batch_size": 2, "image_size": 16, "num_workers": num_workers}
    for _ in range(2):  # lmdb refuses to open a database twice
        data = TorchvisionDataModule(
            "LSUN", tmp_path, arguments={"classes": ["bedroom_train", "tower_train"]}, **settings
        )
    data.setup()
    assert data.class_names == ("bedroom", "tower")
    for images, labels in pickle.loads(pickle.dumps(data)).train_dataloader():
        assert images[:, 0].mean(dim=(1, 2)).lt(0).tolist() == labels.bool().tolist()


def test_fashion_mnist_is_what_our_own_reader_finds(tmp_path):
    write_fashion_mnist(tmp_path / "FashionMNIST" / "raw")
    for file in (tmp_path / "FashionMNIST" / "raw").glob("*.gz"):
        datasets.utils.extract_archive(str(file))
    settings = {"image_size": 28, "validation_fraction": 0.2}
    theirs = TorchvisionDataModule("FashionMNIST", tmp_path, channels=1, **settings)
    for one, other in ((theirs.load(), FashionMNISTDataModule(tmp_path, **settings).load()),):
        assert torch.equal(one.labels, other.labels)
        torch.testing.assert_close(one[7][0], other[7][0], atol=1e-6, rtol=0)


@pytest.mark.parametrize("name", ["CIFAR100", "SVHN", "STL10", "MNIST", "Flowers102", "Food101", "LSUN", "GTSRB"])
def test_files_that_are_not_there_are_said_for_every_class_alike(name, tmp_path):
    with pytest.raises((ValueError, ImportError), match=f"torchvision's {name} cannot be opened|No module|needs"):
        TorchvisionDataModule(name, tmp_path)
    assert list(tmp_path.iterdir()) == []
