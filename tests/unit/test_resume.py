"""Random numbers and the place in the data; whole runs are resumed in tests/distributed/test_resume.py."""

from __future__ import annotations

import io
import random
import warnings

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from lightning_decgan.gossip.seeding.generators import get_random_state, set_random_state
from lightning_decgan.strategy.data.resume import DataOrder


def draw() -> tuple[float, float, float, float]:
    return random.random(), float(np.random.rand()), float(np.random.randn()), float(torch.rand(()))


def test_a_restored_state_repeats_pythons_numpys_and_torchs_numbers_and_needs_no_unpickling() -> None:
    np.random.randn()  # NumPy keeps every second Gaussian for later: part of the state
    file = io.BytesIO()
    torch.save(get_random_state(), file)
    first = [draw() for _ in range(3)]
    set_random_state(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert [draw() for _ in range(3)] == first


class Named(DataLoader):
    """A loader class of a user's own."""

    name = "mine"


def test_a_loader_that_is_followed_keeps_its_class() -> None:
    loader = Named(TensorDataset(torch.zeros(12, 1)), batch_size=6)
    DataOrder(lambda: 0).follow(loader)
    assert isinstance(loader, Named)
    assert len(list(loader)) == 2


class OwnIterator(DataLoader):
    """As those that load in a thread often are."""

    def __iter__(self):  # type: ignore[no-untyped-def]
        self.batches = super().__iter__()
        return self

    def __next__(self) -> list[torch.Tensor]:
        return next(self.batches)


def test_a_loader_that_is_its_own_iterator_begins_once() -> None:
    loader = OwnIterator(TensorDataset(torch.arange(4.0)), batch_size=2)
    DataOrder(lambda: 0).follow(loader)
    for _ in range(2):
        assert [batch.tolist() for (batch,) in loader] == [[0, 1], [2, 3]]


def test_only_a_single_loader_goes_on_silently_in_the_middle_of_an_epoch() -> None:
    told = []
    for loaders in (1, 2):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            order = DataOrder(lambda: 3)
            order.load_state_dict({})
            for _ in range(loaders):
                order.follow(DataLoader(TensorDataset(torch.zeros(12, 1))))
            warnings.warn("You're resuming from a checkpoint that ended before the epoch ended", stacklevel=1)
        told.append(len(caught))
    assert told == [0, 1]


class Files(Dataset):
    """Says that reading them draws no random numbers."""

    is_random = False

    def __init__(self) -> None:
        self.read: list[int] = []

    def __getitem__(self, index: int) -> int:
        self.read.append(index)
        return index


def test_a_resumed_run_does_not_read_again_what_it_has_trained_on() -> None:
    def follow(seen: int) -> tuple[DataOrder, Files, DataLoader]:
        order, files = DataOrder(lambda: seen), Files()
        loader = DataLoader(Subset(files, range(12)), batch_size=2, shuffle=True)
        order.follow(loader)
        return order, files, loader

    order, _, loader = follow(0)
    batches = iter(loader)
    _, _ = next(batches), next(batches)
    state = order.state_dict()
    rest = [batch.tolist() for batch in batches]
    resumed, files, loader = follow(2)
    resumed.load_state_dict(state)
    assert [batch.tolist() for batch in loader] == rest
    assert files.read == [index for batch in rest for index in batch]
