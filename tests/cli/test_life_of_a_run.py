"""What people do with a run on a folder after its first start: move it, change it, train on, and see it go wrong."""

import errno
import json
import re
import shlex
import shutil

import pytest
import torch
from lightning.pytorch import Callback
from omegaconf import OmegaConf
from PIL import Image

from lightning_decgan.data import DigitsDataModule, ImageFolderDataModule
from lightning_decgan.gan_trainer.callbacks.health import _real_images, fallen_behind, nearest_distance
from lightning_decgan.gan_trainer.runs.image_record import IMAGES_KEY, ImageRecord, match_classes
from lightning_decgan.gan_trainer.runs.trained import load_trained
from tests.pictures import classes_of, fill, write

SHORT = "strategy=single", "logger=none", "steps=2", "model.generator.width=2", "model.discriminator.width=2"
SCORED = "callbacks.fidelity.features.epochs=1", "callbacks.fidelity.samples=100"
RESUME = "train", "resume=first", "steps=+2"


@pytest.fixture
def train(decgan, tmp_path):
    """Runs `decgan WORDS` in a folder with `photos`, which must work, and returns all that it has printed."""
    fill(tmp_path / "photos", {"blue": 32, "red": 32})

    def run(*words):
        ended = decgan(*words, cwd=tmp_path)
        assert ended.code == 0, ended.err
        return ended.err + ended.out

    return run


@pytest.fixture
def first(train, tmp_path):
    """The folder of a trial of two steps without scores."""
    train("train", "photos", *SHORT, "callbacks=no_scores", "hydra.run.dir=first")
    return tmp_path / "first"


def command_in(text):
    """The words of the last command that a text recommends."""
    return shlex.split(re.findall(r"decgan ((?:train|evaluate) .*)", text)[-1])


def options_of(run):
    return OmegaConf.load(run / "config.yaml")


def rename(root, **names):
    for old in names:
        (root / old).rename(root / f"{old}-before")
    for old, new in names.items():
        (root / f"{old}-before").rename(root / new)


def forget_images(run):
    """Make a checkpoint like those of earlier releases, which remember only the names of the classes."""
    content = torch.load(path := run / "checkpoints" / "last.ckpt", weights_only=True)
    del content[IMAGES_KEY]
    torch.save(content, path)


# Classes


@pytest.mark.parametrize(
    ("names", "knows_images", "order"),
    [
        ({"a": "z", "b": "y", "c": "x"}, True, [2, 1, 0]),
        ({"a": "b", "b": "a"}, True, [1, 0, 2]),
        ({"a": "z"}, False, [2, 0, 1]),
        ({"a": "z", "b": "y"}, False, [None, None, 0]),
    ],
)
def test_classes_are_found_by_their_images_then_by_their_names(tmp_path, names, knows_images, order):
    before = ImageFolderDataModule(fill(tmp_path, dict.fromkeys("abc", 20)), image_size=8)
    record = ImageRecord.of(before) if knows_images else None
    (tmp_path / "a" / "0.png").rename(tmp_path / "b" / "was misplaced.png")
    write(tmp_path, *(f"c/new {number}.png" for number in range(50)))
    rename(tmp_path, **names)
    assert match_classes("abc", record, ImageFolderDataModule(tmp_path, image_size=8)) == order


def test_a_few_images_that_were_filed_anew_do_not_move_a_class(tmp_path):
    record = ImageRecord.of(ImageFolderDataModule(fill(tmp_path / "old", {"a": 2, "b": 2}), image_size=8))
    write(tmp_path / "new", "a/x.png", "b/y.png")
    shutil.copy(tmp_path / "old/a/0.png", tmp_path / "new/b")
    assert match_classes("ab", record, ImageFolderDataModule(tmp_path / "new", image_size=8)) == [0, 1]


def test_an_order_of_classes_changes_their_numbers_and_not_their_images(tmp_path):
    plain = ImageFolderDataModule(fill(tmp_path, dict.fromkeys("abc", 2)), image_size=8)
    ordered = ImageFolderDataModule(tmp_path, image_size=8, class_order=[1, 2, 0])
    assert (ordered.class_names, classes_of(ordered)) == (("b", "c", "a"), classes_of(plain))
    with pytest.raises(ValueError, match=r"class_order must list the number of each of the 3 .* found \[1, 1, 0\]"):
        ImageFolderDataModule(tmp_path, image_size=8, class_order=[1, 1, 0])


def test_renamed_classes_keep_their_numbers_however_often_they_are_renamed(first, train, tmp_path):
    rename(tmp_path / "photos", blue="sky", red="fire")
    assert "classes: blue is now sky, red is now fire" in train(*RESUME, "hydra.run.dir=second")
    assert load_trained(tmp_path / "second").class_names == ["sky", "fire"]
    rename(tmp_path / "photos", sky="azure")
    train("train", "resume=second", "steps=+1", "hydra.run.dir=third")
    assert load_trained(tmp_path / "third").class_names == ["azure", "fire"]


# Other images, and longer training


