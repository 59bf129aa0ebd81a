"""What the others are told of a worker that has failed, and of one that is only late."""

import os
import time

import pytest
import torch

from lightning_decgan import Node
from lightning_decgan.peers import WorkerLost
from tests.simulation.climbers import Climber, together
from tests.simulation.runners import simulated


def start(lab, machines, **program):
    climbers = [Climber(lab, steps=20, **program) for _ in machines]
    lab.torchrun(lambda: climbers[int(os.environ["RANK"])].train(), machines)
    lab.until(lambda: len(climbers[-1].batches) > 3)
    return climbers


@pytest.mark.parametrize(("error", "on_failure"), [(OSError(), "continue"), (SystemExit(1), "raise")], ids=repr)
@simulated
def test_a_node_that_raises_has_failed_and_not_ended_its_run(lab, error, on_failure):
    _, second = start(lab, [lab.network.add(), lab.network.add()], settings={"on_failure": on_failure})
    second.error = error
    lab.finish(60)
    first = lab.workers[0]
    assert f"has failed with {type(error).__name__}" in f"{first.log} {first.error}"
    assert first.has_succeeded if on_failure == "continue" else isinstance(first.error, WorkerLost)


@simulated
def test_a_busy_worker_of_this_machine_whose_connection_ends_is_not_taken_for_dead(lab):
    _, second = start(lab, [lab.network.add()] * 2)
    (link,) = second.node.engine._parts.peers.mesh.links.values()
    link.writer.transport.abort()
    lab.workers[1].freeze(6)
    lab.finish(60)
    assert all(each.has_succeeded and not each.said("worker_lost") for each in lab.workers)


@simulated
def test_progress_is_that_of_the_run_right_after_a_rejoin(lab):
    def program():
        model = torch.nn.Linear(1, 1)
        with Node(model, [torch.optim.SGD(model.parameters())], min_workers=2) as node:
            while node.progress < 60:
                assert node.progress == node.state_dict()["steps"]
                time.sleep(0.5)
                node.step()

    first = lab.run(program)
    second = lab.run(program, join=first.machine)
    third = lab.run(program, join=first.machine)
    lab.wait(5)
    lab.suspend(second.machine, 25)
    lab.wait(15)
    third.kill()  # the first one then pauses, so that its copy is of the run's latest step
    lab.finish(120)
    assert second.said("joins the others again")
    assert (first.has_succeeded, second.has_succeeded) == (True, True)


@simulated
def test_a_machine_that_was_killed_and_returns_keeps_its_links(lab):
    first, second, killed = together(lab, 0.25, 0.25, 0.25, steps=200)
    killed.worker.kill()
    lab.wait(10)
    returned = Climber(lab, steps=200).start(first, killed.machine)
    lab.until(lambda: len(returned.batches) > 4)
    links, connections = dict(returned.node.engine._parts.peers.mesh.links), len(lab.network.sockets)
    lab.wait(20)
    assert len(links) == 2
    assert returned.node.engine._parts.peers.mesh.links == links
    assert len(lab.network.sockets) == connections
    assert not returned.worker.said("joining the run again")
    lab.finish(120)
    assert all(each.worker.has_succeeded for each in (first, second, returned))
