"""Every option of every configuration group: it composes, what it names exists, and what is cheap is made."""

import functools

import numpy as np
import pytest
import torch
from hydra.utils import get_object
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from omegaconf import OmegaConf

import lightning_decgan.metrics
from lightning_decgan.cli.conf_folder import config_dir
from lightning_decgan.gan_trainer.build import make, make_run
from lightning_decgan.gan_trainer.options.spelling import check_keys
from lightning_decgan.gan_trainer.runs.folder import leaves
from lightning_decgan.gossip.compression import Int8, PowerGossip
from lightning_decgan.metrics import ClassifierFeatures
from lightning_decgan.topology import RandomRing, Ring
from lightning_decgan.utils.errors import UsageError
from tests.cli.options import compose, options, settled

GROUPS = {folder.name: options(folder.name) for folder in config_dir().iterdir() if folder.is_dir()}
NARROW = ("model.generator.width=4", "model.discriminator.width=4")


@pytest.fixture(autouse=True)
def no_training_of_features(monkeypatch):
    """A feature network is made, not trained: that takes longer than all these tests."""

    def untrained(datamodule, **_):
        return ClassifierFeatures(datamodule.channels, datamodule.image_size, 10, name=f"{datamodule.name}_cnn")

    monkeypatch.setattr(lightning_decgan.metrics, "train_classifier_features", untrained)


def check(config):
    """It resolves, what it names exists, and somebody reads every key."""
    config = OmegaConf.merge(config, {"data": {"root": "/nowhere"}}) if "root" in config.data else config
    config = OmegaConf.merge(config, {"data": {"name": "SVHN"}}) if "name" in config.data else config
    for where, value in leaves(OmegaConf.to_container(config, resolve=True)):
        if where.endswith("_target_"):
            get_object(value)
    check_keys(config)


@pytest.mark.parametrize("place", range(max(map(len, GROUPS.values()))))
def test_every_option_composes_and_names_things_that_exist(place):
    chosen = {group: names[place % len(names)] for group, names in GROUPS.items()}
    experiment, debug = chosen.pop("experiment"), chosen.pop("debug")
    if chosen["trainer"] == "gpu_shared":
        chosen["strategy"] = "gossip"
    check(compose([f"{group}={name}" for group, name in chosen.items()]))
    check(compose([f"experiment={experiment}", f"debug={debug}"]))


@pytest.mark.parametrize("had", ["trainer=gpu_shared", "strategy=single"])
def test_a_resumed_run_takes_another_strategy_and_trainer_in_either_order(had, tmp_path):
    (tmp_path / "checkpoints").mkdir()
    torch.save(
        {"loops": {"fit_loop": {"epoch_loop.batch_progress": {"total": {"processed": 0}}}}},
        tmp_path / "checkpoints" / "last.ckpt",
    )
    OmegaConf.save(compose([had, "workers=4"], tmp_path), tmp_path / "config.yaml")
    words = [f"resume={tmp_path}", "strategy=gossip_exact", "trainer=gpu"]
    config = compose(words)
    assert config == compose([words[0], *words[:0:-1]])
    assert config.trainer.devices * config.strategy.get("workers_per_device", 1) == 4


def test_every_trainer_validates_and_ends_alike():
    trainers = {option: compose([f"trainer={option}"]).trainer for option in options("trainer")}
    usual = trainers.pop("cpu")
    for option, ours in trainers.items():
        assert set(usual) <= set(ours), option
        assert {key for key in usual if ours[key] != usual[key]} <= {"accelerator", "devices", "precision"}, option


@functools.cache
def with_model(option):
    size = 16 if option.startswith("dcgan") else 32  # the residual ones are made for a few sizes only
    rates = "generator.lr=0.3", "discriminator.lr=0.4"
    return compose([f"model={option}", "num_classes=10", f"image_size={size}", *rates, *NARROW])


@pytest.mark.parametrize("option", options("model"))
def test_every_model_takes_a_learning_rate_for_each_player(option):
    config = with_model(option)
    assert (config.model.generator_lr, config.model.discriminator_lr) == (0.3, 0.4)


@pytest.mark.parametrize("option", [each for each in options("model") if each != "projected"])  # which downloads
def test_every_model_draws_images_of_the_data_and_has_a_class_conditional_form(option):
    config = with_model(option)
    model, size = make(config, "model"), config.image_size
    images = model.sample(2, labels=3)
    assert images.shape == (2, 1, size, size)
    assert model.discriminator(images, torch.tensor([0, 9])).shape == ((2, 4, 16) if option == "patches" else (2,))


