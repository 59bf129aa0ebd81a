"""One worker's loop at its own pace, when the messages of two others arrive in an awkward order."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from lightning_decgan.strategy.elastic import own_pace
from lightning_decgan.strategy.elastic.epochs import Epochs, Plan
from lightning_decgan.strategy.elastic.own_pace import OwnSteps
from lightning_decgan.strategy.fit_state import Stage


@pytest.fixture
def steps():
    """Worker 2 before the last of ten batches. Only worker 0 has samples for that batch."""
    steps = MagicMock(_position=(0, 9))
    steps._mesh.worker, steps._world.present = 2, lambda: [0, 1, 2]
    steps._engine.clock.furthest.position = 0, 9
    steps._engine.peers.mesh, steps._engine.peers.world = steps._mesh, steps._world
    steps._join_states.is_due = steps._skipping.is_within_step = steps._early_ends.is_told.return_value = False
    epochs = Epochs(steps._run, steps._engine, SimpleNamespace(rest=[]))
    epochs.plan = Plan(0, 10, is_exact=True, shares={0: [], 1: [], 2: []}, last_batches={0: 10, 1: 9, 2: 9})
    steps._epochs = SimpleNamespace(plan=epochs.plan, workers_with_samples=epochs.workers_with_samples, is_called=False)
    steps._workers_to_follow = lambda: OwnSteps._workers_to_follow(steps)
    return steps


def wait_while_one_is_in_a_collective(steps, worker):
    """Return whether worker 2 trains the batch, and whether it has first waited for worker 0's record of it."""
    engine = steps._engine
    engine.peers.collectives.awaited = {worker: "a collective"}

    def wait(ready, *_):
        if not ready():
            engine.clock.furthest.position = 0, 10
        assert ready()

    engine.wait = wait
    trains = not OwnSteps._wait_for_others(steps, was_furthest=True)
    return {"trains": trains, "has_waited": engine.clock.furthest.position == (0, 10)}


def test_a_worker_without_samples_reuses_none_because_a_third_has_heard_of_the_last_batch_sooner(steps):
    assert wait_while_one_is_in_a_collective(steps, 1) == {"trains": False, "has_waited": True}


def test_a_worker_without_samples_trains_if_the_batch_has_a_collective(steps):
    assert wait_while_one_is_in_a_collective(steps, 0) == {"trains": True, "has_waited": False}


def test_a_worker_without_samples_comes_to_a_meeting_whoever_calls_it(steps):
    steps._epochs.is_called = True
    assert wait_while_one_is_in_a_collective(steps, 1) == {"trains": False, "has_waited": False}


@pytest.mark.parametrize("site", [[2], [0, 1, 2]], ids=str)
def test_a_worker_validates_although_the_others_have_evicted_it_and_met_without_it(steps, site, monkeypatch):
    loader, batches = DataLoader(range(60), 4, sampler=DistributedSampler(range(60), 3, 2)), [5]
    monkeypatch.setattr(own_pace.internals, "loaders_and_batches", lambda loop: ([loader], batches))
    vote = own_pace.means.Vote(is_cheap=False, is_needed=False)
    steps._evaluations.means.vote = lambda: vote
    steps._run.stage, steps._run.sites.own.workers = Stage.TRAINING, site
    steps._evaluations.has_collectives, steps._engine.roster.pace_of = False, lambda worker: 1.0
    steps._engine.peers.collectives.gather_values = lambda *_: {0: [vote, False, 1.0, [4]], 1: [vote, False, 0.5, [4]]}
    seen = []
    OwnSteps._run_validation(steps, lambda: seen.extend(loader))
    assert len(seen) == (5 if site == [2] else 6)
