"""Which weights count as zero on all workers."""

from types import SimpleNamespace

import torch

from lightning_decgan.gossip.averaging.zeros import common_zeros, describe_zeros
from lightning_decgan.peers.protocols.collectives import Share


def matrix(*zero_columns):
    weights = torch.ones(3, 5, dtype=torch.float64)
    weights[:, zero_columns] = 0
    return weights


def common(*models):
    """Return each worker's masks. The first of two passes collects what the workers send."""
    described = [*map(describe_zeros, models)]
    sent: dict[int, Share] = {}

    def masks_of(worker):
        def gather(what, share):
            sent[worker] = share
            return sent

        return common_zeros(models[worker], described, SimpleNamespace(gather=gather))

    for worker in range(len(models)):
        masks_of(worker)
    return [masks_of(worker) for worker in range(len(models))], sent


def test_only_what_is_zero_on_every_worker_counts():
    first = {"both": matrix(0, 1), "alike": matrix(4), "one": matrix(2), "also both": matrix(2, 3)}
    second = {"both": matrix(1, 2), "alike": matrix(4), "one": matrix(), "also both": matrix(3)}
    expected = {"both": matrix(1), "alike": matrix(4), "also both": matrix(3)}
    for masks in common(first, second)[0]:
        assert {name: mask.tolist() for name, mask in masks.items()} == {
            name: (weights == 0).tolist() for name, weights in expected.items()
        }


def test_masks_that_are_alike_are_not_sent():
    assert common({"weight": matrix(1)}, {"weight": matrix(1)})[1] == {}
