"""What the gossip of a run does, in the logger and on the progress bar: distances, bytes, milliseconds waited."""

from __future__ import annotations

import warnings
from typing import Any

from lightning_decgan.callbacks.batches import Every, training_batches
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer, show_in_progress_bar
from lightning_decgan.strategy.internals import logging_step
from lightning_decgan.utils.checks import check_integer


class GossipMonitor(Callback):
    """Logs how far the workers are apart and what their gossip costs.

    Worker 0 logs these after every `every_n_steps` batches:

    - `gossip/neighbor_distance`: the distance to its neighbours at the last swap; with sparse messages or
      `PowerGossip`, only of the part that was sent,
    - `gossip/megabytes_sent`: what it has sent since the run's start,
    - `gossip/wait_ms`: how long a batch waited for its neighbours, on average,
    - `gossip/lr-Adam` and so on: the learning rates, with all the strategy's factors,
    - `gossip/workers`: how many take part, with `decgan run`.

    Each evaluation of the consensus logs `gossip/consensus_distance`, the root mean square distance of the workers'
    parameters from their mean. `gossip/relative_consensus_distance` is that divided by the mean's norm.
    """

    def __init__(self, every_n_steps: int = 50) -> None:
        super().__init__()
        self.every_n_steps = check_integer("every_n_steps", every_n_steps, 1)
        self._every = Every(self.every_n_steps)
        self._gossip: Any = None  # the strategy, if it gossips
        self._neighbor_distance: float | None = None
        self._logged: tuple[int, float] | None = None  # steps and seconds waited by the last time

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Warns when there is nothing to show."""
        self._gossip = trainer.strategy if hasattr(trainer.strategy, "last_report") else None
        self._logged, self._every = None, Every(self.every_n_steps)
        if self._gossip is None and trainer.is_global_zero:
            found = type(trainer.strategy).__name__
            warnings.warn(f"GossipMonitor has nothing to show: the strategy {found} does not gossip", stacklevel=2)

    def on_train_batch_start(self, *_: Any) -> None:
        """Counts waiting from the first batch: by then a resumed run's totals are those of before the restart."""
        if self._gossip is not None and self._logged is None:
            self._logged = self._gossip.totals.steps, self._gossip.totals.wait_seconds

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Logs worker 0's counters."""
        if self._gossip is None or self._logged is None:
            return
        report, totals = self._gossip.last_report, self._gossip.totals
        # a worker that sat a round out met nobody; what it saw the last time stands
        if report is not None and report.neighbor_distance is not None:
            self._neighbor_distance = report.neighbor_distance
        if not self._every.has_passed(training_batches(trainer)):
            return
        steps, waited_seconds = totals.steps - self._logged[0], totals.wait_seconds - self._logged[1]
        self._logged = totals.steps, totals.wait_seconds
        shown = {"gossip/wait_ms": 1e3 * waited_seconds / max(steps, 1)}
        if self._neighbor_distance is not None:
            shown["gossip/neighbor_distance"] = self._neighbor_distance
        pl_module.log_dict(shown, logger=False, on_step=True, on_epoch=False, batch_size=1)
        show_in_progress_bar(trainer, shown)
        # straight to the loggers, as a value logged through the module would show only in the batches in which
        # log_every_n_steps falls due; the step is Lightning's: the index of the batch, without those that only
        # accumulate gradients
        step = logging_step(trainer)
        logged = {**shown, "gossip/megabytes_sent": totals.bytes_sent / 1e6}
        logged |= {f"gossip/{name}": rate for name, rate in self._gossip.learning_rates.items()}
        if self._gossip.is_open:
            logged["gossip/workers"] = trainer.world_size
        for logger in trainer.loggers:
            logger.log_metrics(logged, step=step)

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Logs how far the workers were from their mean when the consensus was taken."""
        if self._gossip is None or self._gossip.evaluate == "local":
            return
        for name in ("consensus_distance", "relative_consensus_distance"):
            value = getattr(self._gossip, name)
            if value is not None:
                # equal on all workers; sync_dist tells Lightning so, at a moment when they meet anyway
                how: dict[str, Any] = {"on_step": False, "on_epoch": True, "batch_size": 1, "sync_dist": True}
                pl_module.log(f"gossip/{name}", value, prog_bar="relative" in name, **how)
