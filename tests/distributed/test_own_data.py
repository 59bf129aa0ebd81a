"""Sites with data of their own: all of it is trained on, and every sample counts alike."""

import os
import time
from collections import Counter
from fractions import Fraction

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import CatMetric, MetricCollection
from torchmetrics.classification import BinaryAccuracy, BinaryAUROC

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.peers import PeerError
from tests.distributed.logs import Lines
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases
from tests.simulation import runners

pytestmark = pytest.mark.processes


class Mean(LightningModule):
    """Learns the mean of all samples. A sample is its site's number, and its own place there."""

    def __init__(self, seconds):
        super().__init__()
        self.w, self.seconds, self.seen, self.rates = nn.Parameter(torch.zeros(1)), seconds, [], []

    def training_step(self, batch, batch_idx):
        time.sleep(self.seconds)
        self.seen += batch[1].tolist()
        return (self.w - batch[0]).square().mean()

    def validation_step(self, batch, batch_idx):
        self.log("site", batch[0].float().mean(), sync_dist=True, batch_size=len(batch[0]))

    def configure_optimizers(self):
        return torch.optim.SGD([self.w], lr=0.01)


class Scheduled(Mean):
    def configure_optimizers(self):
        self.planned = self.trainer.estimated_stepping_batches
        return super().configure_optimizers()


def loader(site, count):
    return DataLoader([(site, place) for place in range(count)], 4, shuffle=True)


