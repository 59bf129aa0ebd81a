"""Leaves a checkpoint on each machine of `decgan run` when the training ends there, or when the machine leaves.

Only one machine writes the script's checkpoints. Sending one may take minutes, so each machine writes its own model,
with its own hyperparameters and state.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor

from lightning_decgan.compat.lightning_api import ModelCheckpoint
from lightning_decgan.peers import RunEnded, WorkerLost
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import best_model
from lightning_decgan.strategy.checkpoints.agreement import is_catching_up
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.hooks import has_hook
from lightning_decgan.utils.locks import try_lock

_log = logging.getLogger("lightning_decgan")


class OwnModel:
    """Saves this machine's last model of one `fit`. Under other launchers than `decgan run` it does nothing.

    Attributes:
        path: where to save it, if each worker has a folder of its own. By default one worker of the machine saves it
            beside the script's checkpoints, and none if the script saves no checkpoints.
    """

    def __init__(self, run: Run, checkpoints: Checkpoints) -> None:
        self._run, self._checkpoints = run, checkpoints
        self._launcher, self._is_needed = run.launcher, run.settings.plan.may_join
        self.path: str | None = None
        self._has_trained = False
        self._before_validation: dict[Tensor, Tensor] = {}

    def note_step(self) -> None:
        """Record that this worker trains, so that its model is worth saving."""
        self._has_trained = True

    @contextmanager
    def validating(self) -> Iterator[None]:
        """Keep a copy of the trained weights during a validation whose hooks may swap in others, such as an EMA."""
        trainer = self._run.trainer
        modules = internals.averaged_modules(trainer)
        may_swap = len(modules) > 1 or has_hook(trainer, "on_validation_start", "on_validation_epoch_start")
        may_save = self._run.may_requeue or (self._is_needed and (self.path or self._folder()))
        if may_swap and may_save:
            trained = (weight for module in modules for weight in module.parameters() if weight.requires_grad)
            self._before_validation = {weight: weight.detach().to("cpu", copy=True) for weight in trained}
        yield
        self._before_validation = {}  # after an exception, `save_on_leaving` needs the copy

    @contextmanager
    def holding_trained_weights(self) -> Iterator[None]:
        """Within the block, give the model the weights that it had before a validation whose hooks may swap them."""
        swapped_in = {weight: weight.detach().to("cpu", copy=True) for weight in self._before_validation}
        _assign(self._before_validation)
        try:
            yield
        finally:
            _assign(swapped_in)

    def save_at_end(self) -> None:
        """Save the final model, unless the run's last checkpoint is on this machine. All workers must call this."""
        if not self._is_needed:
            return
        is_first = self._run.world.is_first
        if self.path is not None:
            if not is_first and self._run.trainer.checkpoint_callbacks:
                self._checkpoints.save_alone(self.path)
            return
        if self._run.directory.is_first_of_command:
            if self._checkpoints.last_saved is not None:
                _, step = self._checkpoints.last_saved
                self._save_unless_there(step)
            elif not is_first and any(saver.best_model_path for saver in self._savers()):
                self._save_unless_there(0)  # all checkpoints were written before this worker joined
        self._checkpoints.finish()
        best_model.bring_to_each_machine(self._run, self._checkpoints.catalog, self._newest_here)

    def _newest_here(self) -> str:
        """Return this machine's newest checkpoint. If it has none, save one."""
        if self._launcher.journal.newest() is None:
            self._save_unless_there(self._run.engine.steps if self._run.engine else 0)
        newest = self._launcher.journal.newest()
        return newest.path if newest else ""

    def save_on_leaving(self, error: BaseException) -> None:
        """Save this worker's model if it leaves in good order, or if the script asks for that after any error."""
        engine, world = self._run.engine, self._run.world
        savers = [each for each in best_model.savers_of(self._run.trainer) if getattr(each, "save_on_exception", False)]
        if engine is not None and len(world.workers) + len(engine.roster.lost) > 1:
            for saver in savers:  # it is about to save one worker's own model, which may be worse than a mean
                self._checkpoints.catalog.protect([saver.last_model_path, saver.best_model_path, *saver.best_k_models])
        is_signal = isinstance(error, SystemExit) and self._run.trainer.received_sigterm
        is_leaving = is_signal or isinstance(error, KeyboardInterrupt | RunEnded | WorkerLost)
        is_leaving |= bool(savers) and not world.is_first  # Lightning saves only on rank 0
        if not self._is_needed or engine is None or not (is_leaving and self._has_trained):
            return
        if not engine.group.has_sound_weights():
            _log.warning("this machine does not save its model, which an unfinished collective may have spoilt")
            return
        engine.abort_batch()  # a group may break within a step, whose learning rates are scaled
        if self._before_validation:
            engine.consensus.restore()
            engine.consensus.forget()
            _assign(self._before_validation)
        self._save_unless_there(engine.steps)

    def _save_unless_there(self, step: int) -> None:
        """Save a checkpoint, unless this machine has one of `step` or later."""
        try:
            if self.path is not None:
                self._checkpoints.save_alone(self.path)
            elif folder := self._folder():
                journal = self._launcher.journal
                with try_lock(journal.folder / "saving") as is_free:  # otherwise another worker is saving just now
                    newest = journal.checkpoints()[:1]
                    if is_free and not any(saved.step >= step for saved in newest):
                        self._checkpoints.save_alone(os.path.join(folder, self._name()))
        except Exception as error:  # the script has not asked for this file, and must go on without it
            _log.error("this machine could not save its model: %s: %s", type(error).__name__, error)

    def _savers(self) -> list[ModelCheckpoint]:
        return [saver for saver in best_model.savers_of(self._run.trainer) if saver.save_top_k or saver.save_last]

    def _folder(self) -> str | None:
        """Return the folder of the script's checkpoints, or None if it saves none."""
        folders = [str(saver.dirpath) for saver in self._savers() if saver.dirpath]
        if self._checkpoints.last_saved is not None:
            path, _ = self._checkpoints.last_saved
            folders.append(os.path.dirname(path) or os.curdir)
        if self._run.trainer.interrupted and self._run.world.is_after_training:
            folders.append(self._run.trainer.default_root_dir)  # the script may have been about to save after `fit`
        return next(iter(folders), None)

    def _name(self) -> str:
        """Return a file name that no other machine or training uses, and that `ckpt_path="last"` finds.

        The weights of a joining worker may be older than the run's checkpoints, so "last" must not find those.
        """
        journal = self._launcher.journal
        training = journal.training()
        token = hashlib.sha256(repr((journal.folder, training and training.number)).encode()).hexdigest()[:6]
        saver = next(iter(self._savers()), ModelCheckpoint)
        is_apart = self._run.is_outside or is_catching_up(self._run)
        return f"{'apart' if is_apart else saver.CHECKPOINT_NAME_LAST}-{token}{saver.FILE_EXTENSION}"


def _assign(values_by_weight: dict[Tensor, Tensor]) -> None:
    for weight, values in values_by_weight.items():
        weight.data.copy_(values)
