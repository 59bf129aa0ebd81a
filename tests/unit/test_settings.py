"""Settings that are assigned to a strategy, and topologies of groups."""

import pytest
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_decgan import DecentralizedGossipStrategy, fabric
from tests.distributed.models import make_trainer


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
