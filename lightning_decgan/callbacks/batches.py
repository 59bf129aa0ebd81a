"""Training batches as the measure of a run: how many there were, where to stop, and one progress bar over all of them.

`trainer.global_step` counts optimizer steps, which is two a batch for a GAN.
"""

from __future__ import annotations

import re
import shutil
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor

from lightning_decgan.compat.lightning_api import Callback, LightningModule, TQDMProgressBar, Trainer
from lightning_decgan.utils.checks import check_integer
from lightning_decgan.utils.terminal import COLUMNS, LINE_SECONDS, fitting

_BAR_COLUMNS = 58  # a bar with its counts and times


def training_batches(trainer: Trainer) -> int:
    """The batches of the run so far, over all epochs and across resumed runs; a slow worker has skipped some.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> training_batches(Trainer(logger=False, enable_checkpointing=False, accelerator="cpu", max_epochs=1))
        0
    """
    # `processed`, as `ready` is one ahead when a batch fails and `completed` one behind in on_train_batch_end
    total: Any = trainer.fit_loop.epoch_loop.batch_progress.total
    return int(total.processed)


class Every:
    """Tells when a run has passed a multiple of so many batches; a worker at its own pace may skip the very one.

    Example:
        >>> every = Every(10)
        >>> [batches for batches in (9, 10, 11, 19, 22, 23) if every.has_passed(batches)]
        [10, 22]
    """

    def __init__(self, batches: int) -> None:
        self._batches = batches
        self._last: int | None = None

    def has_passed(self, batches: int) -> bool:
        """Call this after each batch, with `training_batches`."""
        last, self._last = self._last, batches
        before = last if last is not None and last < batches else batches - 1  # a new or a resumed run
        return batches // self._batches > before // self._batches


def find_callback(trainer: Trainer, kind: type[Callback]) -> Any:
    """The first callback of a class that a Trainer has, or None."""
    callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]  # set by one of Trainer's parts
    return next((callback for callback in callbacks if isinstance(callback, kind)), None)


def gather_rows(trainer: Trainer, values: list[int] | list[float]) -> Tensor:
    """One row of equally many numbers from each worker; all must call it."""
    if hasattr(trainer.strategy, "gather_values"):  # of those who are there, as workers come and go
        return torch.tensor(trainer.strategy.gather_values(values), dtype=torch.float64, device="cpu")
    device = trainer.strategy.root_device
    # float32 would lose bytes above 16 million; MPS has no float64
    dtype = torch.float32 if device.type == "mps" else torch.float64
    table = torch.zeros(trainer.world_size, len(values), dtype=dtype, device="cpu")
    table[trainer.global_rank] = torch.tensor(values, dtype=dtype, device="cpu")
    return trainer.strategy.reduce(table.to(device), reduce_op="sum").cpu()


