"""Which weights count as zero on all workers."""

from types import SimpleNamespace

import torch

from lightning_decgan.gossip.averaging.zeros import Zeros
from lightning_decgan.peers.protocols.collectives import Share


def matrix(*zero_columns):
    weights = torch.ones(3, 5, dtype=torch.float64)
    weights[:, zero_columns] = 0
    return weights


def common(*models, zeros=None):
    """Return each worker's masks. The first of two passes collects what the workers send."""
    zeros = zeros or [Zeros() for _ in models]
    described = [its.describe(model) for its, model in zip(zeros, models, strict=True)]
    sent: dict[int, Share] = {}

    def masks_of(worker):
        def gather(what, share):
            sent[worker] = share
            return sent

        return zeros[worker].common(models[worker], described, SimpleNamespace(gather=gather))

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


def test_zeros_that_gossip_has_filled_since_the_last_step_count_until_other_weights_are_loaded():
    zeros, model = Zeros(), {"weight": matrix(1)}
    zeros.see_step(model.values(), 1)
    model["weight"] += 1e-3
    (masks,), _ = common(model, zeros=[zeros])
    assert torch.equal(masks["weight"], matrix(1) == 0)
    zeros.forget()
    assert zeros.describe(model) == {}


def test_a_zero_that_the_program_fills_after_the_step_counts_no_more():
    zeros, model = Zeros(), {"weight": matrix(1, 2)}
    zeros.see_step(model.values(), 1)
    model["weight"] += 1e-3
    zeros.see_gossip()
    model["weight"][:, 2] = 1
    (masks,), _ = common(model, zeros=[zeros])
    assert torch.equal(masks["weight"], matrix(1) == 0)


def test_a_weight_that_a_later_step_has_trained_counts_no_more():
    zeros, model = Zeros(), {"weight": matrix(1, 2)}
    zeros.see_step(model.values(), 2)
    model["weight"][:, 2] = 0.5
    zeros.see_step(model.values(), 3)
    (masks,), _ = common(model, zeros=[zeros])
    assert torch.equal(masks["weight"], matrix(1) == 0)
