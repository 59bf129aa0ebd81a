"""Loops in Lightning Fabric on two workers. `tests/cli/test_examples.py` starts one with each launcher."""

from __future__ import annotations

import copy
import json
import os
import pickle
import subprocess
import sys
from argparse import Namespace
from pathlib import Path

import pytest
import torch
from lightning.fabric import Fabric
from lightning.fabric.accelerators import MPSAccelerator
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan.fabric import DecentralizedGossipStrategy
from tests.distributed.lab import Lab, lab  # noqa: F401
from tests.distributed.workers import run_cases

pytestmark = pytest.mark.processes


def launch(seeds_differ=True, **settings):
    strategy = DecentralizedGossipStrategy(**settings) if settings else "decentralized_gossip"
    fabric = Fabric(strategy=strategy, accelerator="cpu", devices=2, precision="64-true")
    fabric.launch()
    torch.manual_seed(fabric.global_rank * seeds_differ)
    return fabric


def player(fabric, is_separate=False):
    layer = nn.Linear(2, 1, bias=False)
    if not is_separate:
        return fabric.setup(layer, torch.optim.SGD(layer.parameters(), lr=0.1))
    layer = fabric.setup_module(layer)
    return layer, fabric.setup_optimizers(torch.optim.SGD(layer.parameters(), lr=0.1))


def learn(fabric, layer, optimizer, target):
    """Each worker sees one input only, so neither could learn both weights alone."""
    optimizer.zero_grad()
    with fabric.no_backward_sync(layer):
        fabric.backward((layer(torch.eye(2)[fabric.global_rank]) - target).square().sum())
    optimizer.step()


def weights(*layers):
    return [value for layer in layers for value in layer.weight.flatten().tolist()]


def two_models(second_from):
    fabric = launch()
    players = [player(fabric)]
    for step in range(150):
        if step == second_from:
            players.append(player(fabric, is_separate=True))
        for (layer, optimizer), target in zip(players, (1.0, -2.0), strict=False):
            learn(fabric, layer, optimizer, target)
    return weights(*(layer for layer, _ in players)), fabric.strategy.progress


def first_step():
    fabric = launch(overlap=False)
    layer, optimizer = player(fabric)
    before = weights(layer)
    learn(fabric, layer, optimizer, 1.0)
    return before, weights(layer)


def noise():
    fabric = launch(seeds_differ=False)
    learn(fabric, *player(fabric), 1.0)
    return torch.rand(()).item()


def gan(generator_steps, discriminator_steps):
    """The generator's graph is kept while the discriminator steps."""
    fabric = launch()
    networks = [nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)) for _ in range(2)]
    (generator, its), (critic, own) = (fabric.setup(each, torch.optim.SGD(each.parameters())) for each in networks)
    for step in range(40):
        fake = generator(torch.randn(4, 2))
        if step in discriminator_steps:
            fabric.backward(critic(fake.detach()).mean())
            own.step()
        if step in generator_steps:
            fabric.backward(critic(fake).mean())
            its.step()
    return fabric.strategy.progress


def save_and_load(folder):
    fabric = launch()
    layer, optimizer = player(fabric)
    learn(fabric, layer, optimizer, 1.0)
    own, average = weights(layer), copy.deepcopy(layer)
    fabric.save(folder / "a.pt", {"layer": layer, "optimizer": optimizer, "gossip": fabric.strategy, "epoch": 3})
    learn(fabric, layer, optimizer, 1.0)
    fabric.load(folder / "a.pt", {"layer": layer})
    loaded = weights(layer)
    optimizer.zero_grad()
    optimizer.step()
    again = launch()
    other, optimizer = player(again)
    rest = again.load(folder / "a.pt", {"layer": other, "optimizer": optimizer, "gossip": again.strategy})
    found = {"own": own, "copy": weights(average), "loaded": loaded, "later": weights(layer), "new": weights(other)}
    return found | {"rest": rest, "progress": again.strategy.progress}


def load_object(folder):
    fabric = launch()
    fabric.save(folder / "b.pt", {"options": Namespace(rate=0.5)})
    with pytest.raises(pickle.UnpicklingError):
        fabric.load(folder / "b.pt")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
        return fabric.load(folder / "b.pt")["options"].rate


