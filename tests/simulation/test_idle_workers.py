"""Three workers at their own pace, of which one has no samples left or was evicted, when messages come out of order."""

import itertools
import time
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.peers.protocols.collectives import Collectives
from tests.distributed.models import make_trainer
from tests.peers.processes import die
from tests.simulation.runners import simulated
from tests.simulation.three_machines import Notes, fit, on_three_machines


@simulated
def test_a_worker_without_samples_reuses_none_because_a_third_has_heard_of_the_last_batch_sooner(lab):
    def in_batch(module, worker, number):
        time.sleep(0.1)
        if number == 3:  # only worker 0 has a sample for this batch
            lab.network.cut([lab.workers[0].machine], 1.0, [lab.workers[2].machine])

    trained = fit(lab, in_batch, 16, (1, 2, 2), epochs=2)
    assert [len(its) for its in trained] == [8, 12, 12]
    assert sorted(itertools.chain(*trained)) == [*itertools.product(range(2), range(16))]


@simulated
def test_a_worker_without_samples_trains_if_the_batch_has_a_collective(lab):
    def in_batch(module, worker, number):
        time.sleep(0.1)
        if number == 3:
            met.append(module.all_gather(torch.tensor(worker)).tolist())

    met = []
    fit(lab, in_batch, 16, (1, 2, 2))
    assert met == [[0, 1, 2]] * 3


@simulated
def test_a_worker_without_samples_comes_to_the_meeting_after_a_loss_and_reuses_none(lab):
    def in_batch(module, worker, number):
        time.sleep(1.0 if worker == 2 else 0.1)
        if module.current_epoch == 1 and worker < 2 and number == 5:
            time.sleep(3)  # meanwhile the slow worker 2 uses up its small share
        # Workers may meet after every 16th batch. Worker 2 follows worker 1 there, and worker 0 comes after the loss.
        if (module.current_epoch, worker, number) == (1, 1, 16):
            time.sleep(1)
            die()
        if (module.current_epoch, worker, number) == (1, 0, 15):
            time.sleep(10)

    first, _, idle = fit(lab, in_batch, 66, (1, 1, 1), epochs=2)
    assert any(epoch == 1 for epoch, _ in idle)
    assert max(Counter(first + idle).values()) == 1


@pytest.mark.parametrize("data", ["shared", "own"])
@simulated
def test_a_worker_validates_although_the_others_have_evicted_it_and_met_without_it(lab, data):
    def leave_out_worker_2(collectives, what, *arguments):
        """It gets the result of the others' meeting before the news of its eviction, which takes a rare race."""
        values = gather_values(collectives, what, *arguments)
        if (what, collectives.mesh.worker) == ("a validation", 2):
            left_out.append(values.pop(2))
        return values

    def script():
        strategy = DecentralizedGossipStrategy(pace="own", data=data, site_per_worker=data == "own")
        module = Notes(lambda _, worker, number: time.sleep(0.3 if worker == 1 else 0.1))
        make_trainer(strategy, 1, num_nodes=3, max_epochs=2).fit(module, DataLoader(range(24)), DataLoader(range(12)))
        return [sample for epoch, sample in module.validated if epoch == 1]

    left_out, gather_values, Collectives.gather_values = [], Collectives.gather_values, leave_out_worker_2
    validated = on_three_machines(lab, script)
    assert len(left_out) == 2
    assert validated[2]
    assert Counter(sample for its in validated for sample in its) == dict.fromkeys(range(12), 3 if data == "own" else 1)