@pytest.mark.parametrize("option", options("loss"))
def test_every_loss_is_one_of_the_modules(option):
    config = compose([f"loss={option}", *NARROW])
    assert make(config, "model").hparams.loss == config.model.loss


@pytest.mark.parametrize(
    ("model", "parameters"),
    [
        ("resnet", (1_203_331, 1_053_825)),
        ("resnet_spectral", (4_274_435, 1_053_825)),
        ("resnet_small", (125_731, 66_849)),
        ("sagan_small", (127_012, 68_130)),
    ],
)
def test_a_model_of_colour_images_has_the_size_that_its_file_promises(model, parameters):
    config = compose([f"model={model}", "image_size=32", "channels=3"])
    players = make(config, "model.generator"), make(config, "model.discriminator")
    assert tuple(sum(p.numel() for p in player.parameters()) for player in players) == parameters


@pytest.mark.parametrize("option", options("optim"))
def test_one_learning_rate_is_for_both_players_and_each_can_have_its_own(option):
    config = compose([f"optim={option}", "lr=0.001", "discriminator.lr=0.002", *NARROW])
    factory = make(config, "optim")
    assert isinstance(factory, functools.partial)
    discriminator, generator = make(config, "model").configure_optimizers()
    assert (discriminator.defaults["lr"], generator.defaults["lr"]) == (0.002, 0.001)
    assert type(generator) is factory.func


def test_linear_rates_fall_evenly_to_zero_at_the_end():
    model = make(compose(["lr_schedule=linear", "steps=4", "lr=0.4", *NARROW]), "model")
    for optimizer, schedule in zip(*model.configure_optimizers(), strict=True):
        rates = []
        for _ in range(5):
            rates.append(optimizer.param_groups[0]["lr"])
            optimizer.step()
            schedule["scheduler"].step()
        assert rates == pytest.approx([0.4, 0.3, 0.2, 0.1, 0.0])


def test_a_topology_and_a_compression_are_given_by_name_or_as_an_object(tmp_path):
    torus = "topology={_target_: lightning_decgan.topology.Torus, workers: 8, shape: [1, 8]}"
    rank_2 = "++strategy.compression={_target_: lightning_decgan.PowerGossip, rank: 2}"
    for words, topology, compression in [
        (("topology=random_ring", "strategy.compression=int8"), RandomRing(8, seed=3), Int8()),
        ((torus, rank_2), Ring(8), PowerGossip(rank=2)),
    ]:
        config = compose([*words, "workers=8", "seed=3", "callbacks=none", "logger=none"], run_dir=tmp_path)
        strategy = make_run(config)[0].strategy
        np.testing.assert_array_equal(strategy.topology.mixing_matrix(), topology.mixing_matrix())
        assert strategy.compression == compression


@pytest.mark.parametrize("option", options("strategy"))
def test_every_strategy_makes_a_trainer(option, tmp_path, monkeypatch):
    # A batch system does not change how workers are started.
    for name, value in (("NTASKS", "1"), ("JOB_NAME", "train"), ("JOB_ID", "7"), ("PROCID", "0"), ("LOCALID", "0")):
        monkeypatch.setenv(f"SLURM_{name}", value)
    config = settled([f"strategy={option}", "callbacks=none", "logger=none"], run_dir=tmp_path)
    before = OmegaConf.to_yaml(config)
    trainer, _, _ = make_run(config)
    assert OmegaConf.to_yaml(config) == before, "making a run changes no option"
    assert trainer.world_size == (1 if option == "single" else 4)
    if option.startswith("gossip"):
        assert isinstance(trainer.strategy.cluster_environment, LightningEnvironment)
        assert trainer.strategy.topology.name == "one_peer_exponential"
        assert trainer.strategy.overlap is (option in ("gossip", "gossip_textbook"))
    assert list(tmp_path.iterdir()) == [], "making a run writes nothing"


@pytest.mark.parametrize("option", options("callbacks"))
def test_every_choice_of_callbacks_is_made_and_ends_the_run(option, tmp_path, monkeypatch):
    # Weights are not to be had everywhere; which network it is does not matter here.
    stand_in = ClassifierFeatures(1, 8, 10, name="stand_in")
    for network in ("inception_features", "hub_features"):
        monkeypatch.setattr(f"lightning_decgan.metrics.{network}", lambda **_: stand_in)
    monkeypatch.setattr("lightning_decgan.gan.networks.pretrained.digest_weights", lambda _: "")
    config = compose([f"callbacks={option}", "steps=7"], run_dir=tmp_path)
    callbacks = {
        name: make(config, f"callbacks.{name}") for name, entry in config.callbacks.items() if entry is not None
    }
    assert all(isinstance(callback, Callback) for callback in callbacks.values())
    assert callbacks["stop"].steps == 7
    assert ("fidelity" in callbacks) is (option not in ("no_scores", "none"))