def collectives():
    fabric = launch()
    learn(fabric, *player(fabric), 1.0)
    rank, value = fabric.global_rank, torch.ones((), requires_grad=True)
    (fabric.all_gather(value, sync_grads=True) * torch.tensor([2.0, 3.0])).sum().backward()
    with fabric.rank_zero_first():
        pass
    gathered, mean = fabric.all_gather({"rank": rank})["rank"], fabric.all_reduce(float(rank))
    return gathered.tolist(), mean.item(), fabric.broadcast(f"of {rank}", src=1), value.grad.item()


def samples(pace):
    return [*map(int, launch(pace=pace).setup_dataloaders(DataLoader(range(20), shuffle=True)))]


def mistakes():
    fabric, errors = launch(), []
    layer = fabric.setup(nn.Linear(2, 1))
    optimizer = torch.optim.SGD(layer.parameters())
    for mistake in (
        optimizer.step,
        lambda: fabric.strategy.progress,
        lambda: fabric.setup(nn.Linear(2, 1 + fabric.global_rank)),
        lambda: (fabric.setup_optimizers(optimizer).step(), fabric.strategy.load_state_dict({"progress": 5})),
    ):
        with pytest.raises(RuntimeError) as caught:
            mistake()
        errors.append(str(caught.value))
    return errors


ORDERS = {  # the batches in which generator and discriminator step, and the exchanges that follow
    "both": (range(40), range(40), 40),
    "five critic steps": (range(4, 40, 5), range(40), 8),
    "late discriminator": (range(40), range(20, 40), 30),
    "late generator": (range(20, 40), range(40), 30),
}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fabric")
    cases = {f"second from {step}": (two_models, step) for step in (0, 20)}
    cases |= {name: (gan, *order[:2]) for name, order in ORDERS.items()}
    cases |= {pace: (samples, pace) for pace in ("equal", "own")}
    cases |= {case.__name__: (case, folder) for case in (save_and_load, load_object)}
    return run_cases(2, cases | {case.__name__: (case,) for case in (first_step, noise, collectives, mistakes)})


@pytest.mark.parametrize("step", [0, 20])
def test_models_that_are_set_up_one_by_one_learn_what_no_worker_has_seen(found, step):
    assert found[f"second from {step}"] == [(pytest.approx([1.0, 1.0, -2.0, -2.0], abs=1e-3), 150)] * 2


def test_workers_begin_alike_and_a_step_ends_at_the_mean_of_their_updates(found):
    (before, after), (same, other) = found["first_step"]
    assert before == same
    assert after == pytest.approx([weight - 0.1 * (weight - 1) for weight in before], abs=1e-7)
    assert other == pytest.approx(after, abs=1e-12)


def test_workers_with_one_seed_draw_alike_as_under_ddp(found):
    assert len({*found["noise"]}) == 1


@pytest.mark.parametrize("order", ORDERS)
def test_workers_gossip_when_all_players_have_stepped(found, order):
    assert found[order] == [ORDERS[order][2]] * 2


def test_a_checkpoint_has_the_mean_of_all_workers(found):
    first, second = found["save_and_load"]
    mean = pytest.approx([(one + other) / 2 for one, other in zip(first["own"], second["own"], strict=True)])
    assert first["own"] != second["own"]
    for worker in (first, second):
        assert [worker[name] for name in ("loaded", "later", "new")] == [mean] * 3
        assert (worker["rest"], worker["progress"], worker["copy"]) == ({"epoch": 3}, 1, worker["own"])


def test_a_checkpoint_is_unpickled_only_if_the_user_says_so(found):
    assert found["load_object"] == [0.5, 0.5]


def test_collectives_mean_what_they_mean_with_ddp(found):
    assert found["collectives"] == [([0, 1], 0.5, "of 1", 4.0), ([0, 1], 0.5, "of 1", 6.0)]


def test_data_is_split_at_equal_pace_and_shuffled_apart_at_own_pace(found):
    assert sorted(found["equal"][0] + found["equal"][1]) == [*range(20)]
    first, second = found["own"]
    assert first != second
    assert sorted(first) == sorted(second) == [*range(20)]


def test_mistakes_are_named(found):
    advice = "fabric.setup_optimizers(optimizer)", "fabric.setup(model", "worker 1 has: parameter", "before the first"
    for errors in found["mistakes"]:
        assert [words for words, error in zip(advice, errors, strict=True) if words not in error] == []


def test_a_topology_that_does_not_fit_is_refused_before_the_launch():
    with pytest.raises(ValueError, match="hypercube"):
        Fabric(strategy=DecentralizedGossipStrategy(topology="hypercube"), accelerator="cpu", devices=3)


