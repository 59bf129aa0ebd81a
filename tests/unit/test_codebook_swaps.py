"""A code moves to the mean weighted by counts and by the swap's weight, and a vacant code becomes the neighbour's."""

from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy

import pytest
import torch
from torch import nn

from lightning_decgan.gossip import Exchange, FlatVector, Neighborhood
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.exchange.asynchronous import AsynchronousExchange
from lightning_decgan.gossip.tensors.codebooks import Codebook
from lightning_decgan.gossip.workers.weighting import Weight, Weighting
from lightning_decgan.topology import build_topology
from tests.simulated_swaps import SimulatedSwaps

# Both tables have the same root mean square, which is the unit in which counts are sent.
OWN = torch.tensor([[3.0, 4.0], [5.0, 0.0]], dtype=torch.float64)
THEIRS = torch.tensor([[-4.0, 3.0], [0.0, 5.0]], dtype=torch.float64)


class Swaps(SimulatedSwaps):
    def waiting(self):
        return []

    def wait_for_any(self, neighbors, is_hurried):
        return [neighbor for neighbor in neighbors if not self._queue(neighbor, self._worker).empty()]


class Worker:
    def __init__(self, codes, counts=(1.0, 1.0), is_vacant=False):
        layer = self.layer = nn.Module()
        layer.embed, layer.cluster_size = codes.clone(), torch.tensor(counts, dtype=torch.float64)
        layer.embed_avg = codes * layer.cluster_size[:, None]
        self.codebook = Codebook(layer, "embed")
        self.codebook._vacant.fill_(is_vacant)
        self.vector = FlatVector([("bias", torch.ones(300, dtype=torch.float64)), ("rows", self.codebook.rows)])
        self.vector.codebooks = {"rows": self.codebook}

    def step(self, *partners):
        """Post a swap to each of the partners, and apply the answers that have arrived."""
        self.exchange._next_neighbors = lambda *_: [*partners]
        self.exchange.prepare(0, self.exchange.plan(is_due=True))
        self.exchange.run(0, 1)
        self.exchange.add_increments()


def connect(workers, masses, compression=None):
    queues, weighting = {}, Weighting({number: Weight(mass=mass) for number, mass in enumerate(masses)})
    for number, worker in enumerate(workers):
        around, swaps = Neighborhood(number, build_topology("complete", len(workers))), Swaps(number, queues)
        worker.exchange = AsynchronousExchange(lambda: weighting, around, worker.vector, around, swaps, 1, compression)
    return workers


def swap(first, second):
    first.step(1)
    second.step(0)
    first.step()


@pytest.mark.parametrize("compression", [None, Auto()], ids=["whole", "fragments"])
@pytest.mark.parametrize("mass", [0.001, 0.1, 1.0, 3.0, 10.0])
def test_a_vacant_code_becomes_the_neighbours_and_does_not_move_it(mass, compression):
    both = connect([Worker(OWN, is_vacant=True), Worker(THEIRS)], [mass, 1.0], compression)
    swap(*both)
    for worker in both:
        torch.testing.assert_close(worker.layer.embed, THEIRS)


@pytest.mark.parametrize("mass", [0.1, 1.0, 3.0])
def test_two_workers_meet_at_the_weighted_mean_of_their_sums_and_counts(mass):
    one, other = connect([Worker(OWN, (1.0, 9.0)), Worker(THEIRS, (7.0, 3.0))], [mass, 1.0])
    sums = (mass * one.layer.embed_avg + other.layer.embed_avg) / (mass + 1)
    counts = (mass * one.layer.cluster_size + other.layer.cluster_size) / (mass + 1)
    swap(one, other)
    for worker in (one, other):
        torch.testing.assert_close(worker.codebook.tensors, [sums / counts[:, None], counts, sums])


def test_a_late_answer_does_not_move_an_adopted_code_a_second_time():
    own, early, late = connect([Worker(OWN, is_vacant=True), Worker(THEIRS), Worker(THEIRS)], [1.0] * 3)
    own.step(1, 2)
    early.step(0)
    own.step()
    own.step(1)
    late.step(0)
    own.step()
    torch.testing.assert_close(own.layer.embed, THEIRS)


@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_several_neighbours_in_a_round_replace_a_vacant_code_once_also_after_resuming(topology):
    workers, queues = [Worker(OWN, is_vacant=True), *(Worker(THEIRS) for _ in range(3))], {}
    for number, worker in enumerate(workers):
        around = Neighborhood(number, build_topology(topology, 4))
        worker.exchange = Exchange(worker.vector, around, Swaps(number, queues))
        worker.exchange.prepare(0)
    with ThreadPoolExecutor(4) as pool:
        [*pool.map(lambda worker: worker.exchange.run(0, 1), workers)]
    resumed = Worker(OWN)
    resumed.codebook.load_state_dict(deepcopy(workers[0].codebook.state_dict()))
    resumed.vector.add_(workers[0].exchange.increments)
    resumed.codebook.read()
    workers[0].exchange.add_increments()
    torch.testing.assert_close([workers[0].layer.embed, resumed.layer.embed], [THEIRS, THEIRS])
