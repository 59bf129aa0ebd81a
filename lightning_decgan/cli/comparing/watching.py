"""Watches each process of a compared script from its import of torch on. `strategy/autoload.py` calls this module."""

from __future__ import annotations

import itertools
import logging
import os
import warnings
from contextlib import suppress
from functools import cache
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from lightning_decgan.cli.comparing.job import Job

_HAS_TRAINER = "DECGAN_COMPARE_HAS_TRAINER"  # a variable, so that the script's child processes know it too
_MOST_STEPS_WITHOUT_TRAINER = 5


@cache
def watch() -> RemovableHandle:
    """Pass this process's warnings on to the command, and refuse a script that trains without a Trainer.

    Returns:
        The hook that counts the steps of all optimizers.
    """
    job = Job.read()
    _pass_on_warnings(job)
    steps = itertools.count(1)

    def count_step(*_: Any) -> None:
        if _HAS_TRAINER not in os.environ and next(steps) > _MOST_STEPS_WITHOUT_TRAINER:
            job.refuse(
                "it trains without a Lightning Trainer. If it calls Trainer.fit later, create that Trainer before"
                " these steps"
            )

    return register_optimizer_step_post_hook(count_step)


def note_trainer() -> None:
    """Note that the script has made a Trainer, so that it may take any steps until it calls `fit`."""
    os.environ[_HAS_TRAINER] = "1"
    watch().remove()


def _pass_on_warnings(job: Job) -> None:
    """Use the hooks of `warnings` and `logging` that leave the script's own output as it is."""
    show_warning, make_record = warnings.showwarning, logging.getLogRecordFactory()

    def show_and_pass_on(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        job.add_warning(str(message))
        show_warning(message, *args, **kwargs)

    def make_and_pass_on(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if (record.levelno or 0) >= logging.WARNING:
            with suppress(Exception):  # the handler reports a message whose arguments do not fit
                job.add_warning(record.getMessage())
        return record

    warnings.showwarning = show_and_pass_on
    logging.setLogRecordFactory(make_and_pass_on)
