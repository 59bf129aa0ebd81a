"""Codebooks that follow a moving average gossip with the parameters, on four workers, and stay valid."""

from __future__ import annotations

import io
import os
import statistics
import time
from collections import ChainMap
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

from lightning_decgan import DecentralizedGossipStrategy, Node, OuterNesterov, PowerGossip
from tests.distributed.models import make_trainer
from tests.distributed.quantizers import CENTRES, AsBuffers, AsParameters, Tokenizer, library, points, state_of
from tests.distributed.workers import run_cases
from tests.simulation import runners

pytestmark = pytest.mark.processes


def restarting(**settings):
    """All its codes begin far from the data, so only restarts can bring one to each cluster.

    It has twice as many codes as clusters: with as many, one worker alone misses a cluster in half of all seeds.
    """
    return library(16, dead_code_threshold_ratio=0.2, **settings)


def with_kmeans(**settings):
    return library(kmeans_init=True, **settings)


def cosine():
    return with_kmeans(use_cosine_sim=True)


def train(make, settings=None, steps=60, first_step=0, state=None, save_at=None, seconds=(0,) * 4):
    """The codebook after each step, and after the last average."""
    rank, file, history = int(os.environ["RANK"]), io.BytesIO(), []
    torch.manual_seed(rank)
    module = nn.ModuleList([nn.Linear(1, 1), layer := make()])
    with Node(module, [torch.optim.SGD(module[0].parameters())], **settings or {}) as node:
        if state is not None:
            node.load_state_dict(state)
        while node.progress < steps:
            torch.manual_seed(1000 * rank + node.progress)
            if node.progress >= first_step:
                layer(points(64)[None])
            time.sleep(seconds[rank])
            node.step()
            history.append(state_of(layer))
            if node.progress == save_at:
                torch.save(node.state_dict(), file)
    return {
        "history": history,
        "mean": state_of(layer),
        "events": [event.kind for event in node.engine.events.events],
        "is_as_before": "replace" not in vars(getattr(layer, "_codebook", layer)),
        "saved": torch.load(io.BytesIO(file.getvalue())) if save_at else None,
    }


def resume():
    whole = train(restarting, steps=12, save_at=3)
    return whole["history"][-1], train(restarting, steps=12, state=whole["saved"])["history"][-1]


def resume_older(settings):
    with patch("lightning_decgan.gossip.model.layout.find_codebooks", return_value={}):
        state = train(AsParameters, settings, steps=5, save_at=5)["saved"]
    del state["gossip"]["codebooks"]
    return train(AsParameters, settings, state=state)


def count_collectives(settings):
    """In a Fabric loop, which makes its layers when there is a process group."""
    fabric = Fabric(strategy="decentralized_gossip", accelerator="cpu", devices=4)
    fabric.launch()
    torch.manual_seed(fabric.global_rank)
    module = nn.Sequential(nn.Identity(), with_kmeans(**settings))
    module.bias = nn.Parameter(torch.zeros(()))
    wrapped, optimizer = fabric.setup(module, torch.optim.SGD([module.bias]))
    history, calls = [], set()
    for _ in range(20):
        wrapped(points(64)[None])
        optimizer.step()
        history.append(state_of(module[1]))
        calls.add(fabric.strategy._connection.collectives.last)
    fabric.strategy._end()
    return {"history": history, "batches_with_collectives": len(calls)}


def fit(folder, settings, codes=8, checkpoint=None):
    seed_everything(0, verbose=False)
    module, strategy = Tokenizer(codes), DecentralizedGossipStrategy(evaluate="fast", **settings)
    start = {name: value.clone() for name, value in module.state_dict().items()}
    saver = ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    trainer = make_trainer(strategy, 4, max_epochs=4, callbacks=[saver], enable_checkpointing=True)
    trainer.fit(module, ckpt_path=checkpoint and Path(folder, checkpoint))
    found = {"start": start, "own": module.own, "mean": module.state_dict(), "errors": module.errors}
    return found | {
        "names": [*strategy.engine._parts.gossiper.vector.names],
        "events": [e.kind for e in strategy.events],
    }


SETTINGS = {
    "default": {},
    "buffers": {"buffers": "average"},
    "auto": {"compression": "auto"},
    "sparse": {"compression": "sparse"},
    "PowerGossip": {"compression": PowerGossip(rank=1)},
    "outer step": {"gossip_every": 2, "outer": OuterNesterov()},
}
LAYERS = {"k-means": with_kmeans, "parameters": AsParameters, "rebound buffers": AsBuffers}
PACES = {"own pace": {"pace": "own", "compression": "auto"}, "equal pace": {}}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder = tmp_path_factory.mktemp("codebooks")
    cases = {name: (train, restarting, settings) for name, settings in SETTINGS.items()}
    cases |= {name: (train, make, {}, 20) for name, make in LAYERS.items()}
    cases |= {"cosine": (train, cosine, {"compression": "int8"}, 10), "late": (train, AsBuffers, {}, 20, 5)}
    cases |= {"huge": (train, AsParameters, {"compression": "int8"}, 10), "resumed": (resume,)}
    cases |= {f"older, {name}": (resume_older, SETTINGS[name]) for name in ("default", "outer step")}
    cases |= {"Fabric": (count_collectives, {}), "synchronized": (count_collectives, {"sync_codebook": True})}
    # With as many codes as clusters, it is chance whether each cluster has one after 80 steps.
    cases |= {name: (fit, str(folder / name), settings, 16) for name, settings in PACES.items()}
    cases |= {"fit": (fit, str(folder / "fit"), {}), "fit resumed": (fit, str(folder / "fit"), {}, 8, "epoch=1.ckpt")}
    timed = runners.run_workers(4, train, restarting, PACES["own pace"], 100, 0, None, None, (0.02, 0.02, 0.04, 0.08))
    return ChainMap({"own": timed}, run_cases(4, cases))


