"""Tables of labels in other code pages and forms give the classes of a clean one, or say what to do."""

import cProfile
import csv
import json
import re
import shlex
import shutil
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch

from lightning_decgan.data.folder.sources import open_source
from lightning_decgan.data.folder.tables import _jsonl_as_csv, read_tables
from lightning_decgan.gan_trainer.commands.sample_files import Classes, write_folder
from tests.pictures import classes_of, fill, read, write

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

PETS = ["cat", "dog", "fox", "cat"]


def folder(root, head, cells, name="labels.csv", encoding="utf-8"):
    """Images 0.png, 1.png, ... and a table with these cells behind their names."""
    write(root, *(f"{number}.png" for number in range(len(cells))))
    rows = [f"file,{head}"] * bool(head) + [f"{number}.png,{cell}" for number, cell in enumerate(cells)]
    (root / name).write_text("\n".join(rows), encoding)
    return root


def jsonl(root, records):
    write(root, *(f"{number}.png" for number in range(len(records))))
    lines = [json.dumps({"file_name": f"{number}.png"} | record) for number, record in enumerate(records)]
    (root / "metadata.jsonl").write_text("\r\n".join(lines) + "\r\n\r\n", "utf-8-sig")
    return root


def labels(root, **options):
    """The class of each image, or None; and all that is said."""
    data, _, said = read(root, **options)
    return data.class_names and list(classes_of(data).values()), said


def advised(said):
    """The value of the last `data.labels` that a message names."""
    return shlex.split(re.findall(r"'?data\.labels=.*", said)[-1])[0].partition("=")[2]


@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("cp1252", "chèvre bœuf âne"),
        ("cp1252", "caffè tè ragù"),
        ("cp1250", "erdő rét"),
        ("cp1250", "kočka pes kůň"),
        ("cp1250", "żółw wąż"),
        ("cp1254", "kuş balık köpek"),  # noqa: RUF001
        ("cp1257", "kaķis pīle"),
        ("mac_roman", "Bär Löwe"),
        ("cp850", "Bär Löwe Kühe"),
        ("cp932", "ペンギン ゴリラ チーター"),
        ("cp1253", "γάτα σκύλος"),
    ],
)
def test_a_code_page_is_guessed_with_a_warning(tmp_path, encoding, words):
    with pytest.warns(UserWarning, match="its code page was guessed: .*data.encoding="):
        assert labels(folder(tmp_path, "label", words.split(), encoding=encoding))[0] == words.split()


def test_a_wrong_guess_shows_in_the_warning_and_the_option_corrects_it(tmp_path):
    found, said = labels(folder(tmp_path, "label", ["kýr", "þorskur"], encoding="cp1252"))
    assert re.search(rf"guessed: \S+ \({', '.join(found)}\); if that is wrong, .*data.encoding=", said)
    found, said = labels(tmp_path, encoding="cp1252")
    assert (found, "guessed" in said) == (["kýr", "þorskur"], False)


def test_the_option_leaves_unicode_alone_and_a_wrong_one_is_told(tmp_path):
    assert labels(folder(tmp_path, "label", ["kůň", "pes"]), encoding="cp1250")[0] == ["kůň", "pes"]
    folder(tmp_path, "label", ["pes", "ťuhýk"], encoding="cp1250")
    assert "labels.csv is not cp1252 in line 3; set another data.encoding" in labels(tmp_path, encoding="cp1252")[1]
    with pytest.raises(ValueError, match=r"encoding must be a code page, .* found 'czech'"):
        read(tmp_path, encoding="czech")


def test_a_guess_is_told_if_the_table_misses_most_images(tmp_path):
    (write(tmp_path, "0.png", "þ1.png", "þ2.png") / "labels.csv").write_text("0.png,a\nä1.png,b\nä2.png,b", "cp1252")
    found, said = labels(tmp_path)
    assert (found, "labels only 1 of 3 images" in said, "code page was guessed" in said) == (None, True, True)


def test_the_whole_table_decides_its_encoding(tmp_path):
    rows = "0.png,cat\n" + "other.png,cat\n" * 20_000 + "1.png,Bär\n"
    (write(tmp_path, "0.png", "1.png") / "labels.csv").write_text(rows, "utf-8")
    assert labels(tmp_path)[0] == ["cat", "Bär"]


def test_a_table_that_is_no_text_is_told(tmp_path):
    (write(tmp_path, "0.png") / "labels.csv").write_bytes(b"PK\3\4" + bytes(100))
    assert "labels.csv does not look like text; save it as CSV in UTF-8" in labels(tmp_path)[1]


