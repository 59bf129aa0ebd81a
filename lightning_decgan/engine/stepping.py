"""`Stepping`: what a worker's parts do around an optimizer's step, and in the gossip that follows it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from lightning_decgan.engine.parts import Parts
from lightning_decgan.gossip.tensors.codebooks import start_together

_log = logging.getLogger("lightning_decgan")


class Stepping:
    """Calls the parts in the order of a step. All members of a group make the same calls."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._has_corrected = False

    def correct_gradients(self, optimizer: Optimizer, scaler: Any) -> None:
        """Correct an optimizer's gradients for this site's data before its step, which then does not."""
        parts = self._parts
        is_corrected = parts.gradients.complete(optimizer, is_step=False, value=self._is_correction_valid())
        if not is_corrected:
            return
        loss_scale = None
        if scaler is not None:
            loss_scale = scaler.scale(torch.ones((), device=parts.gossiper.vector.device))
        parts.correction.subtract(optimizer, loss_scale)

    def before_update(self, optimizer: Optimizer, is_look_ahead: bool) -> list[Callable[[], None]]:
        """Prepare for an optimizer's step, whose closure has run; returns what to call after the step."""
        parts = self._parts
        if parts.same_start is not None:
            parts.same_start.tell([*parts.training.optimizers(), optimizer])
        parts.exchanges.see_step(optimizer)
        parts.gossiper.reloads.begin_update()
        own = self._is_correction_valid(), parts.gossiper.has_increments
        is_corrected, has_increments = parts.gradients.complete(optimizer, is_step=True, value=own) or (False, False)
        mixing = []
        if parts.gradients.are_together and not is_look_ahead:
            mixing = parts.mixer.begin_step(optimizer, has_increments)
        undo = []
        if is_corrected:
            undo = parts.correction.apply(optimizer, is_look_ahead)
        return [*undo, *mixing, parts.gossiper.reloads.end_update]

    def _is_correction_valid(self) -> bool:
        """Whether gradients are corrected, and the program has not replaced the weights that this was learned from."""
        parts = self._parts
        return parts.group.is_leader and bool(parts.correction.share) and not parts.gossiper.has_seen_reload()

    # ---- the phases of `Engine.gossip`, in their order ----

    def complete_update(self) -> float:
        """Wait until the whole group has stepped. Return its share of the training if sites' data differs, else 0.

        This comes first: a member that has missed the step gets the others' weights here, before anything is sent.
        """
        parts = self._parts
        if parts.same_start is not None:
            # Report any checkpoint that this worker has loaded. A step does too, but a GradScaler may have skipped it.
            parts.same_start.tell(parts.training.optimizers(), has_trained=True)
        # An optimizer's copies of the parameters are recognized by their values, so look before its first increments.
        parts.optimizers.look_for_copies()
        parts.exchanges.see_batch()
        return parts.replicas.end_step(parts.influence.corrected_share)

    def prepare_exchange(self, share: float) -> None:
        """Settle what the next snapshot holds. Every member does this, so that all lay out their tensors alike."""
        parts = self._parts
        if parts.exchanges.update_layout():  # the batch may have unfrozen a layer
            parts.note_gossiping_tensors()
        if not parts.steps:  # the first batch may have initialized a VQ layer's codebook, differently on each worker
            start_together(parts.layout.codebooks.values(), parts.peers.collectives)
        # The correction for different data learns from the next exchange, so it must have this batch's share first.
        parts.correction.end_batch(share, parts.peers.mesh.view.workers)
        if share and not self._has_corrected:
            self._has_corrected = True
            if parts.peers.mesh.is_speaker:
                _log.info(
                    "gradients are corrected for the workers' different data; site_correction=False turns that off"
                )

    def exchange(self) -> None:
        """Count the step. The leader also finishes the last exchange, and hands a new snapshot to the gossip thread."""
        parts = self._parts
        parts.freshness.count_step(parts.optimizers.step.pace_factor)  # the snapshot takes this count of training along
        if not parts.group.is_leader:
            parts.gossiper.move_to(parts.steps + 1)
            return
        parts.exchanges.update_compression()  # this decides how the snapshot is encoded

        # This is the gossip itself: it counts the step, adds the remaining increments and takes the snapshot.
        with parts.exchanges.timing():
            parts.gossiper.step()

        # These only warn.
        parts.stall_warning.see_step(parts.gossiper, parts.exchanges.may_use_auto)
        parts.exchanges.check_topology()
        parts.isolation.see_batch(parts.steps, parts.gossiper.totals.swaps, parts.group.size)

    def close_step(self) -> None:
        """Finish the step's records, and raise the errors that other workers have reported."""
        parts = self._parts
        if parts.same_start is not None:
            parts.same_start.check()
        parts.optimizers.momentum.end_batch()  # the snapshot has used this batch's momentum, so it may be forgotten
        parts.freshness_watch.update(parts.steps)
        # A failure of any worker must stop all, and a wait checks only the workers that it waits for.
        parts.peers.mesh.check()
