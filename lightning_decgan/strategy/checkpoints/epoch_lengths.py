"""Keeps the length of an epoch when other workers resume a run, if a schedule may depend on that length.

With twice the workers an epoch would have half the batches. A schedule would then be planned for one number of steps,
and be resumed at a position within another. So a checkpoint records the lengths, and the resumed run treats the change
as a running one treats workers that join or leave: an epoch makes more or less than one pass through the data.

A loader that the program splits itself cannot be given a length, so such a resume is refused if the length changes.
A run with other data, another batch size or another accumulation of gradients is planned anew, as under DDP.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch.optim.lr_scheduler import LambdaLR
from torch.utils._pytree import tree_leaves

from lightning_decgan.gossip.workers.sites import data_of
from lightning_decgan.launch.exits import refuse
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.data import own_data
from lightning_decgan.strategy.data.samplers import batch_size_of, give_share, sampler_of
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

KEY = "gossip_epoch_lengths"
"""The checkpoint key for the lengths."""

type _Lengths = dict[tuple[int, int], int]  # the batches of a loader, by its number of samples and its batch size


class EpochLengths:
    """Records the lengths of the training loaders, and gives them to the loaders of a resumed run."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self.begin_fit()

    def begin_fit(self) -> None:
        """Forget the last `fit`."""
        self._lengths: _Lengths = {}
        self._saved: dict[str, Any] = {}
        self._was_needed = False
        self._stretch = 1.0  # the batches that an epoch would have with the present workers, by those that it keeps

    def end_fit(self) -> None:
        """Remember what a checkpoint after `fit` needs to know of it."""
        self._was_needed = self._is_needed

    @property
    def _is_needed(self) -> bool:
        """Whether the program may have planned something by the length of an epoch."""
        trainer = self._run.trainer
        goes_by_steps = any(config.interval == "step" for config in trainer.lr_scheduler_configs)
        has_read = bool(self._run.accesses.length_read_in)
        return self._was_needed or has_read or (goes_by_steps and trainer.max_steps == -1)

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Add the lengths to a checkpoint that can be resumed, if they are needed."""
        trainer = self._run.trainer
        if "optimizer_states" in checkpoint and self._is_needed:
            checkpoint[KEY] = {
                "loaders": [[*sizes, batches] for sizes, batches in self._lengths.items()],
                "accumulated": trainer.accumulate_grad_batches,
                "max_epochs": trainer.max_epochs,
                "workers": trainer.world_size,
                "batches": trainer.num_training_batches,
            }

    def load(self, checkpoint: Mapping[str, Any]) -> None:
        """Take the lengths from a checkpoint that is resumed."""
        run, saved = self._run, checkpoint.get(KEY)
        if saved is None or saved["accumulated"] != run.trainer.accumulate_grad_batches:
            return
        self._saved = saved
        run.accesses.note_length("the run that is resumed")
        if any(map(self._length_to_keep, tree_leaves(run.trainer.train_dataloader))):  # `setup` has asked for them
            with run.world.echoing():
                internals.make_loaders(run.trainer.fit_loop, anew=True)

    def follow(self, loader: Any) -> None:
        """Give a new training loader the length that it had, and record it."""
        if (sampler := sampler_of(loader)) is None:
            return
        if batches := self._length_to_keep(loader):
            self._keep(loader, sampler, batches)
        self._lengths[_sizes(loader)] = len(loader.batch_sampler)

    def _length_to_keep(self, loader: Any) -> int | None:
        """Return the length that a loader has had, if it now has another. All sites get the length of any of them."""
        if not self._saved or sampler_of(loader) is None:
            return None
        sites, candidates = self._run.sites, [_sizes(loader)]
        if sites.are_several:
            candidates = [(data.samples, data.batch_size) for data in map(data_of, sites.rows_by_worker().values())]
        saved: _Lengths = {(samples, batch_size): batches for samples, batch_size, batches in self._saved["loaders"]}
        batches = next(filter(None, map(saved.get, candidates)), None)
        return None if batches == len(loader.batch_sampler) else batches

    def _keep(self, loader: Any, sampler: Any, batches: int) -> None:
        """Make a loader yield this many batches, until `fit` returns."""
        run, (samples, batch_size) = self._run, _sizes(loader)
        one_pass = len(loader.batch_sampler)
        self._stretch = one_pass / batches
        # With fewer workers the sampler keeps its shards, so the workers take turns with them as after a loss.
        shards = math.ceil(samples / (batches * batch_size)) if batches < one_pass else sampler.num_replicas
        run.until_return.enter_context(changed(sampler, num_replicas=shards, num_samples=batches * batch_size))
        run.until_return.callback(give_share, sampler, None)
        own_data.set_length(loader, batches, run.sites.place)
        run.report_length(batches)
        if run.world.is_first:
            text = "an epoch keeps the checkpoint's %d batches for the sake of schedules; one pass now takes %d"
            _log.info(text, batches, one_pass)

    def _refuse_other_length(self) -> None:
        """End a resumed run whose epochs have changed their length with the number of workers, and cannot keep it."""
        trainer, saved = self._run.trainer, self._saved
        if self._run.is_outside or trainer.max_steps != -1 or saved["workers"] == trainer.world_size:
            return
        before, now = saved.get("batches", math.inf), trainer.num_training_batches
        is_split_by_program = any(sampler_of(loader) is None for loader in tree_leaves(trainer.train_dataloader))
        if is_split_by_program and before != now and math.isfinite(before + now):
            refuse(
                f"the checkpoint cannot be resumed with {trainer.world_size} workers: an epoch had {before} batches"
                f" with {saved['workers']} workers and now has {now}, so a schedule would change its shape. Resume with"
                f" {saved['workers']} workers, leave the split to a DistributedSampler, or plan by max_steps"
            )

    def fit_schedules(self) -> None:
        """Stretch the schedules that the script has planned for the present number of workers by its own arithmetic.

        Other schedulers have their plan in their state. A `LambdaLR` has it in a function, which no checkpoint holds.
        """
        trainer = self._run.trainer
        if self._saved:
            self._refuse_other_length()
        if self._stretch == 1 or self._saved["max_epochs"] != trainer.max_epochs:
            return
        for config in trainer.lr_scheduler_configs:
            if isinstance(scheduler := config.scheduler, LambdaLR) and config.interval == "step":
                groups = zip(scheduler.lr_lambdas, scheduler.base_lrs, scheduler.get_last_lr(), strict=True)
                scheduler.lr_lambdas = [
                    _fitted(plan, self._stretch, scheduler.last_epoch, float(rate / base)) if base else plan
                    for plan, base, rate in groups
                ]


def _sizes(loader: Any) -> tuple[int, int]:
    return len(sampler_of(loader).dataset), batch_size_of(loader) or 0


def _fitted(plan: Callable[[int], float], stretch: float, step: int, factor: float) -> Callable[[int], float]:
    """Return `plan` or its stretched form, whichever comes nearer to the `factor` that the run has had at `step`."""
    if math.isclose(plan(step), factor):
        return plan
    stretched = partial(_stretched, plan, stretch)
    return stretched if abs(stretched(step) - factor) < abs(plan(step) - factor) else plan


def _stretched(plan: Callable[[int], float], stretch: float, step: int) -> float:
    return plan(round(step * stretch))
