"""The first loader of a `Node` gives each worker other samples, however it draws them."""

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from lightning_decgan.gossip.seeding.own_numbers import OwnNumbers


class Seeds(DataLoader):
    """Draws the seed of its processes as torch does, and starts none."""

    def _get_iterator(self):
        return iter([int(torch.empty((), dtype=torch.int64).random_())])


def test_loader_processes_get_seeds_of_their_own_while_the_script_still_draws_alike():
    def draw(worker):
        torch.manual_seed(0)
        numbers = OwnNumbers(lambda: (worker, 0))
        (seed,) = Seeds(range(1), num_workers=1)
        split = torch.randperm(20).tolist()
        numbers.end()
        return seed, split

    (seed, split), (other_seed, other_split) = draw(0), draw(1)
    assert seed != other_seed
    assert split == other_split


def test_a_batch_sampler_shuffles_otherwise_on_each_worker():
    def draw(worker):
        torch.manual_seed(0)
        numbers = OwnNumbers(lambda: (worker, 0))
        (batch,) = DataLoader(range(20), batch_sampler=BatchSampler(RandomSampler(range(20)), 20, drop_last=False))
        numbers.end()
        return batch.tolist()

    assert draw(0) != draw(1)
