"""Keeps the state with which a worker has joined, until gossip has replaced its weights."""

from __future__ import annotations

import torch

from lightning_decgan.gossip.exchange.gossiper import Gossiper
from lightning_decgan.gossip.joining.front_end import Training
from lightning_decgan.gossip.optimizers.weight_copies import moving_along
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.peers.protocols.objects import unpack
from lightning_decgan.peers.protocols.transfer import Content


class Bookmark:
    """A worker's program and weights at one step. The optimizers' moments are not kept.

    The weights wait in a temporary file. Those that gossip has only begun to replace would not do, as its first
    messages are coarse.

    Args:
        training: the front end.
        gossiper: knows the tensors that gossip. None for a follower, which gets them from its leader.
        record: the progress of the state that the front end now holds.
        amount: the training that its weights hold (`Freshness.amount`).
    """

    def __init__(self, training: Training, gossiper: Gossiper | None, record: BatchRecord, amount: float) -> None:
        self.record, self.amount, self._gossiper = record, amount, gossiper
        self._restore_program = training.remember_program()
        self._weights = Content()
        if gossiper is not None:
            with self._weights.at(0) as file:
                torch.save({name: each.detach() for name, each in gossiper.vector.all_tensors().items()}, file)

    @torch.no_grad()
    def restore(self) -> None:
        """Go back to this state. The group's next broadcast gives the followers the weights."""
        self._restore_program(self.record)
        if (gossiper := self._gossiper) is None:
            return
        with self._weights.at(0) as file:
            saved = unpack(file)
        with gossiper.overwriting(), moving_along([*map(dict, gossiper.vector.copies)]):
            for name, tensor in gossiper.vector.all_tensors().items():
                if name in saved and saved[name].shape == tensor.shape:  # a hook may have changed the model since
                    tensor.copy_(saved[name])