@pytest.mark.parametrize("option", options("logger"))
def test_every_logger_writes_into_the_run_folder(option, tmp_path, monkeypatch):
    if option in ("wandb", "mlflow"):
        pytest.importorskip(option)
        monkeypatch.setenv("WANDB_MODE", "offline")
    config = compose([f"logger={option}"], run_dir=tmp_path)
    for name in config.logger:
        logger = make(config, f"logger.{name}")
        logger.log_metrics({"a": 1.0}, step=0)
        logger.save()
        logger.finalize("success")
        assert list(tmp_path.glob(f"{name}*")), name


@pytest.mark.parametrize("is_deterministic", [False, True])
def test_a_deterministic_run_does_not_let_cudnn_choose_by_time(is_deterministic, tmp_path, monkeypatch, request):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "")  # Lightning sets it
    request.addfinalizer(lambda: torch.use_deterministic_algorithms(False))
    words = [
        "trainer=gpu",
        "trainer.accelerator=cpu",
        "trainer.benchmark=true",
        f"+trainer.deterministic={is_deterministic}",
    ]
    make_run(compose([*words, "logger=none", "callbacks=none"], run_dir=tmp_path))
    assert torch.backends.cudnn.benchmark is not is_deterministic


def test_the_last_checkpoint_is_written_when_the_others_have_been(tmp_path):
    trainer, _, _ = make_run(compose(["logger=none"], run_dir=tmp_path))
    kept = [callback.filename for callback in trainer.callbacks if isinstance(callback, ModelCheckpoint)]
    assert kept == ["best", "last"], "the state of the first is in the second"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("data.num_worker=2", r"^nothing reads data.num_worker; did you mean 'num_workers'\?$"),
        ("output_dir=runs/a", r"^nothing reads output_dir"),
        ("callbacks.sample_gird.samples=4", r"^callbacks.sample_gird must say what to make by a _target_"),
        ("model.generator.width=-1", r"^model.generator: width must be an integer >= 1, found -1$"),
        ("channels=3", r"^model and data do not fit: .*channels must be 1, .*found 3$"),
        (
            "model.discriminator.image_size=32 model.generator.image_size=32",
            r"^model and data do not fit: .*image_size must be 16, .*found 32$",
        ),
        ("num_classes=5", r"^model and data do not fit: num_classes must be 10, .*found 5$"),
        ("model=resnet", r"^model.generator: image_size must be one of 32, 48, 64, found 16$"),
        ("topology=hypercube workers=6", r"^trainer: workers must be a power of two .*found 6"),
        ("model.generator._target_=lightning_decgan.gan.Nothing", r"^model.generator: .*Nothing"),
        ("strategy.start_method=popen", r"^strategy must start its workers with start_method=spawn or fork"),
        ("strategy=single trainer.devices=2", r"^strategy must start its workers with start_method=spawn"),
        ("ckpt_path=/nowhere/last.ckpt", r"^ckpt_path must be a checkpoint .* found no /nowhere/last.ckpt"),
        ("strategy.topology=[[1,1],[1,1]] workers=2", r"^trainer: .*(stochastic|sum)"),
    ],
)
def test_what_cannot_be_used_is_said_in_one_line_that_names_the_place(words, message, tmp_path):
    with pytest.raises(UsageError, match=message) as caught:
        make_run(settled([*words.split(), "callbacks=none", "logger=none"], run_dir=tmp_path))
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("key", ["topology", "strategy.topology"])
def test_a_topology_by_its_target_gets_the_workers_and_the_seed_of_the_run(key, tmp_path):
    words = [f"{key}._target_=lightning_decgan.topology.RandomRing", f"{key}.rounds_per_draw=2", "workers=8", "seed=3"]
    config = settled([*words, "callbacks=none", "logger=none"], run_dir=tmp_path)
    topology = make_run(config)[0].strategy.topology
    assert topology.describe() == RandomRing(8, seed=3, rounds_per_draw=2).describe()
    assert topology.resized(5).describe() == RandomRing(5, seed=3, rounds_per_draw=2).describe()


@pytest.mark.parametrize("option", ["lr_scale=fast", "lr_scale=0", "lr_scale=[1,1,1]", "strategy.rounds=0"])
def test_a_bad_option_of_the_strategy_is_refused_before_a_step_is_timed(option, monkeypatch):
    monkeypatch.setattr("lightning_decgan.gan_trainer.network.settle_network", pytest.fail)
    with pytest.raises(UsageError, match=r"(lr_scale|rounds) must"):
        settled([option, "network=home"])
