"""Reduces values logged with `sync_dist=True` in one collective for all of them, and not in every step.

Lightning reduces each value, and the number of samples behind it, separately. On a high-latency network two logged
metrics would cost four latencies, and a value that only one worker has logged would be paired with an unrelated
collective. Here, reading the first value reduces all of them together, matched by name.

A step's value is reduced at once only if a callback or a scheduler monitors it. Otherwise `step_values.py` reduces it
for the loggers, and `recent_values.py` when the program reads it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_decgan.engine.collective_calls import combine_values, reduce
from lightning_decgan.engine.recent_values import Logged, RecentValues
from lightning_decgan.engine.step_values import StepValues
from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.strategy.outputs import logged_values
from lightning_decgan.strategy.traits import monitored_names
from lightning_decgan.utils.temporary import changed


class Logs:
    """Reduces the values that are logged under one strategy.

    Attributes:
        share: this worker's samples in a validation with unequal shares; otherwise 0.
    """

    def __init__(self, run: Run) -> None:
        self._run, self.share = run, 0
        self._reduced: set[str] = set()  # the names whose last values have been reduced at once
        self._step_values: StepValues | None = None
        self._logged: str | None = None  # the name of the value that is being logged
        self._recent: RecentValues | None = None
        self._unreduced: dict[str, tuple[Tensor, Logged]] = {}  # the last value of a training step, by its name

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_step_values": None, "_recent": None, "_unreduced": {}}

    def begin_fit(self) -> None:
        """Answer the other workers' questions for the values of this `fit`, from now on."""
        self._recent = RecentValues(self._run.connection)

    def log(self, original: Callable[..., None], fx: str, name: str, value: Any, **settings: Any) -> None:
        """Call Lightning's `log` with our own reduce function, unless the user has named a process group."""
        if settings.get("sync_dist_group") is None:
            settings["sync_dist_fn"] = _Sync(self)
        if self.share and fx == "on_validation_epoch_end" and settings.get("batch_size") is None:
            settings["batch_size"] = self.share  # Lightning would give every worker's mean the weight 1
        self._logged = name
        try:
            original(fx, name, value, **settings)
        finally:
            self._logged = None

    def sync(self, caller: _Sync, value: Tensor, reduce_op: Any) -> Tensor:
        """Return what Lightning should take as the reduced `value`.

        Lightning asks once for a step's value, and twice for an epoch's mean: for the sum and for the number of
        samples.
        """
        if self._logged is not None:
            self._reduced.discard(self._logged)
            if self._run.is_connected and self._is_monitored(self._logged):
                reduce(self._run.connection, value, reduce_op)
                self._run.update_members()
                self._reduced.add(self._logged)
            elif self._is_in_step_of_all:
                self._reduce_when_read(self._logged, value, reduce_op)
            return value
        # This is the second call for a mean. The first has returned the finished mean, so Lightning must divide by one.
        if caller.result is not None:
            caller.result = None
            return torch.ones_like(value)
        metric = next((pending for pending in self._due().values() if pending.meta.sync.fn is caller), None)
        if metric is None:
            return value
        result = self.reduce(until=metric)
        caller.result = result if metric.meta.is_mean_reduction else None
        return result

    @property
    def _is_in_step_of_all(self) -> bool:
        """Whether this worker is in a training step that the others run too."""
        run = self._run
        if run.stage is not Stage.TRAINING or run.settings.pace == "own" or not run.trainer.training:
            return False
        return not run.collectives.is_alone and len(run.world.workers) > 1

    @property
    def _recent_values(self) -> RecentValues:
        assert self._recent is not None
        return self._recent

    def _reduce_when_read(self, name: str, value: Tensor, operation: Any) -> None:
        trainer = self._run.trainer
        position = trainer.current_epoch, trainer.fit_loop.epoch_loop.batch_progress.current.ready
        self._unreduced[name] = value, self._recent_values.add(name, value, operation, position)
        for attribute in (logged_values.CALLBACK_METRICS, logged_values.LOGGED_METRICS):
            logged_values.install(trainer, attribute).reduce = self._read

    def _read(self, stored: Any) -> Any:
        """Return what the program gets for an entry of `callback_metrics`, which is a view of the logged tensor."""
        if not isinstance(stored, Tensor) or self._run.collectives.is_alone:
            return stored
        for value, logged in self._unreduced.values():
            if stored.layout == torch.strided and value.data_ptr() == stored.data_ptr():
                return self._recent_values.reduce(logged).to(stored).view_as(stored)
        return stored

    def pass_batch(self, batch: int) -> None:
        """Note that this worker logs nothing more up to this batch of the epoch. Others may wait for its values."""
        self._recent_values.pass_batch((self._run.trainer.current_epoch, batch))

    def _is_monitored(self, name: str) -> bool:
        """Whether to reduce this step value because a callback or a scheduler monitors it, and all must agree."""
        trainer = self._run.trainer
        names, tokens = (name, f"{name}_step"), self._run.traits.monitored
        is_monitored_anywhere = bool(tokens) and any(token_for(each) in tokens for each in names)
        if not is_monitored_anywhere and monitored_names(trainer).isdisjoint(names):  # a monitor may change later
            return False
        if self._run.settings.pace != "own":
            return True
        # At their own pace, workers reduce only the last value before an epoch ends or a validation begins.
        with self._run.accesses.ignored():
            return trainer.training and (trainer.is_last_batch or internals.is_validation_due(trainer))

    def log_metrics(self, original: Callable[..., None], metrics: dict[str, Any], step: int | None = None) -> None:
        """Replace Lightning's `log_metrics`, so that loggers get a step's values reduced over all workers."""
        run, trainer = self._run, self._run.trainer
        self.write_rows()
        operations = {
            name: metric.meta.sync.op
            for name, metric in internals.values_of_step(trainer)
            if name in metrics and _is_synced(metric) and metric.meta.name not in self._reduced
        }
        is_in_batch = internals.is_in_batch(trainer)
        if not (operations and is_in_batch) or not run.is_connected or run.collectives.is_alone:
            original(metrics, step=step)
            return
        values = dict(metrics)
        if step is None and "step" not in values:  # Lightning would take these two when the row is written
            values.setdefault("epoch", trainer.current_epoch)
            step = internals.logging_step(trainer)
        self._step_values = self._step_values or StepValues(run.connection)
        order = internals.logging_step(trainer) if step is None else step
        self._step_values.add(order, values, operations, partial(self._write_row, original, step))
        trainer._logger_connector._logged_metrics.update(metrics)

    def _write_row(self, original: Callable[..., None], step: int | None, values: dict[str, Any]) -> None:
        with changed(self._run.trainer._logger_connector, _logged_metrics={}):  # these are no longer the latest
            original(values, step=step)

    def write_rows(self, is_last_call: bool = False) -> None:
        """Write the rows that have waited for other workers' values. After the last call, no value waits."""
        if self._step_values is not None:
            self._step_values.write_complete(is_last_call)
        if is_last_call and self._run.module is not None:  # a call that the launcher refuses has no module
            self._step_values = None
            has_ended_well = self._run.stage is Stage.TRAINING and not self._run.trainer.interrupted
            logged_values.make_plain(self._run.trainer, reduces=has_ended_well)
            self._unreduced = {}

    def reduce(self, until: Any = None) -> Any:
        """Reduce the pending epoch values until the metric `until` is done, and return its result.

        Without `until`, reduce all of them, as is needed before any other collective. A worker that reads a value
        between two hooks gets here earlier than the others, and has logged fewer keys by then. So each collective
        reduces the keys that all workers have, and leaves the others for a later one.
        """
        while due := {token_for(key): metric for key, metric in self._due().items()}:
            report = {
                key: [float(metric.value), float(getattr(metric, "cumulated_batch_size", 1))]
                for key, metric in due.items()
            }
            reports = [*self._run.collectives.gather_values("self.log(sync_dist=True)", report, "any").values()]
            common_keys = {*reports[0]}.intersection(*reports)
            results = {}
            for key in common_keys or due:
                results[key] = _combine(due[key], [theirs[key] for theirs in reports if key in theirs])
                internals.set_computed(due[key], results[key])
            if wanted := [result for key, result in results.items() if due[key] is until]:
                return wanted[0]
        return None

    def end_epoch(self) -> None:
        """Update the list of workers before torchmetrics run their own collectives, which need to know who is there."""
        run = self._run
        logged = internals.uncomputed_values(run.trainer, only_at_end=False)
        logs_torchmetrics = any(not value.is_tensor for _, value in logged)
        if logs_torchmetrics or (run.trainer.validating and _has_torchmetrics(run.module)):
            run.collectives.gather_values("the end of an epoch", None, "any")
            run.update_members()

    def _due(self) -> dict[str, Any]:
        """Return the epoch values that were logged with `sync_dist=True` and have yet to be reduced, by key."""
        values = internals.uncomputed_values(self._run.trainer, only_at_end=True)
        return {key: metric for key, metric in values if metric.is_tensor and _is_synced(metric)}


