"""Settings that are assigned to a strategy or read from YAML, and topologies of groups."""

import sys
from datetime import timedelta

import pytest
import torch
import yaml
from hydra.utils import instantiate
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_decgan import DecentralizedGossipStrategy, OuterNesterov, PowerGossip, fabric
from lightning_decgan.gossip.compression import Int8
from lightning_decgan.gossip.settings import Settings
from tests.distributed.models import make_trainer

STRATEGY = "lightning_decgan.DecentralizedGossipStrategy"
PLAIN_VALUES = [
    (
        "{timeout: 60, world_timeout: 90.5, compression: int8, topology: ring, outer: {lr: 0.5}}",
        {
            "timeout": timedelta(minutes=1),
            "world_timeout": timedelta(seconds=90.5),
            "compression": Int8(),
            "topology": "ring",
            "outer": OuterNesterov(lr=0.5),
        },
    ),
    (
        "{lr_scale: [1, auto], slow_momentum: true, shared_attributes: [bias], own_attributes: [queue, 'cache*']}",
        {
            "lr_scale": (1.0, "auto"),
            "slow_momentum": True,
            "shared_attributes": ("bias",),
            "own_attributes": ("queue", "cache*"),
        },
    ),
]


@pytest.mark.parametrize("kind", [DecentralizedGossipStrategy, fabric.DecentralizedGossipStrategy])
@pytest.mark.parametrize(
    ("name", "value"), [("compression", "int8"), ("overlap", False), ("data", "own"), ("max_mbit", 5), ("lr_scale", 1)]
)
def test_assigning_a_setting_works_like_the_argument(kind, name, value):
    strategy = kind(seed=3)
    setattr(strategy, name, value)
    assert strategy.settings == kind(seed=3, **{name: value}).settings


def test_a_bad_value_is_refused_and_changes_nothing():
    strategy = DecentralizedGossipStrategy()
    with pytest.raises(ValueError, match="rounds must be"):
        strategy.rounds = 0
    assert strategy.rounds == 1


def test_a_trainers_topology_can_be_assigned():
    strategy = make_trainer("decentralized_gossip", 4).strategy
    strategy.topology = "ring"
    assert strategy.topology.neighbors(0) == (1, 3)


def test_a_setting_that_is_assigned_during_the_training_is_not_ignored_in_silence():
    late = LambdaCallback(on_train_epoch_start=lambda trainer, _: setattr(trainer.strategy, "gossip_every", 2))
    trainer = make_trainer("decentralized_gossip", 1, max_steps=1, callbacks=[late])
    with pytest.warns(UserWarning, match="gossip_every=2 is ignored"):
        trainer.fit(BoringModel())


def test_a_topology_is_checked_against_the_machines_that_form_groups():
    def strategy():
        return DecentralizedGossipStrategy(topology="hypercube", group_devices=True)

    assert make_trainer(strategy(), 3, num_nodes=4).strategy.topology.workers == 4
    with pytest.raises(ValueError, match=r"power of two.*found 3.*each machine is one worker"):
        make_trainer(strategy(), 2, num_nodes=3)


def from_hydra(options):
    return instantiate({"_target_": STRATEGY, **options}).settings


def from_hydra_for_fabric(options):
    return instantiate({"_target_": "lightning_decgan.fabric.DecentralizedGossipStrategy", **options}).settings


def from_hydra_for_a_node(options):
    model = torch.nn.Linear(1, 1)
    model.queue = model.cache = None
    optimizers = [torch.optim.SGD([parameter], 0.1) for parameter in model.parameters()]
    with instantiate({"_target_": "lightning_decgan.Node", "_partial_": True, **options})(model, optimizers) as node:
        return node.engine._parts.settings


def from_lightning_cli(options):
    pytest.importorskip("jsonargparse")
    from lightning.pytorch.cli import LightningCLI

    arguments = {"trainer": {"accelerator": "cpu", "strategy": {"class_path": STRATEGY, "init_args": options}}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["train.py"])
        return LightningCLI(BoringModel, args=arguments, run=False, seed_everything_default=0).trainer.strategy.settings


@pytest.mark.parametrize("read", [from_hydra, from_hydra_for_fabric, from_hydra_for_a_node, from_lightning_cli])
@pytest.mark.parametrize(("text", "objects"), PLAIN_VALUES, ids=["times and names", "lists"])
def test_plain_values_in_yaml_stand_for_the_objects(read, text, objects):
    settings = read(yaml.safe_load(text))
    assert {name: getattr(settings, name) for name in objects} == objects
    assert settings.describe() == Settings(**objects).describe(), "so a worker with the objects may join"


def test_yaml_can_still_name_an_object():
    named = {"class_path": "lightning_decgan.PowerGossip", "init_args": {"rank": 2}}
    assert from_hydra({"timeout": {"_target_": "datetime.timedelta", "minutes": 1}}).waits[0] == 60
    assert from_lightning_cli({"compression": named}).compression == PowerGossip(rank=2)


def test_a_misspelt_key_of_outer_is_refused():
    with pytest.raises(TypeError, match=r"outer must be .* found \{'rate': 1\}"):
        DecentralizedGossipStrategy(outer={"rate": 1})
