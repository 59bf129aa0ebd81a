"""At own pace a link has up to two open swaps, so that a slow line is never idle."""

import itertools

import pytest
import torch

from lightning_decgan import Node
from lightning_decgan.gossip.compression import auto
from lightning_decgan.gossip.exchange import rounds
from lightning_decgan.gossip.exchange.link import Link
from lightning_decgan.gossip.model import memory
from lightning_decgan.gossip.tensors.fragments import Fragments
from tests.simulation import kernel
from tests.simulation.climbers import Climber
from tests.simulation.runners import simulated

MBIT, STEP_SECONDS = 0.4, 0.4  # a message holds a quarter of the model


class Idlers:
    """Workers that begin apart and learn nothing, so that only gossip moves their weights."""

    def __init__(self, lab, mbits=(MBIT, MBIT), seconds=(STEP_SECONDS,) * 2, offset=0.5, size=500_000):
        self.nodes, self.weights, self.is_over = {}, {}, False
        self.between_steps = lambda node: None
        self.machines = [lab.network.add(mbit=mbit) for mbit in mbits]

        def idle():
            module = torch.nn.ParameterList([torch.zeros(size)])
            optimizer = torch.optim.SGD(module.parameters())
            node = Node(module, [optimizer], pace="own")
            self.nodes[node.rank], self.weights[node.rank] = node, module[0].data.normal_()
            kernel.sleep(offset * STEP_SECONDS * node.rank)
            while not self.is_over and node.progress < 1000:
                kernel.sleep(seconds[node.rank])
                optimizer.step()
                node.step()
                self.between_steps(node)
            node.engine._parts.peers.swaps.close()
            node.engine._parts.gossiper.settle()
            kernel.sleep(60)

        self._lab = lab
        lab.torchrun(idle, self.machines)
        lab.wait(8)

    def mbits(self, seconds):
        before = {rank: node.engine.measurements.totals.bytes_sent for rank, node in sorted(self.nodes.items())}
        self._lab.wait(seconds)
        return [
            8e-6 * (self.nodes[rank].engine.measurements.totals.bytes_sent - sent) / seconds
            for rank, sent in before.items()
        ]

    def end(self):
        """Finish all swaps, and return the two ends of the link."""
        self.is_over = True
        self._lab.wait(5)
        assert not any(worker.error for worker in self._lab.workers)
        return [self.nodes[rank].engine._parts.gossiper.exchange._link(1 - rank) for rank in (0, 1)]


@pytest.mark.parametrize("offset", [0.0, 0.5])
@simulated
def test_gossip_fills_the_uplink_wherever_the_steps_of_two_workers_end(lab, offset):
    assert min(Idlers(lab, offset=offset).mbits(12)) > 0.85 * MBIT


@simulated
def test_the_uplink_stays_full_while_training_pauses_for_a_snapshot(lab):
    take = Fragments.take
    Fragments.take = lambda *arguments: (kernel.sleep(STEP_SECONDS / 5), take(*arguments))
    assert min(Idlers(lab).mbits(12)) > 0.85 * MBIT


@simulated
def test_on_a_gpu_a_message_takes_all_memory_for_fragments_and_no_exchange_takes_more(lab):
    rounds.has_streams, memory._LEAST_FRAGMENT_BYTES, auto._FEW_BLOCKS = lambda device: True, 0, 1
    held, take, add = [], Fragments.take, Fragments.add_to_vector

    def note(fragments):
        held.append(sum(span.blocks for span, _ in fragments.parts))

    Fragments.take = lambda self, *arguments: (take(self, *arguments), note(self))
    Fragments.add_to_vector = lambda self, targets: (note(self), add(self, targets))
    idlers = Idlers(lab, mbits=[MBIT] * 4, seconds=[0.4, 0.38, 0.42, 0.36], size=500 * 256)
    lab.wait(6)
    assert max(held) == 250
    assert held[-40:].count(250) > 30
    idlers.end()
    exchanges = [idlers.nodes[rank].engine._parts.gossiper.exchange for rank in range(4)]
    assert not any(exchange.has_open_swaps for exchange in exchanges)
    for rank, exchange in enumerate(exchanges):
        assert all(link.swaps == exchanges[other]._link(rank).swaps > 5 for other, link in exchange._links.items())


@simulated
def test_settling_applies_two_answers_that_do_not_fit_into_one_exchange(lab):
    rounds.has_streams, memory._LEAST_FRAGMENT_BYTES, auto._FEW_BLOCKS = lambda device: True, 0, 1
    idlers, settled = Idlers(lab, mbits=[MBIT / 2] * 2, size=500 * 256), []

    def settle(node):
        gossiper = node.engine._parts.gossiper
        if node.rank == 1 and gossiper.totals.steps % 6 == 0:
            kernel.sleep(2 * STEP_SECONDS)
        elif node.rank == 0 and len(gossiper.exchange._open.get(1, ())) == 2:
            gossiper.settle()
            settled.append(not gossiper.exchange.has_open_swaps)

    idlers.between_steps = settle
    lab.wait(8)
    one, other = idlers.end()
    assert settled
    assert all(settled)
    assert one.swaps == other.swaps


