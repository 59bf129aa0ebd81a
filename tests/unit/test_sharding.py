"""How an epoch's samples are divided among workers."""

import math
import random

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from lightning_decgan.strategy.data import sharding
from lightning_decgan.strategy.data.samplers import give_share, sampler_of, validating_by_pace
from lightning_decgan.strategy.data.sharding import Capacity


@pytest.mark.parametrize("seed", range(50))
def test_each_sample_is_dealt_once_and_nobody_gets_more_than_it_can_train(seed):
    rng = random.Random(seed)
    size, accumulated, drop_last = rng.randint(1, 3000), rng.choice([1, 1, 4]), rng.random() < 0.3
    paces = [1.0, *(rng.choice([1.0, 0.7, 0.2, 0.02]) for _ in range(rng.randint(0, 5)))]
    capacities = {worker: Capacity(rng.choice([4, 4, 10]), pace) for worker, pace in enumerate(paces)}
    shares, batches = sharding.shard_by_pace([[0, size, 2], [1, size, 2]], capacities, drop_last, accumulated)
    dealt = [place for share in shares.values() for place in sharding.places(share)]
    assert len(dealt) == len({*dealt})
    assert size - len(dealt) < (10 if drop_last else 1)
    for worker, (batch_size, pace, _) in capacities.items():
        own = sharding.count(shares[worker]) / batch_size
        if pace == 1.0:
            assert batches - 1 <= math.ceil(own) <= batches
        else:
            assert own <= pace * batches
            assert own % accumulated == 0


@pytest.mark.parametrize(("size", "workers"), [(12, 3), (13, 3), (2, 5)])
def test_equal_workers_get_what_torch_would_give_them(size, workers):
    for rank in range(workers):
        sampler = DistributedSampler(range(size), 1, 0, seed=3)
        give_share(sampler, sharding.in_turn(math.ceil(size / workers), rank, workers))
        assert [*sampler] == [*DistributedSampler(range(size), workers, rank, seed=3)]


def test_workers_validate_on_all_samples_by_their_pace_and_get_their_loaders_back():
    seen, paces = [], {0: (1.0, [4]), 1: (0.1, [4])}
    for rank in paces:
        loader, batches = DataLoader(range(50), 4, sampler=DistributedSampler(range(50), 2, rank, shuffle=False)), [7]
        with validating_by_pace([loader], batches, paces, rank):
            seen.append([sample for batch in loader for sample in batch.tolist()])
            assert batches == [math.ceil(len(seen[-1]) / 4)]
        assert (batches, [*sampler_of(loader)]) == ([7], [*range(rank, 50, 2)])
    assert [*map(len, seen)] == [46, 4]
    assert sorted(seen[0] + seen[1]) == [*range(50)]