class StopAfterBatches(Callback):
    """Ends `fit` after so many training batches, with a last validation, whatever an epoch's length is.

    `Trainer(max_steps=...)` counts optimizer steps, so the same number means half the batches for a GAN. Give the
    Trainer `max_epochs=-1` and this callback the number of batches.

    Args:
        steps: batches a worker trains on, counted from the start of training, not from a resume.

    Example:
        >>> StopAfterBatches(steps=2000).steps
        2000
    """

    shared_attributes = ("same_for_all",)

    def __init__(self, steps: int) -> None:
        super().__init__()
        self.steps = check_integer("steps", steps, 1)

    @property
    def same_for_all(self) -> str:
        """What the gossip strategy compares between workers before they train."""
        return f"StopAfterBatches(steps={self.steps})"

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Lets a run that was resumed at its end do nothing more."""
        trainer.should_stop |= training_batches(trainer) >= self.steps

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        """Asks for the stop; Lightning validates once more before it ends the run."""
        trainer.should_stop |= training_batches(trainer) >= self.steps


class BatchProgressBar(TQDMProgressBar):
    """One bar from the first batch to the last, instead of a new bar for every epoch.

    A file or a pipe gets a plain line every ten seconds in its place.

    Args:
        steps: batches a worker trains on (as for `StopAfterBatches`).
        refresh_rate: batches between two updates of the bar.
        process_position: lines to leave free above the bar.

    Example:
        >>> BatchProgressBar(steps=2000, refresh_rate=10).steps
        2000
    """

    prints_lines = True  # also into a file, so `decgan run` adds no progress lines of its own

    def __init__(self, steps: int, refresh_rate: int = 10, process_position: int = 0) -> None:
        super().__init__(refresh_rate=refresh_rate, process_position=process_position)
        self.steps = check_integer("steps", steps, 1)
        self._began = 0, 0.0  # the batch and the time
        self._printed = 0.0  # the time of the last line

    @property
    def is_disabled(self) -> bool:
        """Whether no bars are drawn."""
        return super().is_disabled or not (sys.stdout.isatty() or "ipykernel" in sys.modules)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Opens the bar, at the batch where a resumed run goes on."""
        super().on_train_start(trainer, pl_module)
        self.train_progress_bar.total = self.steps
        self.train_progress_bar.initial = self.train_progress_bar.n = training_batches(trainer)
        self.train_progress_bar.set_description("Training")
        self._began = training_batches(trainer), time.perf_counter()

    def on_train_epoch_start(self, trainer: Trainer, *_: Any) -> None:
        """Keeps the bar where it is."""

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Keeps the bar where it is."""

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Moves the bar by batches trained, not by the index in the epoch."""
        batches = training_batches(trainer)
        if self._should_update(batches, self.steps):
            self.train_progress_bar.n = batches
            with suppress(BrokenPipeError):  # Ctrl-C has ended `tee` too
                if not self.is_disabled:
                    self.train_progress_bar.set_postfix(self.get_metrics(trainer, pl_module))
                elif batches == self.steps or time.perf_counter() - self._printed > LINE_SECONDS:
                    self._printed = time.perf_counter()
                    print(self._line(batches, self.get_metrics(trainer, pl_module)), flush=True)

    def _line(self, batches: int, metrics: Mapping[str, Any]) -> str:
        first, began = self._began
        seconds_left = (time.perf_counter() - began) / max(batches - first, 1) * max(self.steps - batches, 0)
        left = f"{timedelta(seconds=round(seconds_left))} left"
        return ", ".join(fitting([f"step {batches} of {self.steps}", left, *map(_shown, metrics.items())]))

    def print(self, *args: Any, sep: str = " ", **kwargs: Any) -> None:
        """Prints for `LightningModule.print`, which Lightning drops where there is no bar."""
        (print if self.is_disabled else super().print)(*args, sep=sep, **kwargs)

    def get_metrics(self, trainer: Trainer, pl_module: LightningModule) -> dict[str, int | str | float | dict]:
        """The metrics that fit beside the bar, with short names, and without Lightning's version number."""
        logged = super().get_metrics(trainer, pl_module)
        logged.pop("v_num", None)
        names = sorted(logged, key=lambda name: name.startswith("gossip/"))
        metrics = {re.sub(r"^fidelity/.*/(\w+)_distance$", r"\1", name): logged[name] for name in names}
        if self.is_disabled:
            return metrics
        # Lightning's bar pads each number to five characters.
        padded = {name: _shown((name, value)).ljust(len(f"{name}=0.000")) for name, value in metrics.items()}
        kept = fitting(padded.values(), max(shutil.get_terminal_size().columns, COLUMNS) - _BAR_COLUMNS)
        return {name: value for name, value in metrics.items() if padded[name] in kept}


def _shown(metric: tuple[str, Any]) -> str:
    name, value = metric
    return f"{name}={value:.3g}" if isinstance(value, int | float) else f"{name}={value}"
