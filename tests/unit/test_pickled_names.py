"""`torch.save` of a whole model stores the names of classes and functions, so those must still be found."""

import pickle

import pytest

from lightning_decgan.strategy.like_ddp import _itself
from lightning_decgan.torchrun.wrapper import DistributedDataParallel

STORED = {
    ("lightning_decgan.ddp.wrapper", "DistributedDataParallel"): DistributedDataParallel,
    ("lightning_decgan.strategy.like_ddp", "_itself"): _itself,
}


@pytest.mark.parametrize(("module", "name"), STORED)
def test_a_name_that_a_release_has_pickled_is_found(module, name):
    assert pickle.loads(f"c{module}\n{name}\n.".encode()) is STORED[module, name]
