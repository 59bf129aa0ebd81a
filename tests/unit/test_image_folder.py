"""A folder of images: which files count, what their labels are, how pixels are read, and what is refused."""

import os
import unicodedata
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer
from PIL import Image

from lightning_decgan.data import ImageFolderDataModule
from tests.pictures import write

pytestmark = pytest.mark.filterwarnings("ignore:(hardly anything|every image has so many twins)")


def read_image(path, image_size, channels):
    images = ImageFolderDataModule(path.parent, image_size=image_size, channels=channels).load()
    return images[images.paths.index(path.name)][0]


def paint(path, colour, size=(20, 30), mode="RGB"):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new(mode, size, colour).save(path)


@pytest.fixture
def classes(tmp_path):
    for number in range(6):
        paint(tmp_path / "red" / f"{number}.png", "red")
        paint(tmp_path / "blue" / "deeper" / f"{number}.PNG", "blue")
    return tmp_path


@pytest.mark.parametrize("num_workers", [0, 1])
def test_sub_folders_are_classes(classes, num_workers):
    data = ImageFolderDataModule(
        classes, batch_size=2, image_size=16, validation_fraction=0.25, num_workers=num_workers, name="My Photos-2"
    )
    assert (data.num_classes, data.class_names, data.name) == (2, ("blue", "red"), "my_photos_2")
    data.setup()
    assert (len(data.train_dataset), len(data.val_dataset)) == (9, 3)
    colours = torch.tensor([[-1.0, -1.0, 1.0], [1.0, -1.0, -1.0]])
    for images, labels in data.train_dataloader():
        assert images.shape == (2, 3, 16, 16)
        torch.testing.assert_close(images[:, :, 8, 8], colours[labels])


@pytest.mark.parametrize("limit", [1, 0.5])
@pytest.mark.parametrize("stage", ["val", "test"])
def test_an_evaluation_of_a_few_batches_sees_all_classes(tmp_path, stage, limit):
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(60, 16, 16, 3), dtype=np.uint8)):
        (folder := tmp_path / ("cats", "dogs")[number % 2]).mkdir(exist_ok=True)
        Image.fromarray(pixels).save(folder / f"{number}.png")
    data = ImageFolderDataModule(tmp_path, batch_size=8, image_size=16, validation_fraction=0.5)
    data.setup()
    data.trainer = Trainer(accelerator="cpu", logger=False, **{f"limit_{stage}_batches": limit})
    first, again = (next(iter(getattr(data, f"{stage}_dataloader")()))[1].tolist() for _ in range(2))
    assert set(first) == {0, 1}
    assert first == again


@pytest.mark.parametrize("form", ["NFC", "NFD"])
def test_classes_have_the_same_numbers_also_where_a_mac_has_packed_the_folders(form, tmp_path):
    for name in ("\u00c4pfel", "Birnen"):
        paint(tmp_path / unicodedata.normalize(form, name) / "0.png", "red")
    assert ImageFolderDataModule(tmp_path).class_names == ("Birnen", unicodedata.normalize(form, "\u00c4pfel"))


def test_a_folder_without_sub_folders_has_no_labels(tmp_path):
    for number, ending in enumerate(("png", "jpg", "jpeg", "webp", "bmp", "gif", "tiff")):
        paint(tmp_path / f"{number}.{ending}", "red")
    for other in ("notes.txt", "._0.png", "film.mp4", ".hidden/image.png"):
        (tmp_path / other).parent.mkdir(exist_ok=True)
        (tmp_path / other).write_text("not an image")
    data = ImageFolderDataModule(tmp_path, image_size=8)
    assert (data.num_classes, data.class_names, data.load().labels.tolist()) == (None, None, [0] * 7)
    with pytest.raises(ValueError, match=r"partition must be 'iid' for .*, which has no labels, found 'by_label'"):
        ImageFolderDataModule(tmp_path, partition="by_label")


def test_images_beside_sub_folders_are_refused_unless_there_are_to_be_no_labels(classes):
    paint(classes / "cover.png", "green")
    with pytest.raises(ValueError, match=r"found 1 beside them .*labels=False"):
        ImageFolderDataModule(classes)
    data = ImageFolderDataModule(classes, labels=False)
    assert (data.num_classes, len(data.load())) == (None, 13)


