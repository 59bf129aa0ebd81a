"""A mean is the same on all workers, however late a worker's message leaves."""

import math
from types import SimpleNamespace

import torch

from lightning_decgan.peers.protocols.all_reduce import Encoder, all_reduce


def test_the_last_worker_to_arrive_may_change_its_numbers_before_its_message_has_left():
    queued = []

    def gather(what, make_share):
        """Return at once, as the others' shares are there, and leave this worker's share in the queue."""
        attempt = SimpleNamespace(workers=(0, 1, 2))
        queued.append(share := make_share(attempt))
        return dict.fromkeys(attempt.workers, share)

    own, mean = torch.arange(4.0), torch.empty(4)
    collectives = SimpleNamespace(mesh=SimpleNamespace(worker=1), gather=gather)
    all_reduce(collectives, "a mean", [Encoder(own, mean, {0: 1.0, 1: 1.0, 2: 1.0})], math.inf)
    own.zero_()
    (share,) = queued
    assert share.body.view(torch.float32).tolist() == mean.tolist() == [0.0, 1.0, 2.0, 3.0]
