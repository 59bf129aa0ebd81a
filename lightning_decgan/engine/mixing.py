"""Adds the increments of gossip within an optimizer's step, before the program can do anything after it.

`gossip/exchange/turns.py` says why. The increments come right after the update, so that weight decay sees the weights
at which the gradient was taken. But a third-party optimizer may project the weights at the end of its own `step`. It
gets the increments before its update, if its probe has shown that it keeps them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from weakref import WeakSet

from torch.optim import Optimizer

from lightning_decgan.engine.exchanges import Exchanges
from lightning_decgan.engine.replicas import Replicas
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.probe import held, is_third_party, with_inner
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.peers.group import Group


class Mixer:
    """One worker's part in that. The leader of a group adds the increments, and broadcasts the result."""

    def __init__(self, exchanges: Exchanges, optimizers: Optimizers, group: Group, replicas: Replicas) -> None:
        self._exchanges, self._optimizers, self._group, self._replicas = exchanges, optimizers, group, replicas
        self._searched = WeakSet[Optimizer]()  # the optimizers whose copies of the weights have been looked for

    def begin_step(self, optimizer: Optimizer, has_increments: bool) -> list[Callable[[], None]]:
        """Prepare a step that all members of the group take, and return what to call after it.

        Args:
            optimizer: the optimizer, whose gradients are ready.
            has_increments: the leader's `Gossiper.has_increments`.
        """
        mix = partial(self._mix, optimizer, has_increments)
        if not _may_project(optimizer):
            return [mix, partial(self._watch, optimizer)]
        mix()
        return [partial(self._watch, optimizer)]

    def _mix(self, optimizer: Optimizer, has_increments: bool) -> None:
        if has_increments and optimizer not in self._searched and is_third_party(optimizer):
            self._searched.add(optimizer)
            self._optimizers.look_for_copies()  # this may be the first step after a resume
        if self._group.is_leader:
            stepping = [parameter for parameter in held([optimizer]) if parameter.grad is not None]
            with self._exchanges.timing(ends_step=False):
                self._exchanges.gossiper.add_in_step(optimizer, stepping, self._exchanges.layout.by_hand)
        if has_increments:
            self._replicas.after_update()

    def _watch(self, optimizer: Optimizer) -> None:
        if self._group.is_leader:
            self._exchanges.gossiper.watch_edits(held([optimizer]))


def _may_project(optimizer: Optimizer) -> bool:
    """Whether an optimizer may end its step with a constraint, and keeps what is added to the weights before."""
    if not is_third_party(optimizer) or with_inner(optimizer)[1:]:
        return False
    if any(each.restores_weights for each in profiles(optimizer)):
        return False
    if getattr(optimizer, "constrains_weights", False):
        return True
    return not any(each.failure or each.changes_rate or each.loses_increments for each in profiles(optimizer))
