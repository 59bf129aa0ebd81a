"""Keeps a worker that `decgan run` has started again from setting its run back.

If other workers still train, the worker copies their state. If none does, it must load a checkpoint that the
interrupted training has written. Otherwise the command ends, before the script can overwrite what it has saved.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from typing import NoReturn

from lightning_decgan.launch.exits import BAD_INPUT
from lightning_decgan.launch.journal import Journal, Note, Training

_log = logging.getLogger("lightning_decgan")

_NOTE_SECONDS = 1.0  # between two records of the step


class Restart:
    """Records this worker's progress in the journal, and checks where it goes on if it replaces a dead worker.

    Attributes:
        on_give_up: tells the workers that wait for this one that the run will not go on.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._interrupted = journal.training()  # None in the command's first workers, and after the first batch
        self._number = self._interrupted.number if self._interrupted else 0  # of this worker's current training
        self._has_begun = self._is_alone = self._has_resumed = False
        self._noted_at = -math.inf
        self.on_give_up: Callable[[], object] = bool

    @property
    def must_resume(self) -> bool:
        """Whether the training so far is lost unless this worker loads a checkpoint."""
        training = self._interrupted
        has_trained = training is not None and bool(training.number or training.step)
        return has_trained and self._is_alone and not self._has_resumed

    def note_alone(self) -> None:
        """Record that this worker has found no run to join, and has begun one."""
        self._is_alone = True

    def own_checkpoint(self) -> str | None:
        """Return the checkpoint from which the interrupted training can go on, if there is one.

        A restarted script may repeat or skip the trainings that it had finished. So a checkpoint is only known to fit
        if it is from the first training.
        """
        if self._interrupted is None or self._interrupted.number:
            return None
        saved = self._journal.newest(to_resume=True)
        return saved.path if saved else None

    def choose(self, scripts_path: str | None) -> str:
        """Return the checkpoint that a Trainer resumes in place of `scripts_path`, or end the command."""
        path = self.own_checkpoint()
        # Another machine may have written a newer checkpoint to a shared folder.
        if scripts_path and self._is_recent(scripts_path) and (not path or _modified(scripts_path) > _modified(path)):
            path = scripts_path
        if path is None:
            if self._interrupted and self._interrupted.number:
                self.give_up("the script trains several times, and does not resume the interrupted training by itself")
            self.give_up(
                "this machine has no checkpoint of this run with the optimizers' state. To have one next time, give the"
                " Trainer a ModelCheckpoint that saves often enough, without save_weights_only"
            )
        self._has_resumed = True
        _log.warning("no other worker has the run's state, so this worker resumes from %s", path)
        return path

    def note_loaded(self, path: str) -> None:
        """Record that the script has loaded a checkpoint by itself."""
        self._has_resumed |= self._is_recent(path)

    def _is_recent(self, path: str) -> bool:
        """Whether a file was written during the interrupted training."""
        if self._interrupted is None:
            return False
        is_listed = any(saved.path in (path, os.path.abspath(path)) for saved in self._journal.checkpoints())
        return is_listed or _modified(path) > self._interrupted.began

    def note_begin(self) -> None:
        """Record that the script begins a training."""
        self._journal.remove(Note.OVER)
        self._number += self._has_begun
        self._has_begun, self._noted_at = True, -math.inf
        latest = self._journal.training()
        if latest is None or latest.number < self._number:
            self._journal.note_training(Training(self._number, time.time()))

    def note_end(self) -> None:
        """Record that a training has finished, so that no worker is restarted."""
        self._journal.add(Note.OVER)
        self._has_begun = True  # a training that was resumed after its last batch has never begun
        if self._has_resumed:
            self._interrupted = None

    def note_batch(self, step: int) -> None:
        """Record the step after a batch. After a restart, log what is lost, or end the command if everything is."""
        if (interrupted := self._interrupted) is not None:
            if self.must_resume and step <= (interrupted.first_step or 1):
                self.give_up(
                    "the script has loaded nothing that this run has saved. Let it load its newest checkpoint when it"
                    " starts, with node.load_state_dict or fabric.load"
                )
            # A Fabric loop that counts its own steps begins at step 1 even if it has resumed.
            if self._is_alone and step > 1:
                text = "the run goes on with step %d; it had reached at least step %d before the restart"
                _log.warning(text, step, max(interrupted.step, step - 1))
            elif self._is_alone and self._has_resumed:
                _log.warning("the run goes on from the script's checkpoint; what was trained after that is lost")
            self._interrupted = None
        if time.perf_counter() - self._noted_at >= _NOTE_SECONDS:
            self._noted_at = time.perf_counter()
            if not self._journal.has(Note.TRAINED):  # from now on, `decgan run` restarts a worker that fails
                self._journal.add(Note.TRAINED)
            training = self._journal.training()
            if training is not None and training.number == self._number:
                first_step = step if training.first_step is None else training.first_step
                self._journal.note_training(training._replace(first_step=first_step, step=step))

    def give_up(self, reason: str) -> NoReturn:
        """End the command, and say why the training cannot go on."""
        assert self._interrupted is not None
        _log.error(
            "the run had reached at least step %d, and no other worker can be reached that has its state. It ends here"
            " rather than begin again, because %s. If other machines may still train, start this command again with"
            " the old key (DECGAN_KEY=KEY decgan run ...)",
            self._interrupted.step,
            reason.rstrip("."),
        )
        self._journal.add(Note.GIVEN_UP)
        self.on_give_up()
        raise SystemExit(BAD_INPUT)


def _modified(path: str) -> float:
    """Return when a local file was written, or minus infinity if there is none."""
    try:
        return os.path.getmtime(os.path.expanduser(path))
    except OSError:
        return -math.inf