class _Sync:
    """The function with which Lightning reduces one logged value."""

    def __init__(self, logs: Logs) -> None:
        self._logs = logs
        self.result: Tensor | None = None  # the finished mean, kept between Lightning's two calls for it

    def __call__(self, value: Tensor, reduce_op: Any = None, group: Any = None) -> Tensor:
        return self._logs.sync(self, value, reduce_op)

    def __eq__(self, other: object) -> bool:
        # Lightning refuses a value that is logged with different arguments than before.
        return isinstance(other, _Sync)

    __hash__ = object.__hash__


def _is_synced(metric: Any) -> bool:
    sync = metric.meta.sync
    return isinstance(sync.fn, _Sync) and sync.should and not sync.rank_zero_only


def _has_torchmetrics(module: torch.nn.Module) -> bool:
    return any(isinstance(layer, Metric) for layer in module.modules())


def _combine(metric: Any, parts: list[list[float]]) -> Tensor:
    """Return a metric's reduced value; `parts` holds each worker's value and number of samples."""
    values, samples = torch.tensor(parts, dtype=torch.float64, device="cpu").T
    if metric.meta.is_mean_reduction:
        result = values.sum() / samples.sum()
    else:
        result = combine_values(values, metric.meta.sync.op)
    return result.to(metric.value)