def test_letters_that_were_lost_in_saving_are_told(tmp_path):
    assert "lost letters when it was saved (??, ko?ka)" in labels(folder(tmp_path, "label", ["??", "ko?ka"]))[1]


@pytest.mark.parametrize(
    "spellings",
    [
        ("cat", "Cat"),
        ("Cat", "CAT"),
        ("sea lion", "Sea\xa0 Lion"),
        ("weiß", "WEISS"),
        ("balık", "BALIK"),  # noqa: RUF001
        ("inek", "İnek"),
    ],
)
def test_spellings_of_a_class_are_merged_into_the_most_frequent(tmp_path, spellings):
    usual, other = spellings
    found, said = labels(folder(tmp_path, "label", [other, usual, "dog", usual]))
    assert found == [usual, usual, "dog", usual]
    assert "count as one class; to keep them apart: data.ignore_case=false" in said
    assert labels(tmp_path, ignore_case=False)[0] == [other, usual, "dog", usual]


@pytest.mark.parametrize("names", [["A", "a"], ["letter_A", "letter_a"], ["Ä", "ä"]])
def test_capital_and_small_letters_are_classes_of_their_own(tmp_path, names):
    found, said = labels(folder(tmp_path, "label", names))
    assert (found, "to merge them: data.ignore_case=true" in said) == (names, True)
    assert labels(tmp_path, ignore_case=True)[0] == [names[1]] * 2


def test_folders_that_differ_in_case_are_merged_only_on_request(tmp_path):
    fill(tmp_path, {"train/Cat": 1, "train/cat": 2, "train/dog": 1})
    assert "(Cat / cat) count as different classes" in labels(tmp_path)[1]
    assert read(tmp_path, ignore_case=True)[0].class_names == ("cat", "dog")


@pytest.mark.parametrize(
    ("head", "cells", "kind"),
    [
        ("date", ["20240301", "20240302"], "dates"),
        ("Aufnahme", ["01.03.2024", "2.3.24 10:15"], "dates"),
        ("taken", ["1 March 2024", '"Mar 2, 2024"'], "dates"),
        ("", ["2024-03-01T10:00:00", "2024-03-02"], "dates"),
        ("split", ["0", "1"], "parts of a data set"),
        ("Usage", ["Training", "Test"], "parts of a data set"),
        ("score", ["0.25", "0.5"], "measurements"),
        ("width", ["640", "800"], "measurements"),
        ("source", ["https://example.org/1", "https://example.org/2"], "files or links"),
        ("text", ["a cat that sits on a mat", "a dog that runs in the park"], "captions"),
        ("labels", ['"[1, 2]"', "[1]"], "lists"),
    ],
)
def test_a_column_that_has_no_classes_is_taken_only_on_request(tmp_path, head, cells, kind):
    found, said = labels(folder(tmp_path, head, cells))
    assert found is None
    assert f"no classes from a table: labels.csv has {kind}" in said
    assert labels(tmp_path, labels=advised(said))[0] == [cell.strip('"') for cell in cells]


@pytest.mark.parametrize("cells", [["car", "train"], ["2019", "2020"], ["small", "large"]])
def test_the_only_other_column_gives_the_classes_with_a_warning(tmp_path, cells):
    with pytest.warns(UserWarning, match="kind gives the classes; if it has none: data.labels=false"):
        assert labels(folder(tmp_path, "kind", cells))[0] == cells


def test_the_advice_names_a_column_that_may_have_classes(tmp_path):
    folder(tmp_path, "split,width,breed", [f"train,64,{pet}" for pet in PETS])
    assert labels(tmp_path, labels=advised(labels(tmp_path)[1]))[0] == PETS
    folder(tmp_path, "split,width", ["train,64"] * 4)
    assert "look like parts of a data set and measurements, not classes" in labels(tmp_path)[1]


def one_hot(yes="1", no="0", end=""):
    return [",".join(yes if pet == name else no for name in PETS[:3]) + end for pet in PETS]


