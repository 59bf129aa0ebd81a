"""What may leave a site, what users can declare, and what another machine cannot change."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.nn.utils import parametrizations, prune

from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.sharing.policy import completed
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.peers.rendezvous.meeting import alone
from lightning_decgan.strategy.checkpoints import site_paths
from lightning_decgan.strategy.introspection.attributes import Attributes
from tests.unit.programs import make_trainer


class Block(nn.Module):
    shared_attributes = ("mask",)

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(2, 3))
        for name in ("mask", "queue", "weight_ema"):
            self.register_buffer(name, torch.rand(2, 3))

    def forward(self):
        self.made_later = 1


def sharing_of(module, data="own", **declared):
    return Sites(alone(), Settings(data=data, **declared)).sharing(module)


def kept(module, **settings):
    ids = sharing_of(module, **settings).kept_buffers(module)
    return [name for name, buffer in module.named_buffers() if id(buffer) in ids]


def test_of_the_buffers_only_those_of_unknown_kind_stay():
    codebook = nn.Module()
    for name in ("embed", "embed_avg", "cluster_size", "last_batch"):
        codebook.register_buffer(name, torch.rand(4))
    changes = nn.utils.spectral_norm, parametrizations.spectral_norm, lambda layer: prune.identity(layer, "weight")
    model = nn.Sequential(Block(), codebook, nn.BatchNorm1d(2), *(change(nn.Linear(2, 2)) for change in changes))
    assert kept(model) == ["0.queue", "1.last_batch"]
    assert model.state_dict().keys() - sharing_of(model).select(model.state_dict()).keys() == {*kept(model)}
    assert kept(model, shared_attributes=["*.queue", "1"], own_attributes=["1.embed"]) == ["1.embed"]


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
def test_the_weights_of_a_scripted_network_leave():
    model = nn.Sequential(torch.jit.script(nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))))
    (sharing := sharing_of(model)).declarations.check()
    assert sharing.select(model.state_dict()).keys() >= dict(model.named_parameters()).keys()
    assert kept(model, data="shared") == []


def test_what_is_declared_own_stays_also_where_data_is_shared():
    sender, receiver = Block(), Block()
    sharing = sharing_of(sender, "shared", own_attributes=["self.mask"])
    state = completed(sharing.select(sender.state_dict()), receiver.state_dict())
    assert torch.equal(state["mask"], receiver.mask)
    assert torch.equal(state["queue"], sender.queue)


def test_a_callbacks_average_of_the_parameters_leaves_without_the_buffers_in_it():
    model = nn.ModuleDict({"net": Block()})
    average = torch.optim.swa_utils.AveragedModel(model)
    sent = sharing_of(model).select(average.state_dict(), "Averages")
    assert ("module.net.weight" in sent, "module.net.queue" in sent) == (True, False)


@pytest.mark.parametrize(
    ("declared", "message"),
    [
        ({"shared_attributes": ["0.qeueu"]}, r"shared_attributes must name .* found '0.qeueu'. Did you mean '0.queue'"),
        ({"own_attributes": ["0"]}, "must not cover parameters"),
        ({"own_attributes": ["0.mask"], "shared_attributes": ["0.mask"]}, "in both"),
        ({"own_attributes": [3]}, "must be a list of names"),
    ],
)
def test_a_wrong_declaration_is_refused(declared, message):
    with pytest.raises((ValueError, TypeError), match=message):
        sharing_of(nn.Sequential(Block()), **declared).declarations.check()


def test_an_attribute_that_a_step_will_create_can_be_declared():
    sharing = sharing_of(nn.Sequential(Block()), shared_attributes=["0.made_later"])
    sharing.declarations.check()
    assert sharing.allows("0.made_later", [1, 2])


def test_flags_add_to_the_scripts_declarations_and_a_run_changes_nothing(monkeypatch):
    monkeypatch.setenv("DECGAN_OPTIONS", json.dumps({"shared_attributes": ["queue"]}))
    settings = Settings(data="own", shared_attributes=["mask"])
    settings.override({"data": "shared", "shared_attributes": ["*"]})
    assert (settings.data, settings.shared_attributes) == ("own", ("mask", "queue"))


def test_only_a_worker_that_this_machine_has_started_is_of_its_site(monkeypatch, tmp_path):
    monkeypatch.setenv("DECGAN_INVITATIONS", str(tmp_path / "invitations"))
    peers = alone()
    (sites := Sites(peers, Settings(data="own"))).publish_setting()
    assert sites.is_of_this_machine(own := peers.mesh.members.own)
    assert not sites.is_of_this_machine(replace(own, name=own.name + 1))


def test_another_site_can_set_counters_but_no_path_and_no_declaration():
    module = (trainer := make_trainer()).lightning_module
    attributes = Attributes(trainer, sharing_of(module, own_attributes=["total"]))
    values = {"self.calls": 7, "self.total": 7, "self.outputs": "/scratch", "self.shared_attributes": "*"}
    attributes.assign(values)
    assert (module.calls, module.total, module.outputs, hasattr(module, "shared_attributes")) == (7, 0, [], False)


@pytest.mark.parametrize("name", ["/scratch/a.ckpt", "<folder 0>/../a.ckpt", "<folder 7>//a.py", "<folder 0>", ".."])
def test_whatever_another_site_names_is_a_checkpoint_in_this_sites_folder(tmp_path, name):
    saver = ModelCheckpoint(tmp_path)
    run = SimpleNamespace(settings=Settings(data="own"), trainer=SimpleNamespace(checkpoint_callbacks=[saver]))
    state = site_paths.own_state(run, {"dirpath": "/scratch", "best_k_models": {name: 1}}, saver)
    (path,) = map(Path, state["best_k_models"])
    assert (state["dirpath"], path.parent, path.suffix) == (saver.dirpath, Path(saver.dirpath), ".ckpt")
