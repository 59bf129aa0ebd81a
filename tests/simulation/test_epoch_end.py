"""What the end of an epoch costs in network latencies, and who trains the samples that are left then."""

import itertools
import os
import time
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.engine.promises import LEAD_STEPS
from tests.distributed.models import make_trainer
from tests.peers.processes import die
from tests.simulation.runners import freeze, simulated
from tests.simulation.three_machines import Notes, fit

STEP_SECONDS, LATENCY_SECONDS = 0.1, 0.05


class Validated(Notes):
    def __init__(self, in_batch):
        super().__init__(in_batch)
        self.layers = torch.nn.Sequential(torch.nn.utils.spectral_norm(torch.nn.Linear(2, 2)), torch.nn.BatchNorm1d(2))
        self.register_buffer("in_double", torch.zeros(2, dtype=torch.float64))

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) + self.layers(torch.randn(4, 2)).square().sum()

    def validation_step(self, batch, batch_idx):
        self.log_dict({"loss": 1.0, "accuracy": 0.5}, sync_dist=True)


@pytest.mark.parametrize(("settings", "latencies"), [({}, 9), ({"pace": "own", "evaluate": "fast"}, 6)])
@simulated
def test_a_validation_with_a_checkpoint_costs_four_workers_few_latencies(lab, settings, latencies):
    times = []

    def in_batch(module, worker, batch):
        times.extend([lab.kernel.now] * (worker == 0))
        time.sleep(STEP_SECONDS)

    def script():
        options = {"max_epochs": 3, "enable_checkpointing": True, "default_root_dir": os.environ["RANK"]}
        trainer = make_trainer(DecentralizedGossipStrategy(**settings), 1, num_nodes=4, **options)
        trainer.fit(Validated(in_batch), DataLoader(range(4 * 10)), DataLoader(range(4)))

    workers = lab.torchrun(script, [lab.network.add(mbit=1000, latency_seconds=LATENCY_SECONDS / 2) for _ in range(4)])
    lab.finish()
    assert all(worker.has_succeeded for worker in workers)
    lost_seconds = sum(later - earlier - STEP_SECONDS for earlier, later in itertools.pairwise(times[12:23]))
    assert lost_seconds < (latencies + 0.8) * LATENCY_SECONDS


@pytest.mark.parametrize("batch_of_fault", [12, 16, 18])
@pytest.mark.parametrize("fault", ["sleeps", "slows down", "dies"])
@simulated
def test_the_others_take_over_the_samples_of_a_worker_that_fails_near_the_end_of_an_epoch(lab, fault, batch_of_fault):
    trained = Counter()

    def in_batch(module, worker, batch):
        is_hit = worker == 2 and batch >= batch_of_fault
        time.sleep(STEP_SECONDS * (8 if is_hit and fault == "slows down" else 1))
        if is_hit and batch == batch_of_fault and fault != "slows down":
            trained.update(module.trained * (fault == "dies"))
            freeze(5) if fault == "sleeps" else die()

    for samples in fit(lab, in_batch, 3 * 20, [1, 1, 1]):
        trained.update(samples or [])
    missed = {(0, sample) for sample in range(60)} - trained.keys()
    is_promise_broken = fault == "dies" and batch_of_fault >= 19 - LEAD_STEPS  # then its last few batches are lost
    assert len(missed) == (20 - batch_of_fault if is_promise_broken else 0)
    # The others divide a lost worker's samples by its last status, which is a few steps old, so some come twice.
    assert fault == "dies" or {*trained.values()} == {1}
