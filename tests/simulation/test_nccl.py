"""When a group aborts NCCL, and what it saves then. tests/core/test_local_backend.py has how NCCL connects."""

from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation import local
from tests.simulation.climbers import Climber, Slope
from tests.simulation.groups import GROUPED, start_machine
from tests.simulation.runners import simulated


def record_aborts():
    aborted = []
    local.Backend.name = "NCCL"
    local.Backend.abort = lambda backend: aborted.append(backend)
    return aborted


@simulated
def test_the_last_worker_aborts_while_its_training_thread_waits_for_the_gpu(lab):
    aborted = record_aborts()
    _, second = start_machine(lab, 2, seconds=300.0)
    lab.until(lambda: second.batches)
    second.worker.kill()
    lab.wait(5)
    assert len(aborted) == 1


@simulated
def test_a_group_that_gives_way_to_an_older_run_does_not_abort(lab):
    aborted = record_aborts()
    first = start_machine(lab, 2, steps=140)
    lab.until(lambda: first[0].batches)
    second = start_machine(lab, 2, first, steps=140)
    lab.until(lambda: len(second[0].batches) > 4)
    lab.network.cut([second[0].machine], 18)
    for climber in first:
        climber.worker.kill()
    programs = [Climber(lab, steps=140, settings=GROUPED).train for _ in range(4)]
    restarted = lab.run_several(programs, first[0].machine)
    lab.finish()
    assert all(each.has_succeeded for each in restarted)
    assert restarted[0].said("joins the others again")
    assert not aborted


@pytest.mark.parametrize("is_idle", [True, False])
@simulated
def test_a_broken_group_saves_its_model_unless_a_collective_is_unfinished(lab, is_idle):
    def script():
        trainer = make_trainer(DecentralizedGossipStrategy(**GROUPED), 1, max_steps=99, enable_checkpointing=True)
        trainer.fit(Slope(climber), DataLoader(range(1000)))

    climber = Climber(lab)
    _, second = lab.run_several([script] * 2)
    lab.until(lambda: len(climber.batches) > 4)
    local.Backend.is_idle = is_idle
    second.kill()
    lab.finish(30)
    assert any(Path().rglob("*.ckpt")) == is_idle
