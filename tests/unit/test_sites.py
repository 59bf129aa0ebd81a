"""Which workers are one site, and how sites count in the mean."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset, random_split

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.cli.commands import status
from lightning_decgan.gossip.workers.sites import Data, find_sites
from lightning_decgan.gossip.workers.weighting import Work, effective_workers, weigh, weigh_sites
from lightning_decgan.peers.membership.members import Endpoint, Row, State
from lightning_decgan.strategy.data.own_data import describe, digest_sample


class Pictures(Dataset):
    """With a random augmentation, a path of this machine, and perhaps another decoder's errors."""

    def __init__(self, seed, count=1010, folder="here", noise=0.0):
        self.folder, generator = folder, torch.Generator().manual_seed(seed)
        self.pictures = torch.rand(count, 3, 8, 8, generator=generator)
        self.pictures += noise * torch.randn(count, 3, 8, 8, generator=generator)

    def __len__(self):
        return len(self.pictures)

    def __getitem__(self, row):
        picture = self.pictures[row].roll(random.randrange(8), 1) * (1 + torch.rand(()))
        return {"picture": picture, "path": f"{self.folder}/{row}.png"}


def data(pictures, **loader):
    return describe(DataLoader(pictures, 4, sampler=DistributedSampler(pictures, 1, 0), **loader), reads_samples=True)


def sites(*machines, setting=None):
    rows = [
        Row(n, n, endpoint=Endpoint(machine=name), status={"data": [*its]}) for n, (name, its) in enumerate(machines)
    ]
    return find_sites(rows, setting)


def groups(*machines, setting=None):
    return [site.workers for site in sites(*machines, setting=setting)]


def test_the_same_pictures_are_one_site_wherever_they_lie_and_however_they_are_read():
    others = Pictures(0, folder="there", noise=0.002)
    assert groups(("a", data(Pictures(0))), ("b", data(others, num_workers=2))) == [[0, 1]]


@pytest.mark.parametrize("other", [Pictures(1), Pictures(0, count=990)], ids=["other pictures", "fewer"])
def test_other_pictures_are_another_site(other):
    assert groups(("a", data(Pictures(0))), ("b", data(other))) == [[0], [1]]


@pytest.mark.parametrize(
    "wrap", [lambda pixels: (Image.fromarray(pixels), 1), lambda pixels: SimpleNamespace(x=pixels), np.sum, bytes]
)
def test_samples_of_any_kind_are_told_apart(wrap):
    one, other = (np.random.default_rng(seed).integers(0, 60 * seed, (8, 8), np.uint8) for seed in (1, 4))
    assert digest_sample(wrap(one)) == digest_sample(wrap(one.copy())) != digest_sample(wrap(other))


def test_the_same_data_is_recognised_behind_different_random_splits():
    parts = [random_split(Pictures(seed), [0.9, 0.1])[0] for seed in (0, 0, 1)]
    assert groups(*zip("abc", map(data, parts), strict=True)) == [[0, 1], [2]]


def test_machines_that_divide_a_data_set_on_purpose_are_sites():
    halves, ranges = random_split(Pictures(0), [0.5, 0.5]), [range(600), range(410, 1010)]
    for parts in (halves, [Subset(Pictures(0), rows) for rows in ranges]):
        assert groups(*zip("ab", map(data, parts), strict=True)) == [[0], [1]]


def test_an_augmentation_with_a_generator_of_its_own_does_not_make_sites():
    generator = np.random.default_rng(0)

    class Augmented(Pictures):
        def __getitem__(self, row):
            return self.pictures[row] + (row > 200) * torch.tensor(generator.normal(size=(3, 8, 8)))

    assert groups(*zip("abc", (data(Augmented(seed)) for seed in (0, 0, 1)), strict=True)) == [[0, 1], [2]]


def open_folder(_):
    assert torch.utils.data.get_worker_info().dataset.folder


def test_a_loaders_process_finds_the_users_own_data_set():
    assert data(Pictures(0), num_workers=1, worker_init_fn=open_folder).digests == data(Pictures(0)).digests


def test_a_machine_that_says_own_is_a_site_whatever_the_others_say():
    shared, own = Data(10, setting="shared"), Data(10, setting="own")
    assert groups(("a", shared), ("b", own), ("c", shared), ("d", Data())) == [[0, 2, 3], [1]]


def test_reading_samples_leaves_the_random_numbers_alone():
    pictures, before = Pictures(0), (torch.get_rng_state().tolist(), random.getstate())
    assert len(data(pictures).digests) == 8
    assert (torch.get_rng_state().tolist(), random.getstate()) == before


def test_workers_of_one_machine_share_random_data_as_under_ddp():
    assert groups(("a", data(Pictures(0))), ("a", data(Pictures(1)))) == [[0, 1]]


def test_the_setting_overrides_what_the_machines_find():
    assert groups(("a", Data(10)), ("b", Data(20)), setting="shared") == [[0, 1]]
    assert groups(("a", Data(10)), ("b", Data(10)), ("a", Data(10)), setting="own") == [[0, 2], [1]]


def test_a_worker_that_has_not_said_anything_does_not_join_two_sites():
    assert groups(("a", Data(10)), ("b", Data()), ("c", Data(20))) == [[0, 1], [2]]


def test_a_site_counts_by_its_samples_times_its_weight():
    assert [site.share for site in sites(("a", Data(300)), ("b", Data(50, weight=2)))] == [0.75, 0.25]


@pytest.mark.parametrize("seed", range(20))
def test_each_site_moves_the_mean_by_its_share_whatever_the_paces(seed):
    draw = random.Random(seed)
    works = {worker: Work(draw.choice([0.1, 0.2, 0.4, 1.0, 5.0]), draw.choice([8, 32])) for worker in range(6)}
    amounts = [draw.uniform(0.05, 1) for _ in range(3)]
    given = [*zip([[0], [1, 2], [3, 4, 5]], (amount / sum(amounts) for amount in amounts), strict=True)]
    weights = weigh_sites(works, given)
    mass = sum(weight.mass for weight in weights.values())
    for workers, share in given:  # in a step of the run, a worker does `pace` steps of the size `factor`
        moved = sum(weights[each].pace * weights[each].factor * weights[each].mass / mass for each in workers)
        assert moved == pytest.approx(share, rel=1e-12)


def test_equal_sites_count_as_equal_workers_do():
    works = {worker: Work(0.1, 8) for worker in range(4)}
    weights = weigh_sites(works, [([worker], 0.25) for worker in works])
    assert (weights, effective_workers(works, weights)) == (weigh(works), 4)


def test_status_shows_each_sites_samples_and_weight():
    said = [("lab", [0, 30_000, 6 / 7]), ("lab", [0, 30_000, 6 / 7]), ("laptop", [2, 5000, 1 / 7])]
    rows = [
        Row(n + 1, n, State.ACTIVE, endpoint=Endpoint(host=host), status={"site": its})
        for n, (host, its) in enumerate(said)
    ]
    assert status.describe([(row, 0.0) for row in rows])[-2:] == [
        "lab (workers 0, 1): 30,000 samples of its own, weight 86 %",
        "laptop (worker 2): 5,000 samples of its own, weight 14 %",
    ]


@pytest.mark.parametrize(
    ("settings", "error"), [({"data": "mine"}, "data must be"), ({"site_weight": 0}, "site_weight")]
)
def test_wrong_settings_are_refused(settings, error):
    with pytest.raises(ValueError, match=error):
        DecentralizedGossipStrategy(**settings)
