"""Epochs at each worker's own pace, for workers that miss some, begin late, or are left alone."""

import time

import pytest
import torch.distributed as dist
from torch.utils.data import DataLoader, Subset

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.distributed.paced_models import Line, data
from tests.peers.processes import die
from tests.simulation.runners import run_workers


class Late(Line):
    """The second worker hears of the first one's batches before it trains. The first one dies in the second epoch."""

    def on_train_epoch_start(self):
        if self.global_rank == 1 and self.current_epoch == 0:
            time.sleep(0.5)

    def on_train_batch_end(self, *_):
        if self.trainer.strategy.worker == 0 and self.current_epoch == 1:
            die()


class SplitByRank(Late):
    def train_dataloader(self):
        own = Subset(data(), range(dist.get_rank(), 480, dist.get_world_size()))
        return DataLoader(own, self.batch_sizes[self.global_rank])


def fit(cls, arguments, settings):
    trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 2, limit_val_batches=0, **settings)
    trainer.fit(module := cls(*arguments))
    return module.seen, module.samples, module.epochs


class LogsNothing(Line):
    def training_step(self, batch, batch_idx):
        self.note(batch, batch_idx)
        return self.loss(batch)


def test_a_worker_that_skips_whole_epochs_runs_their_hooks_counts_their_steps_and_follows_their_schedule():
    settings = {"max_epochs": 100, "limit_train_batches": 3}
    found = run_workers(2, fit, LogsNothing, ((0.02, 0.3), (4, 4), "epoch"), settings)
    (fast, _, _), (slow, _, epochs) = found
    assert len({epoch for epoch, *_ in slow}) < 50
    assert epochs == [*range(100)]
    for epoch, batch, step, rate in fast + slow:
        assert (step, rate) == (3 * epoch + batch, pytest.approx(0.05 * 0.99**epoch))


@pytest.mark.parametrize("cls", [Late, SplitByRank])
def test_an_epoch_of_whoever_is_left_is_one_pass_through_the_data(cls):
    settings = {"max_epochs": 6, "use_distributed_sampler": cls is Late}
    ((_, samples, _),) = run_workers(2, fit, cls, ((0.03, 0.03), (4, 16), "epoch"), settings)
    assert sorted(sample for epoch, sample in samples if epoch == 5) == [*range(480)]


def test_an_epoch_keeps_its_length_for_a_schedule_by_steps_when_the_data_is_split_anew():
    settings = {"max_epochs": 6, "use_distributed_sampler": False}
    ((seen, samples, _),) = run_workers(2, fit, SplitByRank, ((0.03, 0.03), (8, 8), "one cycle"), settings)
    assert seen[-1][:3] == (5, 29, 179)
    assert sorted(sample for epoch, sample in samples if epoch >= 4) == [*range(480)], "it goes on where it was"


def test_a_late_worker_with_fewer_batches_keeps_the_length_that_a_schedule_by_steps_counts_on():
    settings = {"max_epochs": 6, "use_distributed_sampler": False}
    ((seen, *_),) = run_workers(2, fit, SplitByRank, ((0.03, 0.03), (8, 16), "step"), settings)
    assert seen[-1][:3] == (5, 29, 179)