@pytest.mark.parametrize(
    ("head", "cells"),
    [
        (" cat, dog, fox", one_hot(" 1", " 0")),
        ("cat,dog,fox", one_hot("1.0", "0.0")),
        ("cat,dog,fox", one_hot("1", "-1")),
        ("cat,dog,fox", one_hot("1.00e+00", "0.00e+00")),
        ("cat,dog,fox", [row.rstrip(",") for row in one_hot("x", "")]),
        ("label_cat,label_dog,label_fox", one_hot("True", "False")),
        ("cat,dog,fox,owl,split,is_valid", one_hot(end=",0,train,1")),
    ],
)
def test_a_one_hot_table_gives_the_names_of_its_columns(tmp_path, head, cells):
    found, said = labels(folder(tmp_path, head, cells, name="_classes.csv"))
    assert found == PETS
    assert "3 classes from _classes.csv, one-hot columns" in said


def test_one_hot_columns_among_others_are_chosen_by_name(tmp_path):
    found, said = labels(folder(tmp_path, "cat,dog,fox,owner", one_hot(end=",Ann")))
    assert found is None
    assert "as in data.labels=owner or data.labels=cat+dog+fox" in said
    assert labels(tmp_path, labels="cat+dog+fox")[0] == PETS


@pytest.mark.parametrize(
    ("cells", "cause"),
    [
        (["1,0", "1,1", "0,1"], "is not one-hot: 1.png has cat=1, dog=1"),
        (["1,", "1,", "0,"], "marks images only in the column cat"),
    ],
)
def test_columns_of_ones_and_zeros_that_are_not_one_hot_give_no_classes(tmp_path, cells, cause):
    found, said = labels(folder(tmp_path, "cat,dog", cells))
    assert (found, cause in said) == (None, True)
    assert labels(tmp_path, labels=advised(said))[0] == ["1", "1", "0"]


def test_a_mistyped_cell_of_a_one_hot_table_is_named(tmp_path):
    found, said = labels(folder(tmp_path, "cat,dog,fox", [*one_hot() * 3, "l,0,0"]))
    assert (found, "12.png has cat=l, not a single 1" in said) == (None, True)


def test_an_image_without_a_one_is_left_out(tmp_path):
    found, said = labels(folder(tmp_path, "cat,dog,fox", [*one_hot(), "0,0,0"]))
    assert (found, "left out 1 file, without a label" in said) == (PETS, True)


@pytest.mark.parametrize(
    "records",
    [
        [{"label": pet, "text": 'a "b";\nc', "objects": {"bbox": [[0.5] * 50_000]}} for pet in PETS],
        [{"labels": [pet]} for pet in PETS],
        [{pet: True} for pet in PETS],
        [*({"label": pet} for pet in PETS), {"label": None}],
    ],
    ids=["other keys", "lists of one", "one-hot", "null"],
)
def test_json_lines_are_a_table(tmp_path, records):
    found, said = labels(jsonl(tmp_path, records))
    assert (found, "no image" in said) == (PETS, False)
    (tmp_path / "metadata.jsonl").rename(tmp_path / "train.jsonl")
    assert labels(tmp_path, labels="train.jsonl")[0] == PETS


def test_json_lines_that_give_no_classes_say_why(tmp_path):
    assert "has lists in the column label" in labels(jsonl(tmp_path, [{"label": ["cat", "dog"]}]))[1]
    (tmp_path / "metadata.jsonl").write_text('{"file_name": "0.png", "label": 1}\n{"file_na')
    assert "one JSON object in each line, found '{\"file_na' in line 2" in labels(tmp_path)[1]


def test_the_users_own_table_comes_before_json_lines(tmp_path):
    assert labels(folder(jsonl(tmp_path, [{"label": 0}] * 4), "label", PETS))[0] == PETS


def test_a_part_whose_table_cannot_be_used_is_told(tmp_path):
    folder(tmp_path / "train", "label", PETS)
    folder(tmp_path / "test", "date", ["2024-03-01"])
    found, said = labels(tmp_path)
    assert (found, "test/labels.csv has dates" in said) == (PETS, True)


@pytest.mark.parametrize("cell", ["{}.png", "images/{}.png", "../images/{}.png"])
@pytest.mark.parametrize("name", ["labels/labels.csv", "meta/v1/metadata.csv"])
def test_a_table_in_a_folder_beside_the_images_is_read_once_it_is_named(tmp_path, name, cell):
    write(tmp_path, *(f"images/{number}.png" for number in range(4)))
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text("\n".join(f"{cell.format(number)},{pet}" for number, pet in enumerate(PETS)))
    found, said = labels(tmp_path)
    assert (found, advised(said)) == (["images"] * 4, name)  # as in the runs of earlier releases
    assert labels(tmp_path, labels=name)[0] == PETS
    assert labels(tmp_path / "images", labels=f"../{name}")[0] == PETS