def test_on_other_images_the_scores_begin_anew_and_the_run_can_be_evaluated(train, refused, tmp_path):
    train("train", "photos", *SHORT, *SCORED, "hydra.run.dir=first")
    content = torch.load(path := tmp_path / "first/checkpoints/last.ckpt", weights_only=True)
    (best,) = (state for name, state in content["callbacks"].items() if name.startswith("BestCheckpoint"))
    for score in (best["best_model_score"], best["kth_value"], *best["best_k_models"].values()):
        score.zero_()  # no score can beat this record
    torch.save(content, path)
    assert f"best:       {tmp_path / 'first/checkpoints/best.ckpt'} (batch 2)" in train(*RESUME)

    write(tmp_path / "photos", *(f"red/new {number}.png" for number in range(9)))
    said = train(*RESUME, "hydra.run.dir=second")
    assert "have changed (64 then, 73 now): scores and best.ckpt begin anew" in said
    assert f"best:       {tmp_path / 'second/checkpoints/best.ckpt'} (batch 4)" in said
    assert json.loads((tmp_path / "second/summary.json").read_text())["scores_before"] is None
    assert "have changed" not in train("train", "resume=second", "steps=+1", "hydra.run.dir=third")

    fast = "--samples", 8, "--features", "tests.pictures:PIXELS"
    assert "may have been trained on" in train("evaluate", "third", *fast)
    for words in (["first"], ["third", "--memorization"]):
        assert "frechet_distance" in train(*command_in(refused("evaluate", *words)), *fast)


@pytest.mark.parametrize(("typed", "augment"), [((), "translation"), (("model.augment=null",), None)])
def test_a_trial_that_is_extended_is_augmented_unless_the_user_has_decided(train, tmp_path, typed, augment):
    train("train", "photos", *SHORT, *typed, "callbacks=no_scores", "hydra.run.dir=first")
    train(*RESUME, "hydra.run.dir=second")
    said = train("train", "resume=second", "steps=400", "callbacks.stop.steps=5", "hydra.run.dir=third")
    assert [options_of(tmp_path / run).model.augment for run in ("second", "third")] == [None, augment]
    assert ("sees each image 100 times, so it shifts them" in said) == bool(augment)


def test_colour_images_are_not_made_grey_in_silence(train, tmp_path):
    shutil.copytree(tmp_path / "photos", tmp_path / "scans")
    for file in (tmp_path / "scans").rglob("*.png"):
        Image.open(file).convert("L").save(file)
    train("train", "scans", *SHORT, "callbacks=no_scores", "hydra.run.dir=first")
    said = train("train", "photos", "init_from=first", *SHORT, "callbacks=no_scores")
    assert "init_from sets the networks and channels=1 image_size=8" in said
    assert "your colour images are made grey" in said
    assert "the new images are made grey" in train(*RESUME, "photos")


class LearnsItsClassesLate(DigitsDataModule):
    class_names = None

    def prepare_data(self):
        assert self.trainer.node_rank == 0

    def setup(self, stage=None):
        self.class_names = tuple("abcdefghij")
        super().setup(stage)


def test_a_run_with_a_users_own_data_and_schedule_is_resumed_as_it_is(train):
    schedule = "{_target_:torch.optim.lr_scheduler.ConstantLR,_partial_:true,factor:0.5}"
    own = f"data._target_={__name__}.LearnsItsClassesLate", f"model.lr_scheduler={schedule}"
    train("train", *SHORT, *own, "image_size=8", "num_classes=10", "callbacks=no_scores", "hydra.run.dir=first")
    assert "trained 4 steps" in train(*RESUME, "model.lr_scheduler.factor=0.2")


# Refusals


def move_images(home):
    (home / "photos").rename(home / "my photos (2)")


def add_class(home):
    fill(home / "photos", {"green": 32})


def rename_for_an_old_checkpoint(home):
    forget_images(home / "first")
    rename(home / "photos", blue="sky", red="fire")


def move_checkpoint(home):
    shutil.copy(home / "first/checkpoints/last.ckpt", home / "moved.ckpt")


@pytest.mark.parametrize(
    ("change", "words", "way"),
    [
        (move_images, RESUME, "data.root="),
        (add_class, RESUME, "init_from="),
        (add_class, ("train", "photos", *SHORT, "steps=+2", "ckpt_path=first/checkpoints/last.ckpt"), "init_from="),
        (rename_for_an_old_checkpoint, RESUME, "data.class_order=[0,1]"),
        (move_checkpoint, ("train", "resume=moved.ckpt"), "init_from="),
        (
            move_checkpoint,
            ("train", "photos", "strategy=single", "image_size=16", "ckpt_path=moved.ckpt"),
            "init_from=",
        ),
        (None, (*RESUME, "image_size=16"), "image_size=16"),
        (None, (*RESUME, "model.generator.width=3"), "width=3"),
        (None, (*RESUME, "model=dcgan_spectral"), "model=dcgan_spectral"),
        (None, (*RESUME, "loss=r1"), "init_from="),
        (None, (*RESUME, "optim=adam"), "init_from="),
        (None, ("train", "resume=first"), "steps=+2000"),
        (None, ("train", "first"), "resume=first"),
        (None, (*RESUME, "init_from=first"), "resume=first"),
        (None, ("train", "photos", "image_size=16", "ckpt_path=first/checkpoints/last.ckpt"), "resume="),
        (None, ("train", "photos", "init_from=first", *SHORT, "image_size=16"), "image_size=16"),
    ],
    ids=lambda value: getattr(value, "__name__", None) or " ".join(value[-2:] if isinstance(value, tuple) else ()),
)
def test_a_refusal_ends_with_a_command_that_works(first, train, refused, tmp_path, change, words, way):
    if change:
        change(tmp_path)
    command = command_in(refused(*words))
    assert way in " ".join(command)
    assert "trained " in train(*command, "callbacks=no_scores", "strategy=single", "callbacks.stop.steps=3")


