"""Data sets of torchvision by name, with a stand-in for the package. test_torchvision_files.py has the real classes."""

import pickle
import sys
import urllib.request
import warnings
from types import ModuleType
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image

from lightning_decgan.data import TorchvisionDataModule, torchvision_images


class Images:
    """Blue images whose red is their number, in a folder that has to exist."""

    def __init__(self, root, count):
        self.count = count
        if not (root / "files").is_dir():
            raise RuntimeError("Dataset not found")

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return Image.new("RGB", (12, 10), (index, 0, 255)), self.target(index)

    def target(self, index):
        return index % 3


class Shapes(Images):
    """As CIFAR10: `train`, `targets`, `classes`, `download`."""

    classes = ("circle", "square", "star")

    def __init__(self, root, train=True, download=False):
        if download:
            (path(root) / "files").mkdir(parents=True, exist_ok=True)
        super().__init__(path(root), 30 if train else 12)
        self.targets = [index % 3 for index in range(self.count)]


class Letters(Shapes):
    """As EMNIST: hands `train` on, and its `split` is something else."""

    def __init__(self, root, split, **settings):
        super().__init__(root, **settings)


class Numbers(Images):
    """As SVHN: `split` and `labels`, here 7 and 9."""

    def __init__(self, root, split="train"):
        super().__init__(path(root), 20)
        self.labels = np.where(np.arange(20) % 2, 9, 7)[:: 1 if split == "train" else -1]


class Faces(Images):
    """As CelebA: several attributes."""

    attr_names = ("Smiling", "Eyeglasses", "")

    def __init__(self, root, split="all"):
        super().__init__(path(root), 16)
        self.attr = torch.stack([torch.arange(16) % 2, torch.arange(16) // 8], dim=1)


class LSUN(Images):
    """A database for each category."""

    def __init__(self, root, classes):
        super().__init__(path(root), 9)
        self.classes, self.dbs = classes, [range(6), range(3)]


class Hidden(Images):
    """Labels that only reading the images tells."""

    def __init__(self, root):
        super().__init__(path(root), 9)


def path(root):
    return torchvision_images.Path(root)


@pytest.fixture(autouse=True)
def torchvision(monkeypatch):
    datasets = ModuleType("torchvision.datasets")
    classes = (Shapes, Letters, Numbers, Faces, LSUN, Hidden)
    vars(datasets).update({cls.__name__: cls for cls in classes}, __all__=[cls.__name__ for cls in classes])
    monkeypatch.setitem(sys.modules, "torchvision", ModuleType("torchvision"))
    monkeypatch.setitem(sys.modules, "torchvision.datasets", datasets)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "files").mkdir()
    return tmp_path


def test_images_come_with_their_classes_and_travel_to_other_processes(root):
    data = TorchvisionDataModule("Shapes", root, batch_size=4, image_size=8)
    assert (data.name, data.num_classes, data.class_names) == ("shapes", 3, ("circle", "square", "star"))
    data.setup()
    assert (len(data.train_dataset), len(data.val_dataset), len(data.part("test"))) == (27, 3, 12)
    for images, labels in pickle.loads(pickle.dumps(data)).train_dataloader():
        assert images.shape == (4, 3, 8, 8)
        numbers = ((images[:, 0, 4, 4] + 1) * 127.5).round().long()
        assert torch.equal(numbers % 3, labels)


@pytest.mark.parametrize(
    ("name", "settings", "class_names", "labels"),
    [
        ("Numbers", {}, ("7", "9"), [0, 1] * 10),
        ("Faces", {"labels": "Eyeglasses"}, ("not_Eyeglasses", "Eyeglasses"), [0] * 8 + [1] * 8),
        ("Faces", {"labels": False}, None, [0] * 16),
        ("LSUN", {"arguments": {"classes": ["bedroom_train", "tower_train"]}}, ("bedroom", "tower"), [0] * 6 + [1] * 3),
        ("Hidden", {}, ("0", "1", "2"), [0, 1, 2] * 3),
    ],
)
def test_labels_are_found_wherever_a_class_keeps_them(root, name, settings, class_names, labels):
    data = TorchvisionDataModule(name, root, **settings)
    assert data.class_names == class_names
    assert data.load().labels.tolist() == labels


def test_the_part_for_testing_is_never_one_that_is_trained_on(root):
    def test_labels(*words, **arguments):
        images = TorchvisionDataModule(*words, arguments=arguments).load_test()
        return images and images.labels.tolist()

    assert test_labels("Numbers", root) == [1, 0] * 10
    assert test_labels("Numbers", root, split="test") is None
    assert test_labels("Shapes", root, train=False) is None
    assert test_labels("Letters", root, split="letters") == [0, 1, 2] * 4
    assert test_labels("Hidden", root) is None


def test_a_download_does_not_wait_for_ever(tmp_path, monkeypatch):
    def read(self, root, train=True, download=False):
        urllib.request.urlopen("https://example.org")

    asked = Mock(side_effect=TimeoutError("timed out"))
    monkeypatch.setattr(urllib.request, "urlopen", asked)
    monkeypatch.setattr(Shapes, "__init__", read)
    with pytest.raises(ValueError, match=r"Shapes cannot be opened with .*timed out"):
        TorchvisionDataModule("Shapes", tmp_path, download=True).prepare_data()
    assert asked.call_args.kwargs == {"timeout": 30}


def test_nothing_is_downloaded_unless_asked_for(tmp_path):
    with pytest.raises(ValueError, match=r"torchvision's Shapes cannot be opened with .*Dataset not found"):
        TorchvisionDataModule("Shapes", tmp_path)
    data = TorchvisionDataModule("Shapes", tmp_path, download=True)
    assert list(tmp_path.iterdir()) == []
    data.prepare_data()
    data.setup("fit")
    assert data.num_classes == 3


def test_an_interrupted_download_is_told_once(tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    data = TorchvisionDataModule("Shapes", tmp_path, download=True)
    with monkeypatch.context() as interrupted:
        interrupted.setattr(torchvision_images, "open_dataset", interrupt)
        with pytest.raises(KeyboardInterrupt):
            data.prepare_data()
    with pytest.warns(UserWarning, match="was interrupted"):
        data.prepare_data()
    with warnings.catch_warnings(action="error"):
        data.prepare_data()


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("Shape", {}, "name must be a data set of torchvision, such as Shapes, .*found 'Shape'"),
        ("Shapes", {"arguments": {"trains": 1}}, "Shapes cannot be opened with .*unexpected keyword argument 'trains'"),
        ("Faces", {}, r"labels must be False or an attribute of the images \(Smiling, Eyeglasses, .*found True"),
        ("Faces", {"labels": False, "partition": "by_label"}, "partition must be 'iid' for 'faces'"),
    ],
)
def test_what_cannot_be_used_is_said_when_it_is_made(root, name, settings, message):
    with pytest.raises(ValueError, match=message):
        TorchvisionDataModule(name, root, **settings)


def test_without_torchvision_the_error_says_what_to_install(root, monkeypatch):
    monkeypatch.setitem(sys.modules, "torchvision.datasets", None)  # for `import` as if it were not there
    with pytest.raises(ImportError, match=r"SVHN needs torchvision.*pip install 'lightning-decgan\[torchvision\]'"):
        TorchvisionDataModule("SVHN", root)
