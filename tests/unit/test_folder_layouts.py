"""Which folders are classes, labels from tables, archives, and twins."""

import io
import json
import shutil
import tarfile
import zipfile

import numpy as np
import pytest
from PIL import Image

from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.data.folder import sources
from tests.pictures import classes_of, fill, read, write

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

PARTS, SHARDS = "the folders are parts of a data set", "the folders look like shards"


@pytest.mark.parametrize(
    ("folders", "names", "note"),
    [
        (["00000", "01000", "02000"], None, f"no classes: {SHARDS} (00000, 01000, 02000); if they are classes: data.l"),
        (["images_001/images", "images_002/images"], None, f"no classes: {SHARDS}"),
        (["part1/a", "part1/b", "part2/a", "part2/b"], "ab", SHARDS),
        (["train2017", "val2017"], None, f"no classes: {PARTS}"),
        (["trainA", "testA"], None, f"no classes: {PARTS}"),
        (["training_set/a", "training_set/b", "test_set/a", "test_set/b"], "ab", PARTS),
        (["seg_train/seg_train/a", "seg_train/seg_train/b", "seg_test/seg_test/a"], "ab", PARTS),
        (["train/a", "train/b", "test/unknown"], None, "no classes: the parts have different folders in them"),
        (["train/a", "train/b", "test"], None, "no classes: 2 images beside the folders"),
        (["archive/Pets/a", "archive/Pets/b"], "ab", ""),
        (["a/deeper"], "a", ""),
        (["0", "1"], "01", ""),
        (["2019", "2020"], ["2019", "2020"], ""),
        (["freight_train", "steam_train"], ["freight_train", "steam_train"], ""),
        (["car", "train"], ["car", "train"], ""),
        (["a", "b", "#recycle/a", "@Recycle", "__MACOSX/a"], "ab", "left out 3 folders, hidden or of the system"),
    ],
    ids=str,
)
def test_which_folders_are_classes(tmp_path, folders, names, note):
    data, _, said = read(fill(tmp_path, dict.fromkeys(folders, 2)))
    assert data.class_names == (names and tuple(names))
    assert note in said if note else len(said.splitlines()) <= 2
    assert not names or all(name in path.split("/") for path, name in classes_of(data).items())


def test_numbered_folders_are_classes_if_their_sizes_differ_or_the_user_says_so(tmp_path):
    assert read(fill(tmp_path / "signs", {"00000": 2, "00001": 6, "00002": 3}))[0].num_classes == 3
    assert read(fill(tmp_path / "even", {"00000": 2, "00001": 2}), labels="folders")[0].num_classes == 2


def test_a_folder_with_a_config_is_a_class_and_one_with_a_run_or_without_images_is_none(tmp_path):
    fill(tmp_path, {"cats": 2, "dogs": 2, "fish": 1, "outputs/1/samples": 1})
    (tmp_path / "dogs/config.yaml").write_text("query: dogs\n")
    (tmp_path / "outputs/1/config.yaml").write_text("seed: 0\nrun_dir: outputs/1\n")
    (tmp_path / "fish/0.png").write_text("not found")
    data, pixels, said = read(tmp_path)
    assert (data.class_names, len(pixels)) == (("cats", "dogs"), 4)
    assert "left out 1 file, no image in spite of the name: fish/0.png" in said
    assert "left out 1 folder, results of a run: outputs/1" in said


def test_a_cover_beside_the_classes_is_left_out(tmp_path):
    data, pixels, said = read(write(fill(tmp_path, {"a": 25, "b": 25}), "cover.png"))
    assert (data.num_classes, len(pixels)) == (2, 50)
    assert "left out 1 file, beside the folders of the classes (data.labels=false takes all): cover.png" in said


# Tables

LABELS = {"img/001.png": "Bär", "img/002.png": "Löwe", "img/003.png": "Bär", "img/004.png": "Löwe"}


def table(row, head="file,label\n"):
    return head + "".join(row.format(n=n, label=label) + "\n" for n, label in enumerate(LABELS.values(), 1))


