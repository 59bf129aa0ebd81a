"""The callbacks that `decgan compare` adds to a script's Trainer."""

from __future__ import annotations

import json
import math
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, override

from lightning_decgan.callbacks.batches import StopAfterBatches, find_callback, training_batches
from lightning_decgan.callbacks.emulated_clock import EmulatedClock
from lightning_decgan.callbacks.run_summary import RunSummary
from lightning_decgan.callbacks.step_timer import StepTimer
from lightning_decgan.cli.comparing.job import Job
from lightning_decgan.compat.lightning_api import Callback, DummyLogger, LightningModule, Trainer
from lightning_decgan.peers.transport.emulation import Network
from lightning_decgan.utils.files import write_json_atomically

_POINTS = 10  # of a curve
_LEAST_POINTS = 5  # a script that validates less often is validated more


def callbacks_for(job: Job, strategy: Any, scripts_callbacks: Sequence[Callback]) -> list[Callback]:
    """Return all callbacks of a job's Trainer."""
    # The job of one machine measures the time of a step, and the command rescales its times afterwards.
    values: dict[str, Any] = job.network | {"step_ms": job.network["step_ms"] or 1e3}
    network = Network(**values)
    others = [callback for callback in scripts_callbacks if not isinstance(callback, RunSummary)]
    return [EmulatedClock(network, strategy), *others, StopAfterBatches(job.steps), StepTimer(), Recorder(job)]


def silent_logger(folder: str) -> Any:
    """Return a logger that accepts the calls of any other, and writes nothing."""

    class SilentLogger(DummyLogger):
        save_dir = log_dir = root_dir = folder

    return SilentLogger()


def _average_values(validations: Sequence[dict[str, Any]], of_workers: Sequence[Sequence[Mapping[str, Any]]]) -> None:
    """Replace each value by its mean over the workers that have recorded it at the same step."""
    by_step = [{each["step"]: each["values"] for each in its} for its in of_workers]
    for validation in validations:
        records = [its.get(validation["step"], {}) for its in by_step]
        for name in validation["values"]:
            if values := [record[name] for record in records if name in record]:
                validation["values"][name] = sum(values) / len(values)


class Recorder(RunSummary):
    """Records the script's values at each validation, or at intervals if it has none.

    A value that the training steps log is recorded as its mean since the last record.

    Attributes:
        has_finished: whether `fit` has trained to its end. A Tuner's search does not count.
    """

    own_attributes = (*RunSummary.own_attributes, "_of_steps", "_every", "_modes_of_metrics")

    def __init__(self, job: Job) -> None:
        super().__init__(job.summary_file)
        self._job = job
        self.has_finished = False
        self._every = max(job.steps // _POINTS, 1)
        self._of_steps = defaultdict[str, list[float]](list)
        self._modes_of_metrics: dict[str, str] = {}

    @override
    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_start(trainer, pl_module)
        if training_batches(trainer):
            self._job.refuse(f"it resumes a checkpoint at step {training_batches(trainer)}: let it begin anew")
        epoch_steps = trainer.num_training_batches
        epochs = trainer.max_epochs if trainer.max_epochs and trainer.max_epochs > 0 else math.inf
        steps = min(self._job.steps, epochs * epoch_steps)
        self._every = max(int(steps) // _POINTS, 1)
        if not trainer.enable_validation:
            return
        between_validations = (trainer.val_check_batch or math.inf) * (trainer.check_val_every_n_epoch or 1)
        if steps < _LEAST_POINTS * between_validations:
            trainer.check_val_every_n_epoch = None
            trainer.val_check_interval = trainer.val_check_batch = self._every
            # These validations are not the script's, so they must not add to its time.
            clock = find_callback(trainer, EmulatedClock)
            clock.network = replace(clock.network, all_means=False)

    @override
    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        super().on_train_batch_end(trainer, pl_module, outputs, batch, batch_idx)
        for name, value in trainer._results.metrics(on_step=True)["callback"].items():  # type: ignore[union-attr]
            self._of_steps[name].append(float(value))
        if not trainer.enable_validation and training_batches(trainer) % self._every == 0:
            self.record(trainer)

    @override
    def logged_values(self, trainer: Trainer) -> dict[str, float]:
        self._note_modes_of_metrics(trainer)
        means = {name: statistics.fmean(values) for name, values in self._of_steps.items() if values}
        for values in self._of_steps.values():
            values.clear()
        others = {name: value for name, value in super().logged_values(trainer).items() if name not in self._of_steps}
        return others | means  # the command takes the first as the score

    @override
    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Average the records over the workers, because without `sync_dist` each has scored only its own shard.

        They travel in files, so that the method's time and bytes stay as they are.
        """
        files = [self.path.with_name(f"worker-{rank}.json") for rank in range(trainer.world_size)]
        files[trainer.global_rank].write_text(json.dumps(self.validations))
        super().on_train_end(trainer, pl_module)  # all workers meet there
        if trainer.is_global_zero:
            _average_values(self.validations, [json.loads(file.read_text()) for file in files if file.is_file()])

    @override
    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_fit_end(trainer, pl_module)
        self.has_finished = True
        if trainer.is_global_zero:
            step_ms = find_callback(trainer, StepTimer).step_ms
            write_json_atomically(self.path, json.loads(self.path.read_text()) | {"step_ms": step_ms})

    @override
    def summary(self, trainer: Trainer) -> dict[str, Any]:
        """Add the values that callbacks monitor, and all that the script says about which way a value is better."""
        watchers: list[Any] = [*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks]
        monitors = [(each.monitor, each.mode) for each in watchers if getattr(each, "monitor", None)]
        plateaus = [each for each in trainer.lr_scheduler_configs if each.reduce_on_plateau and each.monitor]
        of_schedulers = [(each.monitor, getattr(each.scheduler, "mode", None)) for each in plateaus]
        modes = defaultdict[str, list[str]](list)
        for name, mode in (*monitors, *of_schedulers, *self._modes_of_metrics.items()):
            if mode is not None:
                modes[str(name)].append(mode)
        return super().summary(trainer) | {"monitors": [name for name, _ in monitors], "modes": modes}

    def _note_modes_of_metrics(self, trainer: Trainer) -> None:
        """Note `higher_is_better` of the torchmetrics that the script logs."""
        loop = trainer.fit_loop.epoch_loop
        for results in (loop._results, loop.val_loop._results):
            for result in results.values():
                is_maximized = getattr(result.value, "higher_is_better", None)
                if is_maximized is not None:
                    names = *results._forked_name(result, on_step=True), *results._forked_name(result, on_step=False)
                    self._modes_of_metrics |= dict.fromkeys(names, "max" if is_maximized else "min")
