"""The command line of `decgan train`: what it means, and that a recommended command means the same."""

import re
import shlex

import pytest
import torch

from lightning_decgan.cli.agent.resuming import without_checkpoint
from lightning_decgan.gan_trainer.options.advice import Advice
from lightning_decgan.gan_trainer.options.invited import words_for_others
from lightning_decgan.gan_trainer.options.parse import parse
from lightning_decgan.utils.errors import UsageError
from tests.cli.options import compose, told


def words_for_hydra(line):
    return [option.word for option in parse(shlex.split(line)).options]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("photos ~callbacks.fidelity", ["data=photos", "~callbacks.fidelity"]),
        ("--data photos --steps 100", ["data=photos", "++steps=100"]),
        ("--batch-size=8 --mirror true", ["++batch_size=8", "++model.mirror=true"]),
        ("--config-dir mine mirror=true +own=1 steps=5", ["mirror=true", "+own=1", "++steps=5"]),
        ("seed=0,1 -m hydra/launcher=joblib +a.b=1", ["++seed=0,1", "hydra/launcher=joblib", "++a.b=1"]),
        ("'model.augment=[color,cutout]'", ["++model.augment=[color,cutout]"]),
    ],
)
def test_options_are_put_into_hydras_words(typed, meant):
    assert words_for_hydra(typed) == meant


def test_hydras_flags_may_stand_anywhere_and_be_short():
    line = parse(["steps=1", "-c", "job", "seed=2", "--resolve", "-cd=mine", "--multi", "--info"])
    assert line.flags == {"--cfg": "job", "--resolve": "", "--config-dir": "mine", "--multirun": "", "--info": "all"}
    assert line.typed == {"steps": "1", "seed": "2", "--config-dir": "mine"}


@pytest.mark.parametrize("path", ["my photos (1)", "Anna's", "Größe", "007", "C:\\photos (2)\\"])
def test_a_path_needs_no_quotes(path):
    assert compose(["data=image_folder", f"data.root={path}"]).data.root == path


def test_a_tilde_that_the_shell_has_left_is_the_home_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert compose(["data=image_folder", "data.root=~/photos"]).data.root == str(tmp_path / "photos")


@pytest.mark.parametrize(
    "line",
    [
        "+hydra.job.env_set.A=1 +model/extra=small ~callbacks.fidelity +seed=1",
        "--config-dir mine +own=1 ++other=2 'my photos (1)'",
    ],
)
def test_a_recommended_command_means_what_was_typed(line):
    command = Advice(parse(shlex.split(line)).typed).again()
    assert words_for_hydra(command.removeprefix("decgan train")) == words_for_hydra(line)


def test_the_command_for_other_machines_keeps_an_option_with_a_plus():
    assert words_for_others(["--config-dir", "mine", "+data=cats", "ckpt_path=a.ckpt"]) == ["+data=cats"]


@pytest.mark.parametrize(
    ("typed", "answer"),
    [
        ("steps 100", "found steps and 100; options are KEY=VALUE"),
        ("--steps lr=1", "--steps needs a value: say steps=VALUE"),
        ("1.jpg 2.jpg", "data must be one folder or archive, found 1.jpg and 2.jpg"),
        ("model.augment=[color", "model.augment=[color cannot be parsed: "),
    ],
)
def test_what_is_not_clear_is_refused(typed, answer):
    with pytest.raises(UsageError, match=re.escape(answer)):
        parse(shlex.split(typed))


@pytest.mark.parametrize("first", ["# My experiment\n", "---\n", "\ufeff"])
def test_a_package_line_that_hydra_would_ignore_is_named_as_the_cause(first, tmp_path):
    (tmp_path / "experiment").mkdir()
    file = tmp_path / "experiment" / "mine.yaml"
    file.write_text(f"{first}# @package _global_\nlr: 1e-3\n", encoding="utf-8")
    cause = "mine.yaml must begin with its line `# @package _global_`"
    with pytest.raises(UsageError, match=cause):
        told(["--config-dir", str(tmp_path), "-m", "experiment=digits,mine"])
    assert cause in told(["--config-dir", str(tmp_path), "experiment=digits"])
    file.write_text("\n# @package _global_\n# My experiment\n---\nlr: 1e-3\n")
    assert told(["--config-dir", str(tmp_path), "experiment=mine"]) == ""


@pytest.mark.parametrize("option", ["--resume {}", "--ckpt_path={}", "train.resume_from={}"])
def test_other_machines_are_told_a_checkpoint_only_if_they_need_a_copy(option, tmp_path):
    file = tmp_path / "last.ckpt"
    words = ["--teacher", str(file), *option.format(file).split(), "--lr", "1"]
    assert without_checkpoint(words) == (words, []), "a name such as last is no file"
    torch.save({"pytorch-lightning_version": "2.6.0"}, file)
    kept, (note,) = without_checkpoint(words)
    assert kept == ["--teacher", str(file), "--lr", "1"]
    assert f"leaves out {option.format(file)}," in note
    torch.save({"epoch": 3}, file)
    assert without_checkpoint(words) == (
        words,
        [f"Copy {file} to those machines first: the script reads it there too."],
    )