PLAIN = table("img/00{n}.png,{label}")


@pytest.mark.parametrize(
    "content",
    [
        PLAIN.encode(),
        PLAIN.replace(",", ";").replace("\n", "\r\n").encode("cp1252"),
        PLAIN.replace(",", "\t").encode("utf-16"),
        PLAIN.replace(",", "|").encode("utf-16-be"),
        PLAIN.replace("\n", "\r").encode("utf-8-sig"),
        f"sep=,\nMy animals, 2024,\n,,\n{PLAIN}\n,\nTotal,4".encode(),
        table("img/00{n}.png,{label}", head="").encode(),
        table('"C:\\Users\\me\\IMG\\00{n}.PNG", "{label}" ').encode(),
        table("{label},./img/00{n}.png,a text,{n}", "Label,file_name,text,width\n").encode(),
        table("{n},00{n}.png,{label}", ",id,breed\n").encode(),
        table("{n};{label}", "id;breed\n").encode(),
        table("00{n},{label}\ntest/00{n}.png,other", "id,breed\n").encode(),
    ],
    ids=range(12),
)
def test_a_table_gives_the_same_labels_however_it_was_saved(tmp_path, content):
    (write(tmp_path, *LABELS) / "labels.csv").write_bytes(content)
    data, _, said = read(tmp_path)
    assert classes_of(data) == LABELS
    assert "2 classes from labels.csv" in said


@pytest.mark.parametrize(("encoding", "names"), [("cp1251", ("кошка", "собака")), ("cp932", ("いぬ", "ねこ"))])
def test_a_table_in_another_code_page(tmp_path, encoding, names):
    content = PLAIN.replace("Bär", names[0]).replace("Löwe", names[1]).encode(encoding)
    (write(tmp_path, *LABELS) / "metadata.csv").write_bytes(content)
    data, _, said = read(tmp_path)
    assert data.class_names == names
    assert f"read as {encoding}" in said


def test_stylegans_labels_keep_their_numbers(tmp_path):
    paths = [f"0000{number // 6}/img{number:02}.png" for number in range(12)]
    (write(tmp_path, *paths) / "dataset.json").write_text(
        json.dumps({"labels": list(zip(paths, [*range(11, 0, -1), 0], strict=True))})
    )
    assert read(tmp_path)[0].load().labels.tolist() == [*range(11, 0, -1), 0]
    (tmp_path / "dataset.json").write_text('{"labels": null}')
    assert read(tmp_path)[0].num_classes is None


def test_each_part_may_have_a_table_and_images_without_a_label_are_counted(tmp_path):
    write(tmp_path, "train/1.png", "train/2.png", "train/3.png", "test/1.png")
    (tmp_path / "train/metadata.csv").write_text("file_name,label\n1.png,0.0\n2.png,1.0\n3.png,NA\n")
    (tmp_path / "test/metadata.csv").write_text("file_name,label\n1.png,1\n")
    data, _, said = read(tmp_path)
    assert classes_of(data) == {"train/1.png": "0", "train/2.png": "1", "test/1.png": "1"}
    assert "left out 1 file, without a label in the table (data.labels=false takes all): train/3.png" in said


@pytest.mark.parametrize(
    ("name", "content", "note"),
    [
        ("labels.csv", table("00{n}.png,{label},m", "id,kind,sex\n"), "kind, sex; choose one, as in data.labels=kind"),
        ("labels.csv", PLAIN + "img/001.png,Wal\n", "img/001.png has two labels, Bär and Wal, in labels.csv"),
        ("labels.csv", PLAIN.replace("Bär", "Bär, braun"), "more cells than columns in the row of img/001.png"),
        ("labels.csv", "file,label\nother.png,a\n", "labels.csv has no column with the names of the images"),
        ("labels.csv", table("{n},{n},{label}", "a,b,label\n"), "several columns of numbers that may be the names"),
        ("labels.csv", "file,label\n001.png,a\n", "only 1 of 4 images; to train on those: data.labels=labels.csv"),
        ("dataset.json", '{"labels": [["img/001.png", [0.5, 2]]]}', "number or a text for each image, found [0.5, 2]"),
        ("dataset.json", '{"labels": [', "dataset.json is not of the form"),
    ],
    ids=range(8),
)  # fmt: skip
def test_a_table_that_is_not_clear_gives_no_classes_and_says_why(tmp_path, name, content, note):
    (write(tmp_path, *LABELS) / name).write_text(content)
    data, pixels, said = read(tmp_path)
    assert (data.class_names, len(pixels)) == (("img",), 4)
    assert note in said


