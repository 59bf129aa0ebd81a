"""The commands, flags and Hydra options of 830b7e6 work as they did, and say what has taken their place."""

import os

import pytest
from PIL import Image

from lightning_decgan import PowerGossip
from lightning_decgan.cli.build import make
from lightning_decgan.cli.options.config import compose
from lightning_decgan.cli.options.spelling import check_keys
from lightning_decgan.topology import Ring, Torus, build_topology
from tests.promises.deprecations import deprecated

pytestmark = pytest.mark.usefixtures("recwarn")  # old commands and options warn, whatever the filters say


def test_curves_are_drawn_but_the_help_does_not_list_the_command(decgan, stored, tmp_path):
    with deprecated("decgan report"):
        ended = decgan("curves", stored / "830b7e6/run", "--output", "curves.png", cwd=tmp_path)
    assert ended.code == 0
    assert len(Image.open(tmp_path / "curves.png").getcolors(1 << 24)) > 100
    assert decgan("curves", tmp_path, cwd=tmp_path).code == 2
    assert "curves" not in decgan("--help", cwd=tmp_path).out


@pytest.mark.parametrize(
    ("flags", "megabytes"),
    [("--parameters 1000000", 4), ("--parameters 1000000 --dtype-bytes 2", 2), ("--dtype-bytes 1", 2.8)],
)
def test_the_size_of_a_model_is_given_in_parameters(decgan, tmp_path, flags, megabytes):
    with deprecated("--megabytes"):
        ended = decgan("topology", "ring", "--workers", 2, *flags.split(), cwd=tmp_path)
    assert f"megabytes a step           {megabytes} sent" in ended.out


def test_evaluate_keeps_its_cache_where_the_flag_says(decgan, stored, tmp_path):
    words = ["--features", "tests.promises.test_runs:PIXELS", "--samples", 8, "--scorer", "auto"]
    with deprecated("DECGAN_CACHE_DIR"):
        ended = decgan("evaluate", "830b7e6/run/checkpoints/last.ckpt", *words, "--cache-dir", tmp_path, cwd=stored)
    assert ended.code == 0, ended.err
    assert [*tmp_path.glob("images-validation-pixels-*.npz")]
    assert "DECGAN_CACHE_DIR" not in os.environ


def test_a_number_of_samples_may_stand_beside_rows_of_classes(decgan, stored, tmp_path):
    with deprecated("--columns"):
        ended = decgan("sample", stored / "830b7e6/run", "-n", 3, "--by-class", "-o", "classes.png", cwd=tmp_path)
    assert (ended.code, ended.out) == (0, "classes.png\n")


def made(key, *words):
    config = compose(words)
    check_keys(config)
    return make(config, key)


def test_old_options_make_what_they_did():
    with deprecated("strategy.compression=NAME"):
        strategy = made(
            "strategy", "strategy/compression=power_gossip", "strategy.compression.rank=3", "strategy.on_loss=raise"
        )
    assert (strategy.compression, strategy.on_failure) == (PowerGossip(3), "raise")
    assert made("strategy", "strategy/compression=random_subset").compression.fraction == 0.1
    model = made("model", "loss=relativistic_average_hinge", "model.generated_labels=uniform", "logger=default")
    assert (model.loss.base, model.generated_labels) == ("hinge", "uniform")
    assert set(compose(["logger=default"]).logger) == {"csv", "tensorboard"}
    recipe = compose(["experiment=fashion_mnist_dcgan_hinge"])
    assert (recipe.topology, recipe.model.loss, recipe.model.generator_lr) == ("ring", "hinge", 1e-3)


class Wide(Ring):
    pass


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("topology=torus workers=6 topology.shape=[3,2]", Torus(6, (3, 2))),
        ("experiment=digits topology=torus workers=6 topology.shape=[3,2]", Torus(6, (3, 2))),
        ("experiment=fashion_mnist_by_label topology.workers=5", build_topology("one_peer_exponential", 5)),
        ("topology=random_ring seed=3 topology.rounds_per_draw=2", build_topology("random_ring", 4, seed=3, rounds=2)),
        (f"topology._target_={__name__}.Wide", Wide(4)),
        ("topology._target_=lightning_decgan.topology.Ring topology.workers=7", Ring(7)),
    ],
)
def test_a_topology_is_still_a_group_whose_values_can_be_set(words, expected):
    assert made("topology", *words.split()).describe() == expected.describe()


def test_a_users_own_files_still_choose_from_the_old_groups(decgan, tmp_path):
    (tmp_path / "own/experiment").mkdir(parents=True)
    groups = ("topology: torus", "strategy/compression: int8", "logger: default")
    defaults = "".join(f"  - override /{group}\n" for group in groups)
    (tmp_path / "own/experiment/mine.yaml").write_text(f"# @package _global_\ndefaults:\n{defaults}")
    ended = decgan("train", "--config-dir", "own", "experiment=mine", "--cfg", "job", cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert all(name in ended.out for name in ("topology.Torus", "compression.Int8", "TensorBoardLogger"))