def test_a_folder_without_images_is_an_error(tmp_path):
    with pytest.raises(FileNotFoundError, match="root must have images that can be read, found none in "):
        ImageFolderDataModule(tmp_path)
    with pytest.raises(FileNotFoundError, match="nowhere"):
        ImageFolderDataModule(tmp_path / "nowhere")


def test_a_class_whose_name_is_no_text_has_a_readable_one(tmp_path):
    for name in (b"dog", b"k\xe4tzchen"):  # as old archives have them
        paint(tmp_path / os.fsdecode(name) / "1.png", "red")
    assert ImageFolderDataModule(tmp_path).class_names == ("dog", "k\ufffdtzchen")


def test_images_keep_their_part_when_there_are_more(tmp_path):
    held_back = []
    for count in (100, 120):
        write(tmp_path, *(f"{number:03}.png" for number in range(count)))
        data = ImageFolderDataModule(tmp_path, image_size=8, batch_size=4, validation_fraction=0.2)
        data.setup()
        held_back.append({data.val_dataset.dataset.paths[index] for index in data.val_dataset.indices})
    old = {f"{number:03}.png" for number in range(100)}
    assert len(held_back[0] ^ (held_back[1] & old)) <= 5, "a few at the border may change sides"


def test_other_files_are_other_data(tmp_path):
    classes = write(tmp_path, "red/2.png", "red/3.png", "blue/1.png")

    def digests():
        data = ImageFolderDataModule(classes, image_size=8)
        data.setup()
        return data.split_digest(), data.fingerprint()

    before = digests()
    paint(classes / "red" / "3.png", (254, 0, 0))
    repainted = digests()
    assert repainted[0] == before[0], "the same images are held back"
    assert repainted[1] != before[1]
    (classes / "red" / "3.png").rename(classes / "red" / "9.png")
    assert digests()[0] != before[0]


def save(path, pixels, **options):
    Image.fromarray(pixels).save(path, **options)
    return path


def test_the_middle_square_is_resized_without_aliasing(tmp_path):
    band = np.zeros((8, 24), np.uint8)
    band[:, 8:16] = 255
    assert read_image(save(tmp_path / "band.png", band), 8, channels=1).eq(1).all()
    stripes = np.zeros((64, 64), np.uint8)
    stripes[:, ::2] = 255
    assert read_image(save(tmp_path / "stripes.png", stripes), 8, channels=1)[:, :, 1:-1].abs().max() < 0.15


def test_every_kind_of_pixel_is_read_as_it_looks(tmp_path):
    def value(channels):
        return read_image(tmp_path / "image.png", 8, channels).unique().tolist()

    paint(tmp_path / "image.png", (255, 0, 0))
    assert value(channels=1) == pytest.approx([76 / 127.5 - 1])
    paint(tmp_path / "image.png", 51, mode="L")
    assert value(channels=3) == pytest.approx([51 / 127.5 - 1])
    paint(tmp_path / "image.png", (255, 0, 0, 0), mode="RGBA")
    assert value(channels=3) == [1]


@pytest.mark.parametrize("tag", [b"\x01\x3b", b"\x01\x00"], ids=["an artist", "a width that is no number"])
def test_photographs_are_turned_upright(tmp_path, tag):
    pixels = np.zeros((16, 16), np.uint8)
    pixels[:, :8] = 255
    exif = Image.Exif()
    exif[0x0112] = 6  # to be shown, turn a quarter clockwise: left becomes top
    exif[0x013B] = "text"
    content = exif.tobytes().replace(b"\x01\x3b", tag)
    image = read_image(save(tmp_path / "turned.png", pixels, exif=content), 16, channels=1)
    assert image[0, :8].eq(1).all()
    assert image[0, 8:].eq(-1).all()


def test_a_picture_with_damaged_metadata_is_read(tmp_path):
    file = save(tmp_path / "damaged.png", np.full((16, 16), 255, np.uint8), exif=b"Exif\0\0no TIFF header")
    assert read_image(file, 16, channels=1).eq(1).all()


def test_only_grey_and_colour_exist(classes):
    with pytest.raises(ValueError, match=r"channels must be 1 \(grey\) or 3 \(RGB\), found 2"):
        ImageFolderDataModule(classes, channels=2)