def test_captions_are_no_classes(tmp_path):
    rows = "".join(f"a/{number}.png,picture {number}\n" for number in range(24))
    (fill(tmp_path, {"a": 24}) / "metadata.csv").write_text(f"file_name,text\n{rows}")
    assert "metadata.csv, column text has 24 different values for 24 images" in read(tmp_path)[2]


def test_the_user_names_a_table_or_a_column(tmp_path):
    (write(tmp_path, *LABELS) / "train.csv").write_text(table("00{n}.png,{label},m", "id,Kind of animal,sex\n"))
    assert classes_of(read(tmp_path, labels="train.csv:kind of animal")[0]) == LABELS
    (tmp_path / "train.csv").rename(tmp_path / "labels.csv")
    assert read(tmp_path, labels="sex")[0].class_names == ("m",)
    with pytest.raises(
        ValueError, match=r"labels must be .*found 'age': labels.csv has the columns Kind of animal, sex"
    ):
        read(tmp_path, labels="age")
    with pytest.raises(ValueError, match=r"found 'other.csv': there is no such table"):
        read(tmp_path, labels="other.csv")


def test_folders_come_before_a_table_and_a_difference_is_told(tmp_path):
    fill(tmp_path, {"a": 2, "b": 2})
    for labels, is_told in (("1100", False), ("0101", True)):
        rows = [f"{path},{label}" for path, label in zip(("a/0", "a/1", "b/0", "b/1"), labels, strict=True)]
        (tmp_path / "labels.csv").write_text("\n".join(rows))
        data, _, said = read(tmp_path)
        assert (data.class_names, "to take those: data.labels=labels.csv" in said) == (("a", "b"), is_told)


# Archives


@pytest.fixture
def pets(tmp_path):
    folder = fill(tmp_path / "packed" / "pets", {"Bären": 6, "dogs": 6})
    Image.fromarray(np.arange(64, dtype="u2").reshape(8, 8) * 65).save(folder / "dogs" / "deep.tif")
    return write(folder.parent, "__MACOSX/pets/dogs/0.png") / "pets"


@pytest.mark.parametrize("kind", ["zip", "tar", "gztar", "xztar"])
def test_an_archive_gives_what_its_folder_gives(pets, tmp_path, kind, monkeypatch):
    archive = shutil.make_archive(tmp_path / "pets", kind, pets.parent)
    (folder, pixels, _), (packed, same, said) = read(pets), read(archive)
    assert np.array_equal(pixels, same)
    assert classes_of(packed) == classes_of(folder)
    assert "left out 1 file, hidden or of the system: __MACOSX/pets/dogs/0.png" in said
    monkeypatch.setattr("lightning_decgan.data.folder.cache.MOST_PREPARED_BYTES", 0)
    lazy = ImageFolderDataModule(archive, image_size=8, batch_size=1, validation_fraction=0.5, num_workers=2)
    lazy.setup()
    found = np.concatenate([(images.permute(0, 2, 3, 1) + 1) * 127.5 for images, _ in lazy.val_dataloader()])
    assert np.array_equal(found.round(), pixels[lazy.val_dataset.indices])


def test_names_in_a_zip_are_text(pets, tmp_path):
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.write(pets / "dogs/0.png", "B__ren\\0.png")
        archive.writestr("../dogs/1.png", (pets / "dogs/1.png").read_bytes())
    content = (tmp_path / "a.zip").read_bytes().replace(b"B__ren", "Bären".encode())  # UTF-8 without its flag
    (tmp_path / "a.zip").write_bytes(content)
    assert classes_of(read(tmp_path / "a.zip")[0]) == {"Bären/0.png": "Bären", "dogs/1.png": "dogs"}


