"""The training loop counts and compares batches of any kind, without changing them."""

from collections import UserDict
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from lightning_decgan.strategy.data.stream_position import count_samples, digest_batch


@dataclass(slots=True)
class Batch:
    name: str
    inputs: object


@pytest.mark.filterwarnings("ignore:.*(beta state|prototype stage)")
@pytest.mark.parametrize(
    ("make", "samples"),
    [
        (lambda: torch.eye(3).to_sparse_csr(), 3),
        (lambda: torch.nested.nested_tensor([torch.ones(2), torch.ones(3)]), 2),
        (lambda: torch.nested.nested_tensor([torch.ones(2), torch.ones(3)], layout=torch.jagged), 2),
        (lambda: np.zeros((5, 2)), 5),
        (lambda: np.array(1.0), 1),
        (lambda: UserDict(text="a", tokens=torch.ones(4)), 4),
        (lambda: Batch("a", SimpleNamespace(images=torch.ones(6))), 6),
        (lambda: ["a", "b"], 1),
    ],
)
def test_a_batch_may_hold_anything(make, samples):
    assert count_samples([make()]) == samples
    assert digest_batch([make(), torch.zeros(1)]) != digest_batch([make(), torch.ones(1)])


def test_an_iterator_in_a_batch_is_left_to_the_training_step():
    batch = [iter([torch.ones(2)] * 3), torch.ones(2)]
    assert count_samples(batch) == 2
    assert len([*batch[0]]) == 3