@pytest.mark.parametrize(("has_collectives", "least_share", "most_growth"), [(False, 0.8, 0.02), (True, 0.15, 0.3)])
@simulated
def test_with_rounds_a_gpu_fills_its_line_unless_that_holds_up_collectives(
    lab, has_collectives, least_share, most_growth
):
    rounds.has_streams, step_seconds, nodes = lambda device: True, 0.1, []

    def work():
        module = torch.nn.ParameterList([torch.zeros(500_000)])
        optimizer = torch.optim.SGD(module.parameters())
        nodes.append(node := Node(module, [optimizer], compression="auto"))
        while True:
            kernel.sleep(step_seconds / 2)
            if has_collectives:
                node.engine._parts.peers.collectives.gather_values(
                    "the loss", 0.0
                )  # its latency is a quarter of a step
            kernel.sleep(step_seconds / 2)
            optimizer.step()
            node.step()

    lab.torchrun(work, [lab.network.add(mbit=MBIT) for _ in range(2)])
    lab.wait(8)
    totals = nodes[0].engine.measurements.totals
    steps, sent_bytes = totals.steps, totals.bytes_sent
    lab.wait(8)
    assert 8e-6 * (totals.bytes_sent - sent_bytes) / 8 > least_share * MBIT
    assert 8 / (totals.steps - steps) < (1 + most_growth) * step_seconds


@simulated
def test_max_mbit_applies_only_between_machines(lab):
    def work():
        module = torch.nn.ParameterList([torch.zeros(50_000)])
        optimizer = torch.optim.SGD(module.parameters())
        nodes.append(node := Node(module, [optimizer], max_mbit=0.05, group_devices=False))
        while True:
            kernel.sleep(STEP_SECONDS)
            optimizer.step()
            node.step()

    nodes, home = [], lab.network.add()
    lab.torchrun(work, [home, home, lab.network.add()])
    lab.wait(10)
    exchange = next(node for node in nodes if node.rank == 0).engine._parts.gossiper.exchange
    assert exchange._link(1).auto.size.is_exact
    assert exchange._link(2).auto.size.bits == 1


@simulated
def test_both_ends_read_the_same_swaps_and_keep_their_point_when_some_are_refused(lab):
    read, read_difference = {0: [], 1: []}, Link.read_difference

    def read_and_note(link, head, payload, point, target, weight):
        distance = read_difference(link, head, payload, point, target, weight)
        [(span, values)] = target.parts
        read[link.neighbor].append((span, float(values.sum()) / weight, head.is_ahead))
        return distance

    def refuse_now_and_then(node):
        if lab.random.random() < 0.2:
            node.engine._parts.peers.swaps.close()
            kernel.sleep(lab.random.uniform(0, 2 * STEP_SECONDS))
            node.engine._parts.peers.swaps.open(has_rounds=False)

    Link.read_difference = read_and_note
    idlers = Idlers(lab)
    idlers.between_steps = refuse_now_and_then
    lab.wait(40)
    one, other = idlers.end()
    assert sum(is_ahead for *_, is_ahead in read[0] + read[1]) > 20
    for (span, change, _), (its_span, its_change, _) in zip(read[0], read[1], strict=True):
        assert span == its_span
        assert span.blocks > 0
        assert change == pytest.approx(-its_change, abs=1e-2)
    assert one.swaps == other.swaps == len(read[0]), "the link has never begun anew"
    assert torch.equal(one.auto._public, other.auto._public)
    assert (idlers.weights[0] - idlers.weights[1]).std() < 0.1


@pytest.mark.parametrize("fault", ["the connection breaks", "one end forgets", "the points differ"])
@simulated
def test_a_link_with_two_open_swaps_recovers(lab, fault):
    def strike(node):
        idlers.between_steps = lambda node: None
        if fault == "the connection breaks":
            lab.network.reset(idlers.machines[0])
        elif fault == "one end forgets":
            node.engine._parts.gossiper.forget()
        else:
            node.engine._parts.gossiper.exchange._link(1 - node.rank).auto._public.add_(1)

    idlers = Idlers(lab)
    for _ in range(3):
        idlers.between_steps = strike
        lab.wait(9.3)
        assert min(idlers.mbits(8)) > 0.8 * MBIT
    one, other = idlers.end()
    assert torch.equal(one.auto._public, other.auto._public)
    assert (idlers.weights[0] - idlers.weights[1]).std() < 0.1


@simulated
def test_a_sleeper_with_two_open_swaps_catches_up_and_sets_nobody_back(lab):
    awake, sleeper = climbers = [Climber(lab, 1000, STEP_SECONDS, size=200_000) for _ in range(2)]
    for climber in climbers:
        climber.start(awake, mbit=MBIT / 2)
    lab.until(lambda: len(sleeper.batches) > 40 and not sleeper.batches[-1].is_stale)
    assert awake.node.engine._parts.gossiper.exchange._link(1).auto.ahead
    lab.suspend(sleeper.machine, 8)
    lab.wait(40)
    assert min(after.height - before.height for before, after in itertools.pairwise(awake.batches)) > -3
    assert not sleeper.batches[-1].is_stale
    assert sleeper.height == pytest.approx(awake.height, abs=5)
    assert sleeper.node.engine._parts.freshness.amount == pytest.approx(
        awake.node.engine._parts.freshness.amount, abs=5
    )