@pytest.mark.parametrize("kind", ["zip", "tar", "gztar"])
def test_an_archive_that_was_cut_off_or_is_past_a_limit_is_refused(pets, tmp_path, kind, monkeypatch):
    archive = tmp_path / shutil.make_archive(tmp_path / "pets", kind, pets)
    (tmp_path / "cut").write_bytes(archive.read_bytes()[: archive.stat().st_size // 1024 * 512 + 100])
    with pytest.raises(ValueError, match="root must be a whole archive, found a damaged one"):
        ImageFolderDataModule(tmp_path / "cut")
    monkeypatch.setattr(sources, "MOST_FILES", 12)
    for root in (archive, pets):
        with pytest.raises(ValueError, match="root must have at most 12 files, found more in"):
            ImageFolderDataModule(root)


def test_a_tar_with_too_many_files_is_refused_before_the_rest_is_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(sources, "MOST_FILES", 2)
    with tarfile.open(tmp_path / "a.tar", "w") as archive:
        for name in ("a", "b", "c", "n" * 2**21):  # the last header would be refused as damaged
            archive.addfile(tarfile.TarInfo(name))
    with pytest.raises(ValueError, match="root must have at most 2 files, found more in"):
        ImageFolderDataModule(tmp_path / "a.tar")


def test_a_link_in_a_tar_is_left_out(pets, tmp_path):
    (pets / "dogs/link.png").symlink_to("0.png")
    _, pixels, said = read(shutil.make_archive(tmp_path / "pets", "tar", pets))
    assert len(pixels) == 13
    assert "left out 1 file, a link or no ordinary file: ./dogs/link.png" in said


def test_an_archive_that_unpacks_to_too_much_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(sources, "UNPACKED_BYTES_ALLOWED", 2**20)
    (tmp_path / "zeros").mkdir()
    (tmp_path / "zeros" / "a.bmp").write_bytes(bytes(2**22))
    for kind in ("zip", "gztar"):
        with pytest.raises(ValueError, match=r"root must unpack to at most 1,048,576 bytes, found .*give the folder"):
            ImageFolderDataModule(shutil.make_archive(tmp_path / "a", kind, tmp_path / "zeros"))
    with tarfile.open(tmp_path / "name.tar", "w") as archive:
        archive.addfile(tarfile.TarInfo("n" * 2**21), io.BytesIO())
    with pytest.raises(ValueError, match=r"a damaged one, .*: a header of"):
        ImageFolderDataModule(tmp_path / "name.tar")
    with zipfile.ZipFile(tmp_path / "b.zip", "w", zipfile.ZIP_BZIP2) as packed:
        packed.writestr("a.png", "")
    with pytest.raises(ValueError, match="root must be a zip without a password, stored or deflated, found a"):
        ImageFolderDataModule(tmp_path / "b.zip")


# Twins


def held_back(root):
    data = ImageFolderDataModule(root, image_size=8, validation_fraction=0.2)
    data.setup()
    return {data.val_dataset.dataset.paths[index] for index in data.val_dataset.indices}


def test_twins_are_on_one_side_of_the_split_also_in_another_format(tmp_path):
    clean = held_back(fill(tmp_path, {"a": 40}))
    for number in range(40):
        Image.open(tmp_path / f"a/{number}.png").save(tmp_path / f"a/{number} (1).bmp")
    assert held_back(tmp_path) == clean | {path.replace(".png", " (1).bmp") for path in clean}
    assert "40 images with the pixels of another" in read(tmp_path)[2]


def test_a_folder_of_nothing_but_twins_is_split_with_a_warning(tmp_path):
    for number in range(10):
        Image.new("L", (8, 8)).save(tmp_path / f"{number}.png")
    with pytest.warns(UserWarning, match="some of the validation images are trained on"):
        assert len(held_back(tmp_path)) == 2