# A run that goes wrong


@pytest.mark.parametrize(
    ("scores", "is_behind"),
    [
        ([400, 60, 39, 458], True),
        ([400, 60, 39, float("nan")], True),
        ([700, 9, 2.1, 6.5], False),
        ([400, 60, 39, 80], False),
        ([100, 300], False),
    ],
)
def test_a_score_has_fallen_behind_only_beyond_its_usual_scatter(scores, is_behind):
    history = [{"step": 10 * number, "frechet_distance": score} for number, score in enumerate(scores)]
    assert bool(fallen_behind(history)) == is_behind


class Collapses(Callback):
    """Makes the generator draw one grey square."""

    def on_train_batch_end(self, trainer, gan, *_):
        for weight in gan.ema_generator.parameters():
            weight.data.zero_()


@pytest.mark.parametrize("scores", [SCORED, ("callbacks=no_scores",)], ids=["with scores", "without"])
def test_a_collapse_is_told_during_the_run_and_at_its_end_with_the_way_back(train, tmp_path, scores):
    assert "warning" not in train("train", "photos", *SHORT, *scores, "hydra.run.dir=first").lower()
    said = train(*RESUME, f"callbacks.collapses._target_={__name__}.Collapses", "lr=0.1", "hydra.run.dir=second")
    assert re.search("step 4: .*the samples are all alike", said)
    assert "warning:    the samples are all alike: they have 0 % of the real images' variety" in said
    command = command_in(said)
    assert command[1:] == [
        f"resume={tmp_path}/first/checkpoints/{'best' if scores is SCORED else 'last'}.ckpt",
        "steps=4",
        "lr=0.0005",
    ]
    assert "warning" not in train(*command).lower()


def test_the_advice_after_a_nan_keeps_the_users_files_and_folder_and_halves_the_rates_that_count(
    first, decgan, tmp_path
):
    (tmp_path / "mine/experiment").mkdir(parents=True)
    (tmp_path / "mine/experiment/small.yaml").write_text("# @package _global_\nimage_size: 8\n")
    words = "--config-dir", "mine", "experiment=small", *SHORT, "callbacks=no_scores", "model.generator_lr=4e30"
    command = command_in(decgan("train", *words, cwd=tmp_path).out)
    assert {"--config-dir=mine", "experiment=small", "model.generator_lr=2e+30"} < {*command}
    move_images(tmp_path)
    command = command_in(decgan(*RESUME, "my photos (2)", "batch_size=4", "lr=1e30", cwd=tmp_path).out)
    assert command[2:] == ["batch_size=4", f"data.root={tmp_path / 'my photos (2)'}", "steps=4", "lr=0.0005"]


@pytest.mark.usefixtures("recwarn")  # its images are blank
def test_real_images_are_compared_within_classes_as_the_samples_are(tmp_path):
    for label in range(40):
        (tmp_path / f"{label:02}").mkdir()
        for number in range(9):
            Image.new("L", (8, 8), 6 * label + number % 2).save(tmp_path / f"{label:02}/{number}.png")
    (data := ImageFolderDataModule(tmp_path, image_size=8)).setup("fit")
    assert nearest_distance(_real_images(data, has_classes=True)) < 1e-6 < nearest_distance(_real_images(data, False))


class FillsDisk(Callback):
    def on_train_start(self, trainer, pl_module):
        raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("strategy", [("strategy=single",), ("workers=2", "strategy.start_method=fork")], ids=str)
@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("model.optimizer=SGD", "lr=1e38"), "training has diverged"),
        ((f"callbacks.full._target_={__name__}.FillsDisk",), "the disk is full"),
    ],
    ids=["NaN", "full disk"],
)
def test_nan_and_a_full_disk_end_in_a_few_lines(train, decgan, tmp_path, strategy, words, cause):
    ended = decgan(
        "train", "photos", *SHORT[1:], *strategy, "callbacks=no_scores", *words, "hydra.run.dir=run", cwd=tmp_path
    )
    assert ended.code == 1
    assert "Traceback" not in ended.err + ended.out
    assert re.fullmatch(
        f"decgan train: error: {cause}.*; the traceback is in .*/traceback.txt", ended.err.splitlines()[-1]
    )
    assert "Traceback" in (tmp_path / "run" / "traceback.txt").read_text()
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["status"] == "failed"
