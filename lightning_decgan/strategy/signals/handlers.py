"""Wraps the signal handlers that Lightning sets for a `fit`."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType

from torch.utils.data._utils.signal_handling import _set_SIGCHLD_handler

from lightning_decgan.compat.lightning_api import SLURMEnvironment
from lightning_decgan.compat.patches import patch_signal
from lightning_decgan.launch.description import ENDING_SIGNALS
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.signals.leaving import Leaving
from lightning_decgan.strategy.signals.requeue import Requeue


def wrap_signal_handlers(run: Run) -> None:
    """Wrap Lightning's signal handlers. Call this after Lightning has set them; it restores the old ones at the end.

    Lightning's SIGTERM handler broadcasts, which never returns once a worker has died, so the wrapper keeps that
    broadcast local. `leaving.py` and `requeue.py` describe the rest.
    """
    if threading.current_thread() is not threading.main_thread():  # no other thread may set signal handlers
        return
    world = run.world
    leaving = Leaving(run) if run.settings.plan.may_join else None

    def note_sigterm(handler: Callable[..., None], number: int, frame: FrameType | None) -> None:
        if not (leaving and leaving.is_asked):  # `Leaving` repeats the signal
            with world.echoing():
                handler(number, frame)
        if leaving:
            leaving.see_signal(frame)

    patch_signal(signal.SIGTERM, note_sigterm)
    run.until_return.enter_context(run.connection.interrupted_by(run.check_signal))
    # Under `decgan run` the strategy has another environment, but Lightning's handlers follow this one.
    environment = run.trainer._accelerator_connector.cluster_environment
    if isinstance(environment, SLURMEnvironment) and environment.auto_requeue and environment.requeue_signal:
        number = environment.requeue_signal
        if callable(handler := signal.getsignal(number)):
            run.until_return.enter_context(Requeue(run, number, handler).listening())
    if leaving and hasattr(signal, "SIGCHLD"):  # Windows signals no group of processes
        _set_SIGCHLD_handler()  # torch would set it with the first loader process
        patch_signal(signal.SIGCHLD, leaving.see_child_end)
        run.until_return.push(leaving.see_error)
        for other in ENDING_SIGNALS:
            if signal.getsignal(other) in (signal.SIG_DFL, signal.default_int_handler):
                signal.signal(other, leaving.see_other_signal)
