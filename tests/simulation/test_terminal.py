"""A machine's terminal has one line for each thing that happens to a machine, however many workers they have."""

import re
import time
from functools import partial

import pytest
import torch

from lightning_decgan import Node
from lightning_decgan.cli.commands import status
from tests.simulation.runners import simulated

GROUPED = {"DECGAN_OPTIONS": '{"group_devices": true}'}


def train(steps=60, width=1, **settings):
    model = torch.nn.Linear(1, width)
    with Node(model, [optimizer := torch.optim.SGD(model.parameters(), 0.01)], **settings) as node:
        while node.progress < steps:
            time.sleep(0.5)
            model(torch.ones(1)).mean().backward()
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


@simulated
def test_a_woken_worker_blames_nobody_and_every_line_names_the_machines(lab):
    first = lab.run(partial(train, 160))
    lab.wait(3)
    sleeper = lab.run(partial(train, 160), join=first.machine)
    lab.wait(10)
    first.freeze(3, False)  # so the other falls asleep within a wait
    lab.wait(2.9)
    lab.suspend(sleeper.machine, 40, stops_clock=False)
    lab.finish()
    assert sleeper.said(f"{sleeper.machine.address} (worker 1) was evicted")
    assert not [line for line in sleeper.log if re.search(r"has waited \d\d+ s", line)]
    assert not [line for line in first.log + sleeper.log if re.search(r"(?<!\()workers? \[?\d", line)]


@simulated
def test_a_long_mean_and_the_correction_are_announced_once_on_each_terminal(lab):
    program = partial(train, 12, 100_000, site_correction=True, min_workers=4)
    first = lab.run_several([program] * 2, lab.network.add(mbit=0.16))
    second = lab.run_several([program] * 2, lab.network.add(mbit=0.16), first[0].machine)
    lab.finish()
    for workers in (first, second):
        for words in ("MB, about", "all workers: done", "gradients are corrected for"):
            assert sum(len(worker.said(words)) for worker in workers) == 1, words
        for words in ("averaging the models", "copying the first"):
            assert sum(bool(worker.said(words)) for worker in workers) <= 1, words


@simulated
def test_the_first_machine_needs_no_advice_if_all_type_the_same_command(lab):
    first = lab.run(partial(train, 4), variables={"DECGAN_ADDRESS": ""})
    lab.finish()
    assert first.log == [f"{first.machine.address} is this machine's address, so a run begins here"]


@pytest.mark.parametrize(("noise", "verdict"), [(0.001, "is small"), (100.0, "is large")])
@simulated
def test_the_status_of_a_run_with_rounds_has_steps_equal_shares_and_a_verdict(lab, noise, verdict):
    meshes = []

    def wander():
        model = torch.nn.Linear(100, 1)
        with Node(model, [optimizer := torch.optim.SGD(model.parameters(), 1.0)]) as node:
            meshes.append(node.engine._parts.peers.mesh)
            while node.progress < 80:
                time.sleep(0.1 + 0.1 * node.rank)
                model.weight.grad = model.weight.detach() * min(noise, 1.0) + noise * torch.randn(1, 100)
                optimizer.step()
                node.step(samples=0)

    lab.torchrun(wander, machines := [lab.network.add(), lab.network.add()])
    lab.wait(14)
    _, _, fast, slow, last, *_ = status.describe(meshes[0].members.table())
    lab.finish()
    for line, machine, speed in zip((fast, slow), machines, ("10.0", "5.0"), strict=True):
        _, host, step, *cells = line.split()
        assert (host, cells[:3]) == (machine.address, [speed, "50", "%"])
        assert 55 < int(step) <= 70
    assert last.startswith(f"The distance between the workers {verdict}")
