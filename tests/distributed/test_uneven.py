"""At one pace, workers may have unequal numbers of batches, and one of them may stop all."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, Subset

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.distributed.paced_models import Line, Stream, data
from tests.distributed.workers import run_cases

pytestmark = pytest.mark.processes
BATCHES = (7, 12, 0)


class Uneven(Line):
    def __init__(self, kind, stop=None):
        super().__init__(seconds=(0.0,) * 3)
        self.kind, self.stop = kind, stop

    def train_dataloader(self):
        if self.kind.startswith("stream"):
            return DataLoader(Stream([4 * batches for batches in BATCHES]), 4)
        return DataLoader(Subset(data(), range(4 * (BATCHES[dist.get_rank()] or 5))), 4)

    def training_step(self, batch, batch_idx):
        self.trainer.should_stop |= self.stop == (self.global_rank, self.global_step)
        if self.kind.endswith("collective"):
            self.all_gather(batch[2])
        return super().training_step(batch, batch_idx)


def fit(folder, kind, settings, stop=None, gossip=()):
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=10)
    settings = {"use_distributed_sampler": False, "callbacks": [saver], "enable_checkpointing": True} | settings
    module, trainer = Uneven(kind, stop), make_trainer(DecentralizedGossipStrategy(**dict(gossip)), 3, **settings)
    try:
        trainer.fit(module)
    except RuntimeError as error:
        return str(error)
    return trainer.global_step, module.layer.weight.tolist(), module.seen, module.validated


KINDS = ("stream", "list")
ORDERS = {"overlapped": {}, "exact": {"overlap": False}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("uneven")


@pytest.fixture(scope="module")
def found(folder):
    cases = {}
    for kind in KINDS:
        for order, gossip in ORDERS.items():
            cases[f"{kind} {order}"] = (fit, folder / kind / order, kind, {"max_steps": 30}, None, gossip)
        cases[f"{kind} within"] = (fit, folder / "rest", kind, {"max_epochs": 2, "val_check_interval": 5})
        cases[f"{kind} stop"] = (fit, folder / "rest", kind, {"max_epochs": 20}, (1, 21))
    soon = {"timeout": timedelta(seconds=3)}
    for kind in ("collective", "stream with collective"):  # the error comes last, as it ends the run
        cases[kind] = (fit, folder / "rest", kind, {"max_epochs": 1}, None, soon)
    return run_cases(3, cases)


def assert_one_end(workers):
    assert all(its[:2] == workers[0][:2] and its[3] == workers[0][3] for its in workers), workers


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("kind", KINDS)
def test_an_epoch_lasts_until_the_longest_data_has_ended(found, folder, kind, order):
    workers = found[f"{kind} {order}"]
    assert_one_end(workers)
    assert (workers[0][0], workers[0][3][:2]) == (30, [12, 24])
    assert [step for *_, step, _ in workers[0][2]] == [*range(30)]
    assert [rate for *_, rate in workers[0][2]] == pytest.approx([0.05 * 0.99**step for *_, step, _ in workers[0][2]])
    for step in (10, 20, 30):
        assert torch.load(folder / kind / order / f"step={step}.ckpt")["global_step"] == step


@pytest.mark.parametrize("kind", KINDS)
def test_workers_that_have_run_out_validate_with_the_others(found, kind):
    assert_one_end(found[f"{kind} within"])
    assert found[f"{kind} within"][0][3][:2] == [5, 10]


@pytest.mark.parametrize("kind", KINDS)
def test_a_stop_on_one_worker_ends_all(found, kind):
    assert_one_end(found[f"{kind} stop"])
    assert 22 <= found[f"{kind} stop"][0][0] <= 26


def test_a_worker_that_repeats_its_shard_takes_part_in_the_collectives_of_each_batch(found):
    assert_one_end(found["collective"])
    assert found["collective"][0][0] == 12


def test_a_collective_in_a_batch_is_an_error_if_one_stream_is_empty(found):
    assert all("worker 2 has no more data in this epoch" in text for text in found["stream with collective"])