def test_a_table_beside_the_images_of_one_part_labels_only_that_part(tmp_path):
    for part, pets in {"test": PETS[:2], "train": PETS[2:]}.items():
        (write(tmp_path / part, "images/0.png", "images/1.png") / "labels").mkdir()
        (tmp_path / part / "labels/labels.csv").write_text(f"0.png,{pets[0]}\n1.png,{pets[1]}")
    assert labels(tmp_path, labels=advised(labels(tmp_path)[1]))[0] == PETS


def test_a_table_beside_the_images_adds_nothing_to_one_that_gives_classes(tmp_path):
    (write(folder(tmp_path, "label", PETS), "4.png") / "old").mkdir()
    (tmp_path / "old/labels.csv").write_text("0.png,owl\n4.png,owl")
    assert labels(tmp_path)[0] == labels(tmp_path, labels="labels.csv")[0] == PETS


def test_no_class_of_samples_is_a_formula_and_all_are_read_back(tmp_path):
    names = ["=1+1", "+a", "-1", "@b", "\t=c", "'=d", "'e"]
    write_folder([torch.rand(7, 1, 8, 8)], 7, tmp_path / "samples", Classes(np.arange(7), names))
    with (tmp_path / "samples.labels.csv").open() as file:
        assert [row["label"] for row in csv.DictReader(file)] == ["'=1+1", "'+a", "'-1", "'@b", "'\t=c", "''=d", "'e"]
    assert labels(tmp_path / "samples", labels="../samples.labels.csv")[0] == [name.strip() for name in names]
    assert labels(folder(tmp_path / "own", "label", ["'=a", "b"]))[0] == ["'=a", "b"]


@pytest.mark.parametrize("kind", ["tar", "zip"])
def test_an_archive_is_not_read_as_a_table(tmp_path, kind):
    write(tmp_path / "made" / "pictures", "0.png", "1.png")
    archive = shutil.make_archive(tmp_path / "pictures", kind, tmp_path / "made")
    assert read_tables(open_source(Path(archive)), ["0.png", "1.png"], "", None) == (None, "", [])


def test_json_lines_with_a_key_for_each_image_are_refused_with_an_example(tmp_path):
    write(tmp_path, "0.png", "1.png")
    (tmp_path / "metadata.jsonl").write_text("".join(f'{{"{number}.png": "cat"}}\n' for number in range(300)))
    found, said = labels(tmp_path)
    assert found is None
    assert '{"file_name": "1.png", "label": "cat"}, found 300 different keys in 300 lines' in said


def test_json_lines_keep_their_labels_beside_keys_that_only_one_line_has():
    own_keys = [dict.fromkeys((f"tag {line} {n}" for n in range(3)), 1) for line in range(900)]
    lines = ({"file_name": f"{line}.png", "label": "ab"[line % 2]} | keys for line, keys in enumerate(own_keys))
    assert _jsonl_as_csv("\n".join(map(json.dumps, lines))).splitlines()[:2] == ['"file_name","label"', '"0.png","a"']


def test_json_lines_may_mark_each_class_with_a_key_of_its_own(tmp_path):
    assert labels(jsonl(tmp_path, [{pet: 1} for pet in PETS]))[0] == PETS


def with_a_key_for_each_image(images):
    return "metadata.jsonl", [json.dumps({image: "cat"}) for image in images]


def with_a_note_for_each_image(images):
    return "metadata.jsonl", [json.dumps({"file_name": image, f"note on {image}": "cat"}) for image in images]


def with_one_long_row(images):
    return "labels.csv", [",".join(["file", *map(str, range(len(images)))]), *(f"{image},1" for image in images)]


def with_the_images_in_one_row(images):
    return "labels.csv", [",".join(["cat"] * len(images)), ",".join(images), *(["a,b"] * len(images))]


@pytest.mark.parametrize(
    "make", [with_a_key_for_each_image, with_a_note_for_each_image, with_one_long_row, with_the_images_in_one_row]
)
def test_the_work_of_reading_a_table_grows_no_faster_than_its_lines(tmp_path, make):
    def count_calls(lines):
        images = sorted(f"{number}.png" for number in range(lines))
        name, rows = make(images)
        (tmp_path / name).write_text("\n".join(rows))
        source = open_source(tmp_path)
        with cProfile.Profile() as profile, suppress(ValueError):
            read_tables(source, images, "", None)
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(10)  # the first call also imports modules and compiles patterns
    assert count_calls(1200) < 3 * count_calls(600)