def last_codes(workers):
    return torch.stack([worker["history"][-1][0] for worker in workers])


def farthest_cluster(codes):
    return torch.cdist(CENTRES, codes).min(-1).values.max()


@pytest.mark.parametrize("case", [*SETTINGS, *LAYERS, "own", "late", "huge"])
def test_counts_are_never_negative_and_a_code_is_its_sum_by_its_count(found, case):
    for worker in found[case]:
        for codes, counts, sums in [*worker["history"][5:], worker["mean"]]:
            used = counts[:, 0] > 0.1
            assert (counts >= 0).all()
            assert used.any()
            torch.testing.assert_close(codes[used], (sums / counts)[used], rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("case", [*SETTINGS, "own", "rebound buffers", "late", "older, default", "older, outer step"])
def test_all_workers_have_the_same_code_for_each_cluster(found, case):
    workers = found[case]
    codes, counts, _ = workers[0]["history"][-1]
    most_used = ((torch.cdist(CENTRES, codes) < 1) * counts.T).argmax(1)
    assert (last_codes(workers)[:, most_used] - CENTRES).norm(dim=-1).max() < 1
    assert farthest_cluster(workers[0]["mean"][0]) < 1
    assert all(torch.equal(worker["mean"][0], workers[0]["mean"][0]) for worker in workers)
    assert all(worker["is_as_before"] and "apart" not in worker["events"] for worker in workers)


@pytest.mark.parametrize("case", ["older, default", "parameters"])
def test_gossip_keeps_codes_closer_than_the_noise_of_their_batches(found, case):
    """Alone, a code is the mean of 72 points or so, each with a deviation of 0.1."""
    assert last_codes(found[case])[:, :8].std(0).mean() < 0.75 * 0.1 / 72**0.5


def test_unused_codes_that_are_huge_do_not_spoil_the_others_under_compression(found):
    assert last_codes(found["huge"]).abs().max() > 1000
    assert farthest_cluster(last_codes(found["huge"])) < 1


def test_codes_on_a_sphere_stay_there(found):
    for worker in found["cosine"]:
        for codes, *_ in [*worker["history"], worker["mean"]]:
            torch.testing.assert_close(codes.norm(dim=1), torch.ones(len(codes)))


@pytest.mark.parametrize("case", ["k-means", "rebound buffers", "Fabric"])
def test_a_start_from_the_first_batch_gives_one_codebook(found, case):
    first, *others = (worker["history"][0][0] for worker in found[case])
    assert first.any()
    assert all(torch.equal(first, other) for other in others)


def test_a_layer_meets_the_others_in_every_batch_only_if_it_was_told_to(found):
    assert [worker["batches_with_collectives"] for worker in found["Fabric"]] == [1] * 4
    assert [worker["batches_with_collectives"] for worker in found["synchronized"]] == [20] * 4
    assert not last_codes(found["synchronized"]).std(0).any()
    assert 0 < last_codes(found["Fabric"]).std(0).max() < 0.5


def test_a_resumed_run_repeats_bit_for_bit(found):
    for whole, resumed in found["resumed"]:
        assert all(map(torch.equal, whole, resumed))
    for whole, resumed in zip(found["fit"], found["fit resumed"], strict=True):
        assert whole["errors"][40:] == resumed["errors"]


@pytest.mark.parametrize("pace", PACES)
def test_a_tokenizer_learns_and_sends_only_what_it_trains(found, pace):
    for worker in found[pace]:
        # A cluster without a code would leave 0.1 to 0.15 of the first error.
        assert statistics.median(worker["errors"][-10:]) < 0.1 * worker["errors"][0]
        assert "apart" not in worker["events"]
        assert {name.split(".")[0] for name in worker["names"]} == {"generator", "discriminator"}
        assert "generator.1._codebook (codebook)" in worker["names"]
        assert torch.equal(worker["mean"]["perceptual.weight"], worker["start"]["perceptual.weight"])


@pytest.mark.parametrize(
    "name",
    [
        "generator.0.parametrizations.weight.original0",
        "generator.0.parametrizations.weight.original1",
        "generator.1._codebook.embed",
        "discriminator.parametrizations.weight.original1",
        "averaged.module.2.parametrizations.weight.original1",
    ],
)
def test_the_parts_of_a_tokenizer_move_together(found, name):
    for worker in found["fit"]:
        moved = (worker["mean"][name] - worker["start"][name]).norm()
        assert 0 < (worker["own"][name] - worker["mean"][name]).norm() < 0.2 * moved