@pytest.mark.parametrize("strategy", [lambda: "decentralized_gossip", DecentralizedGossipStrategy])
def test_apples_gpu_is_taken_by_name_and_as_an_object(monkeypatch, strategy):
    monkeypatch.setattr(MPSAccelerator, "is_available", staticmethod(lambda: True))
    assert Fabric(strategy=strategy()).device == torch.device("mps", 0)


# ---- whole programs ----

SCRIPT = """
import json, os, sys, time, torch
from pathlib import Path
from lightning.fabric import Fabric
from lightning_decgan.fabric import DecentralizedGossipStrategy

folder, settings = Path(sys.argv[1]), json.loads(sys.argv[2])
fabric = Fabric(strategy=DecentralizedGossipStrategy(**settings), accelerator="cpu", devices=2)

def train(fabric):
    layer = torch.nn.Linear(2, 1, bias=False)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9999)
    layer, optimizer, schedule = fabric.setup(layer, optimizer, scheduler=schedule)
    steps = 0
    progress = lambda: steps if "COUNTS_ITSELF" in os.environ else fabric.strategy.progress
    while progress() < 200 or not fabric.broadcast((folder / "end").exists()):
        assert schedule.last_epoch == progress()
        optimizer.zero_grad()
        fabric.backward((layer(torch.eye(2)[fabric.global_rank]) - 1).square().sum())
        optimizer.step()
        schedule.step()
        time.sleep(0.01)
        steps += 1
        (folder / f"workers-{fabric.world_size}").touch()
        if fabric.global_rank and "FAILS" in os.environ:
            raise ValueError("a mistake of the loop")
    fabric.save(folder / "model.pt", {"layer": layer})
    found = [steps, fabric.strategy.progress, schedule.last_epoch, *layer.weight[0].tolist()]
    (folder / f"end-{os.getpid()}.json").write_text(json.dumps(found))

fabric.launch(train)
"""


def start(lab: Lab, *options: str, **settings) -> subprocess.Popen:  # noqa: F811
    (script := lab.folder / "script.py").write_text(SCRIPT)
    options = options or ("--address", "127.0.0.1", "--port", str(lab.port))
    return lab.start(*options, script=str(script), arguments=(str(lab.folder), json.dumps(settings)))


def test_machines_begin_an_ordinary_loop_together_and_a_late_one_is_refused(lab, monkeypatch):  # noqa: F811
    monkeypatch.setenv("COUNTS_ITSELF", "yes")
    for _ in range(2):  # whoever comes first begins the run
        start(lab, "--join", lab.invitation, "--wait", "600", min_workers=2)
    lab.wait_until((lab.folder / "workers-2").exists)
    assert start(lab, "--join", lab.invitation, min_workers=2).wait(300) == 2
    assert "cannot join a Fabric loop that has begun" in lab.log(2).read_text()
    (lab.folder / "end").touch()
    first, second = lab.results()
    assert first == second == pytest.approx([first[0]] * 3 + [1.0, 1.0], abs=1e-3)
    assert not (lab.folder / "workers-1").exists()


def test_a_machine_joins_a_loop_that_goes_by_the_progress(lab):  # noqa: F811
    start(lab, pace="own")
    lab.wait_until((lab.folder / "workers-1").exists)
    start(lab, "--join", lab.invitation, pace="own")
    lab.wait_until((lab.folder / "workers-2").exists)
    (lab.folder / "end").touch()
    late, first = sorted(lab.results())
    assert late[0] < late[1] == late[2]
    assert late[1:] == first[1:]
    assert [machine.returncode for machine in lab.machines] == [0, 0]


def run_script(folder: Path, environment: dict[str, str], **settings) -> subprocess.CompletedProcess:
    (folder / "script.py").write_text(SCRIPT)
    (folder / "end").touch()
    command = [sys.executable, folder / "script.py", folder, json.dumps(settings)]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=300)


def test_forked_workers_train_at_their_own_pace(tmp_path):
    ended = run_script(tmp_path, {}, start_method="fork", pace="own")
    assert (ended.returncode, "Traceback" in ended.stderr) == (0, False), ended.stderr
    assert weights(Namespace(**torch.load(tmp_path / "model.pt")["layer"])) == pytest.approx([1.0, 1.0], abs=1e-2)


def test_an_error_in_one_worker_ends_all(tmp_path):
    ended = run_script(tmp_path, {"FAILS": "1"})
    assert ended.returncode
    assert "a mistake of the loop" in ended.stderr
    assert not (tmp_path / "model.pt").exists()
