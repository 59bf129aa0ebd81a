"""How a fit begins and ends: errors before it, waits, and what it leaves behind."""

import contextlib
import copy
import os
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.programs import modules
from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import (
    Classifier,
    Pull,
    gathered,
    gossip_trainer,
    images,
    trainer,
)


class Unfinished(Classifier):
    def configure_callbacks(self) -> Any:
        raise NotImplementedError


@program(Setting.SCRIPT)
def another_try_after_an_error(folder: Path) -> None:
    """This is a script's first program, as whoever starts the processes looks after them then."""
    with contextlib.suppress(NotImplementedError):  # before the workers meet
        trainer().fit(Unfinished(), images())
    with contextlib.suppress(FileNotFoundError):
        trainer().fit(Classifier(), images(), ckpt_path=folder / "missing.ckpt")
    trainer().fit(Classifier(), images())


class WorksAlone(Classifier):
    def on_train_epoch_end(self) -> None:
        if self.global_rank == 0:
            time.sleep(3)


@program(Setting.SCRIPT)
def worker_0_works_alone_while_the_other_waits(folder: Path) -> None:
    trainer(max_epochs=2).fit(WorksAlone(), images(16))


@program(Setting.SCRIPT)
def environment_and_threads_are_as_before(folder: Path) -> None:
    before, threads = dict(os.environ), threading.active_count()
    trainer().fit(Classifier(), images())
    changed = {name for name in before.keys() | os.environ.keys() if before.get(name) != os.environ.get(name)}
    assert not changed, changed
    assert threading.active_count() <= threads


@program(Setting.SCRIPT)
def trainer_is_copied_after_fit(folder: Path) -> None:
    run = trainer(enable_checkpointing=True, default_root_dir=folder / "copied")
    run.fit(Classifier(), images())
    copied = copy.deepcopy(run)
    assert copied.callback_metrics.keys() == run.callback_metrics.keys()
    copy.deepcopy(run.callbacks)


@program(Setting.ROUNDS)
def weights_that_are_not_finite_are_refused_with_their_name(folder):
    model = modules.Regression()
    model.net.bias.data[1] = float("nan")
    with pytest.raises(ValueError, match="finite") as caught:
        gossip_trainer({}, max_epochs=1).fit(model)
    expect(str(caught.value), "parameter 'net.bias' must be finite before training, found 1 values that are not")


@program(Setting.FIRST_IS_SLOWER, Setting.SECOND_IS_SLOWER)
def time_limits(folder):
    saver = pl.callbacks.ModelCheckpoint(folder, train_time_interval=timedelta(seconds=1), save_top_k=-1)
    model = Pull().fit(max_time=timedelta(seconds=2), max_epochs=-1, callbacks=[saver], enable_checkpointing=True)
    expect((len({*gathered(model.global_step)}), any(folder.glob("*.ckpt")), "wait" in model.said), (1, True, False))
