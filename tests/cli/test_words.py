"""What newcomers type works, or is answered with what to type."""

import re
import shlex

import pytest

from lightning_decgan.cli.arguments import UsageError
from lightning_decgan.cli.options.words import plain_words


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("photos", "data=photos"),
        ("'my photos (1)' steps=5", "'data=my photos (1)' steps=5"),
        ("~/photos ~callbacks.fidelity", "data=~/photos ~callbacks.fidelity"),
        ("--data photos --steps 100", "data=photos steps=100"),
        ("--batch-size=8 --resume runs/1 --steps +1e3", "batch_size=8 resume=runs/1 steps=+1000"),
        ("--data.value_range -1,4095", "data.value_range=[-1,4095]"),
        ("--resolution 128", "image_size=128"),
        ("steps=1e4 validate_every_steps=2.5e3 lr=1e-3", "steps=10000 validate_every_steps=2500 lr=1e-3"),
        ("num_classes=None model.augment=None logger=None", "num_classes=null model.augment=null logger=none"),
        ("-m steps=1e3,2e3", "-m steps=1000,2000"),
    ],
)
def test_habits_of_other_programs_work(typed, meant):
    assert plain_words(shlex.split(typed)) == shlex.split(meant)


@pytest.mark.parametrize(
    "line",
    [
        "--multirun seed=0,1 hydra/launcher=joblib +a.b=1 ++c=2 ~d",
        "--cfg job --resolve -p model --info",
        "--config-dir mine resolution=32 gpus=2",
        "+size=32 image_size=${size}",
        "steps=10.000 data.root=1,2 'model.augment=[color,cutout]'",
    ],
)
def test_hydras_words_stay(line):
    assert plain_words(shlex.split(line)) == shlex.split(line)


@pytest.mark.parametrize(
    ("typed", "answer"),
    [
        ("lr=0,001", "for one number say lr=0.001"),
        ("-m lr=0,001", "for one number say lr=0.001"),
        ("steps=10,000", "for one number say steps=10000"),
        ("seed=1,2", "found seed=1,2: for a run with each value add -m"),
        ("gpus=2", "say trainer=gpu workers=2"),
        ("--gpus 0", "say trainer=cpu for no GPU, or trainer=gpu workers=1 for the first"),
        ("gpus=1,3", "say trainer=gpu workers=2, with CUDA_VISIBLE_DEVICES=1,3 before decgan"),
        ("gpus=all", "say trainer=gpu workers=N"),
        ("steps 100", "say steps=100"),
        ("steps = 100", "say steps=100"),
        ("steps= 100", "say steps=100"),
        ("--steps lr=1", "--steps needs a value: say steps=VALUE"),
        ("1.jpg 2.jpg", "data must be one folder or archive, found 1.jpg and 2.jpg"),
    ],
)
def test_what_is_not_clear_is_answered_with_what_to_type(typed, answer):
    with pytest.raises(UsageError, match=re.escape(answer)):
        plain_words(shlex.split(typed))


def test_epochs_are_answered_with_their_steps(decgan, tmp_path):
    # 1,438 training digits are 11 batches of 32 for each of 4 workers
    ended = decgan("train", "--epochs", "5", cwd=tmp_path)
    assert ended.code == 2
    assert ended.err.endswith("for epochs=5 say steps=55\n")
