"""A machine's terminal has one line for each thing that happens to a machine, however many workers they have."""

import time

import torch

from lightning_decgan import Node
from tests.simulation.runners import simulated

GROUPED = {"DECGAN_OPTIONS": '{"group_devices": true}'}


def train():
    model = torch.nn.Linear(1, 1)
    with Node(model, [optimizer := torch.optim.SGD(model.parameters(), 0.01)]) as node:
        while node.progress < 60:
            time.sleep(0.5)
            model(torch.ones(1)).backward()
            optimizer.step()
            node.step()
    return [event.kind for event in node.engine.events.events]


def lines(workers, kind):
    return [line for worker in workers for line in worker.log if line.endswith(f"[{kind}]")]


@simulated
def test_a_join_and_a_loss_take_one_line_each_and_programs_see_every_worker(lab):
    first = lab.run_several([train] * 2, variables=GROUPED)
    lab.wait(3)
    second = lab.run_several([train] * 2, join=first[0].machine, variables=GROUPED)
    lab.wait(15)
    second[1].kill()
    lab.finish()
    (joined,), (lost,) = lines(first, "worker_joined"), lines(first, "worker_lost")
    assert "(workers 2, 3) has joined the run" in joined
    assert "(workers 2, 3) is lost" in lost
    assert (len(lines(second, "joined")), lines(second, "worker_joined")) == (1, [])
    for worker in first:
        assert worker.result.count("worker_joined") == worker.result.count("worker_lost") == 2