def fit(counts, seconds=(0.02, 0.02), weights=(1, 1), kind=Mean, settings=None, **limits):
    site, lines = int(os.environ["RANK"]), Lines()
    model = kind(seconds[site])
    strategy = DecentralizedGossipStrategy(
        **{"pace": "own"} if settings is None else settings, site_weight=weights[site]
    )
    trainer = make_trainer(strategy, 2, **limits)
    trainer.fit(model, loader(site, counts[site]), loader(site, counts[site] // 10))
    passes = Counter(model.seen)
    return {
        "w": model.w.item(), "steps": trainer.global_step, "planned": getattr(model, "planned", None),
        "least passes": min(passes[place] for place in range(counts[site])), "batches": len(model.seen) // 4,
        "validated": trainer.callback_metrics.get("site"), "log": lines.text,
    }  # fmt: skip


def fit_at_two_sites():
    site, model = int(os.environ["RANK"]) // 2, Mean(0.0)
    trainer = make_trainer(DecentralizedGossipStrategy(data="own", pace="equal"), 3, max_epochs=2)
    trainer.fit(model, loader(site, (160, 40)[site]), loader(site, (16, 4)[site]))
    return {"seen": model.seen, "validated": trainer.callback_metrics["site"].item()}


class ByCase(CatMetric):
    def compute(self):
        return {"mean": super().compute().mean(), f"case {len('one')}": super().compute()[0]}


def score_at_two_sites():
    """Two workers are one site, in which only their data together has both classes."""
    rank, lines = int(os.environ["RANK"]), Lines()
    scores, labels = [([0.9, 0.4], [1, 1]), ([0.5, 0.1], [0, 0]), ([0.2, 0.3], [1, 0])][rank]
    model = Mean(0.0)
    model.declared = BinaryAUROC()
    metrics = MetricCollection({"area": BinaryAUROC(), "accuracy": BinaryAccuracy()})
    strategy = DecentralizedGossipStrategy(data="own", pace="equal", shared_attributes=["declared"])
    make_trainer(strategy, 3, max_steps=1, limit_val_batches=0).fit(model, loader(0, (16, 8)[rank // 2]))
    later, listed = BinaryAUROC(), CatMetric()
    for metric in (metrics, later, model.declared):
        metric(torch.tensor(scores), torch.tensor(labels))
    listed.update(torch.tensor(labels))
    (by_case := ByCase()).update(torch.tensor(scores))
    assert [*map(float, by_case.compute().values())] == pytest.approx([(0.475, 0.25)[rank // 2], (0.9, 0.2)[rank // 2]])
    values = metrics.compute() | {
        "later": later.compute(),
        "again": later.compute(),
        "declared": model.declared.compute(),
    }
    return {name: float(value) for name, value in values.items()}, listed.compute().tolist(), lines.text


@pytest.fixture(scope="module")
def of_three():
    return run_cases(3, {"fit": (fit_at_two_sites,), "scores": (score_at_two_sites,)})


def test_gathered_states_stay_in_their_site_and_the_values_meet(of_three):
    by_site = (4 * 3 / 4 + 2 * 0) / 6
    for values, _, log in of_three["scores"]:
        expected = {"area": by_site, "later": by_site, "again": by_site, "accuracy": 4 / 6, "declared": 6 / 9}
        assert values == pytest.approx(expected)
        assert log.count("BinaryAUROC keeps states") == 1
    assert [listed for _, listed, _ in of_three["scores"]] == [[1, 1, 0, 0], [1, 1, 0, 0], [1, 0]]


def case(*arguments, **settings):
    return fit, arguments, settings


def call(function, arguments, settings):
    return function(*arguments, **settings)


def send_an_object():
    objects = [Fraction(1, 3)]
    with Node(layer := nn.Linear(1, 1), [torch.optim.SGD(layer.parameters())], data="own"):
        dist.broadcast_object_list(plain := [{"rank": dist.get_rank()}])
        try:
            dist.all_gather_object([None, None], objects)
        except PeerError as error:
            return plain, str(error)
    return plain, ""


@pytest.fixture(scope="module")
def found():
    long = {"max_steps": 400, "limit_val_batches": 0}
    cases = {
        "unequal": case((240, 80), max_epochs=3),
        "unequal, one pace": case((240, 80), settings={"data": "own", "pace": "equal"}, max_epochs=3),
        "told": case((240, 80), kind=Scheduled, max_epochs=2),
        "rounds": case((240, 80), settings={}, max_epochs=1),
        "slow": case((240, 200), seconds=(0.02, 0.07), **long),
        "slow, light": case((240, 200), seconds=(0.02, 0.07), weights=(1, 0.3), **long),
        "very slow": case((240, 200), seconds=(0.01, 0.2), max_steps=300, limit_val_batches=0),
    }
    return runners.run_cases(2, {name: (call, *its) for name, its in cases.items()} | {"object": (send_an_object,)})


@pytest.mark.parametrize("name", ["unequal", "unequal, one pace"])
def test_each_site_goes_through_all_of_its_data_and_every_sample_counts_alike(found, name):
    for its in found[name]:
        assert its["least passes"] >= 3
        assert its["w"] == pytest.approx(80 / 320, abs=0.03)
        assert its["validated"].item() == pytest.approx(8 / 32), "each site on all of its own"
    assert "has 240 samples and counts 75%" in found[name][0]["log"]


def test_the_workers_of_one_site_share_its_data(of_three):
    def passes(workers, count):
        seen = Counter(place for its in workers for place in its["seen"])
        return min(seen[place] for place in range(count)), max(seen.values())

    *lab, laptop = of_three["fit"]
    assert passes(lab, 160) == (2, 2)
    assert passes([laptop], 40) == (4, 4)
    assert [its["validated"] for its in (*lab, laptop)] == [pytest.approx(0.2)] * 3


def test_all_sites_are_told_the_same_length(found):
    assert [(its["planned"], its["steps"]) for its in found["told"]] == [(120, 120)] * 2


def test_with_common_rounds_the_data_is_split_as_under_ddp_and_the_log_names_both_lengths(found):
    first, _ = found["rounds"]
    assert first["steps"] == 30
    assert "has 240 samples" in first["log"]
    assert "has 80 samples" in first["log"]
    assert "data='own'" in first["log"]


@pytest.mark.parametrize(("name", "share"), [("slow", 200 / 440), ("slow, light", 60 / 300), ("very slow", 200 / 440)])
def test_a_slow_site_counts_by_its_samples_and_its_weight(found, name, share):
    fast, slow = found[name]
    assert slow["batches"] < 0.8 * fast["batches"]
    assert fast["w"] == pytest.approx(share, rel=0.2)


def test_the_others_wait_for_a_very_slow_site_and_are_told(found):
    fast, slow = found["very slow"]
    assert slow["batches"] > fast["batches"] / 8
    assert "which is slower: its data has 45% of the weight" in fast["log"]


def test_nothing_from_another_site_is_unpickled(found):
    for plain, error in found["object"]:
        assert plain == [{"rank": 0}]
        assert "needs unpickling" in error