def test_a_jpeg_that_is_decoded_in_a_fraction_of_its_size_looks_the_same(tmp_path):
    ramp = np.linspace(0, 255, 512).astype(np.uint8)
    image = read_image(save(tmp_path / "ramp.jpg", np.tile(ramp, (512, 1)), quality=95), 16, channels=1)
    torch.testing.assert_close(image[0, 8], torch.linspace(-1, 1, 33)[1::2], atol=0.03, rtol=0)


def test_each_file_is_opened_once_and_a_damaged_one_is_tried_again(classes, monkeypatch):
    victim = classes / "red" / "3.png"
    whole = victim.read_bytes()
    victim.write_bytes(whole[:50])
    monkeypatch.setattr(Image, "open", opened := Mock(wraps=Image.open))
    for count in (12, 13):
        with pytest.warns(UserWarning, match=r"left out 1 file, damaged: red/3.png"):
            images = ImageFolderDataModule(classes, image_size=8).load()
        assert (images.labels.tolist(), opened.call_count) == ([0] * 6 + [1] * 5, count)
        assert images.images[:, :, 0, 0].tolist() == [[0, 0, 255]] * 6 + [[255, 0, 0]] * 5
    victim.write_bytes(whole)
    assert len(ImageFolderDataModule(classes, image_size=8).load()) == 12


def test_a_cache_that_is_damaged_or_cannot_be_written_changes_no_image(classes, tmp_path_factory, monkeypatch):
    cache = tmp_path_factory.mktemp("cache")
    monkeypatch.setenv("DECGAN_CACHE_DIR", str(cache))
    expected = ImageFolderDataModule(classes, image_size=8).load().images.clone()
    for file in cache.glob("*/*"):
        file.write_bytes(file.read_bytes()[:200])
    assert torch.equal(ImageFolderDataModule(classes, image_size=8).load().images, expected)
    monkeypatch.setenv("DECGAN_CACHE_DIR", str(file))
    with pytest.warns(UserWarning, match="cannot be written .* until DECGAN_CACHE_DIR names a folder"):
        assert torch.equal(ImageFolderDataModule(classes, image_size=8).load().images, expected)


def test_long_reading_shows_progress_in_a_log_file(classes, monkeypatch, capsys):
    monkeypatch.setattr("lightning_decgan.utils.terminal.LINE_SECONDS", -1)
    ImageFolderDataModule(classes, image_size=8)
    assert f"reading {classes.name} (first run only): 11 of 12\n" in capsys.readouterr().err


def test_nobody_else_can_see_the_images_that_are_kept(classes, tmp_path_factory, monkeypatch):
    cache = tmp_path_factory.mktemp("home") / "new"
    monkeypatch.setenv("DECGAN_CACHE_DIR", str(cache))
    ImageFolderDataModule(classes, image_size=8).load()
    assert [folder.stat().st_mode & 0o777 for folder in cache.iterdir()] == [0o700]


def test_links_in_a_circle_do_not_multiply_the_images(classes):
    (classes / "red" / "all").symlink_to(classes)
    (classes / "red" / "above").symlink_to(classes.parent)
    (classes / "red" / "other").symlink_to(classes / "blue")
    (classes / "blue" / "other").symlink_to(classes / "red")
    assert len(ImageFolderDataModule(classes, image_size=8).load()) == 12


@pytest.mark.usefixtures("recwarn")  # its input gets a warning
def test_where_images_are_not_kept_the_next_one_takes_the_place_of_one_that_has_gone(classes, monkeypatch):
    monkeypatch.setattr("lightning_decgan.data.folder.cache.MOST_PREPARED_BYTES", 0)
    images = ImageFolderDataModule(classes, image_size=8).load()
    (classes / "red" / "3.png").unlink()
    place = images.paths.index("red/3.png")
    with pytest.warns(UserWarning, match="red/3.png cannot be read: .*; the next one takes its place"):
        found, label = images[place]
    assert torch.equal(found, images[place + 1][0])
    assert label == images[place + 1][1]
    assert len(list(images)) == len(images) == 12


def test_a_folder_where_no_image_can_be_read_is_an_error(tmp_path):
    (tmp_path / "text.png").write_text("no image")
    with pytest.raises(ValueError, match=r"found none in .*; left out 1 file, no image in spite of the name: text.png"):
        ImageFolderDataModule(tmp_path).load()
