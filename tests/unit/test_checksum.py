"""A checksum notices every number and its place, so a hook's change to a buffer reaches the other workers."""

import pytest
import torch

from lightning_decgan.gossip.averaging.edits import Edits
from lightning_decgan.gossip.model.inventory import Inventory
from lightning_decgan.gossip.sharing.declarations import Declarations
from lightning_decgan.gossip.sharing.policy import Limit, SharingPolicy
from lightning_decgan.utils.checksum import checksum

DTYPES = [torch.bool, torch.uint8, torch.bfloat16, torch.float32, torch.float64, torch.int64, torch.complex128]


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_single_one_has_another_checksum_at_each_place(dtype):
    places = [0, 1, 512, 1024, 2048, 1 << 20, (1 << 20) + 2]
    assert len({checksum((torch.arange(places[-1] + 1) == place).to(dtype)) for place in places}) == len(places)


def test_two_changes_of_sign_do_not_cancel():
    assert checksum(ones := torch.ones(2, dtype=torch.float64)) != checksum(-ones)


def test_the_layout_in_memory_does_not_count():
    table = torch.randn(5, 7, dtype=torch.float64)
    for view in (table.T, table[1:, 2], table[:1, 3], table[2, 2], table[:0], table[0].expand(2, 7)):
        assert checksum(view) == checksum(torch.tensor(view.tolist(), dtype=torch.float64))


@pytest.mark.parametrize("size", [6, 50_000])
def test_two_entries_of_a_buffer_that_change_places_are_noticed(size):
    module = torch.nn.Module()
    module.register_buffer("order", torch.arange(float(size)))
    edits, inventory = Edits(module), Inventory(lambda: [module])
    edits.open()
    inventory.watch()
    module.order[[1, 2]] = module.order[[2, 1]]
    edits.close()
    assert (
        [*edits.make_notice(SharingPolicy(Declarations(module, {}, {}), lambda: Limit.NONE, set()))]
        == [*inventory.updated()]
        == ["order"]
    )
