"""Saves and removes the checkpoints of a run. `format.py` describes what they hold.

All workers meet (`agreement.py`), each writes its shard if there are shards, and then one
worker writes the file.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from lightning_decgan.compat.lightning_api import rank_zero_warn
from lightning_decgan.launch.activity import Activity
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import best_model, own_files, own_state, site_filter
from lightning_decgan.strategy.checkpoints import format as stored
from lightning_decgan.strategy.checkpoints.agreement import Agreement, agree, is_catching_up
from lightning_decgan.strategy.checkpoints.catalog import Catalog, Record, renamed
from lightning_decgan.strategy.checkpoints.disk_tasks import DiskTasks
from lightning_decgan.strategy.checkpoints.each_machine import save_on_each_machine
from lightning_decgan.strategy.checkpoints.loading import Loader
from lightning_decgan.strategy.checkpoints.shard import make_shard
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.utils.files import stamp_of
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")


class Checkpoints:
    """Saves and removes the checkpoints of a run.

    A new checkpoint may still be in the operating system's cache when training continues. A background thread waits
    until it is on disk, and only then removes older ones, so that a power cut cannot destroy both. An older one stays
    if its successor was not saved, or lies on another disk.

    Attributes:
        written: the host name and the path of the last checkpoint.
        last_saved: the path, as the script knows it, and the step of this `fit`'s last checkpoint.
        catalog: the files so far.
        loader: loads them.
    """

    def __init__(self, run: Run, files: Files, evaluations: Evaluations) -> None:
        self._run, self._files, self._evaluations = run, files, evaluations
        self.written: list[str] = []
        self.last_saved: tuple[str, int] | None = None
        self.catalog, self._tasks = Catalog(run, files), DiskTasks(run)
        self.loader = Loader(run, files, self.catalog, self._tasks)
        self._together: Agreement | None = None
        self._lacks_newest = False  # whether the checkpoint that the script has last asked for is not on this disk
        self._removed: set[str] = set()  # removed checkpoints whose shards other machines have yet to remove
        self._has_warned = False  # whether the user was warned of objects that torch does not load by default
        self._has_warned_of_shards = False

    @property
    def elsewhere(self) -> str | None:
        """The last checkpoint as MACHINE:FILE, in a run that others can join, where another worker may write it."""
        return ":".join(self.written) if self.written and self._run.settings.plan.may_join else None

    def save(self, original: Callable[..., None], filepath: str | Path, *args: Any, **kwargs: Any) -> None:
        """Replace `Trainer.save_checkpoint`: meet the others, and call the original while the model holds the mean.

        Some code bypasses this. MLflow's `autolog`, for example, calls the strategy directly on the main worker alone.
        """
        if not self._run.is_connected:
            original(filepath, *args, **kwargs)
            return
        run, engine = self._run, self._run.engine
        if run.is_outside and run.stage is Stage.TRAINING:  # a worker that is joining leaves this to those that train
            self._lacks_newest = True
            return
        with run.world.among(run.world.participants):
            together = agree(run, self._evaluations, filepath)
            if self._is_spoilt(together):
                _log.warning("%s is not saved, as the weights here lack training that its step counts", filepath)
                self._lacks_newest = True
                return
            holding = engine.consensus.applied() if engine and together and together.has_mean else nullcontext()
            # A hook may save another checkpoint meanwhile. `changed` restores this one's agreement after that.
            with holding, changed(self, _together=together):
                original(filepath, *args, **kwargs)

    def _is_spoilt(self, together: Agreement | None) -> bool:
        """Whether the weights for a checkpoint are stale, or an error has interrupted a collective that writes them."""
        run = self._run
        if together is not None:
            return together.is_stale
        if run.engine is not None and run.trainer.interrupted and not run.engine.group.has_sound_weights():
            return True
        return is_catching_up(run)

    def save_alone(self, path: str, is_last: bool = True) -> str:
        """Save this worker's state without meeting the others, wait until it is on disk, and return the file.

        With `is_last=False` it is an additional file, and the run's last checkpoint stays the one that it was.
        """
        before, lacks_newest = (self.written, self.last_saved), self._lacks_newest
        with self._run.world.solo(), changed(self, _together=None):
            self.write(internals.dump_checkpoint(self._run.trainer), path, None)
        self.finish()
        self._lacks_newest = lacks_newest
        if is_last:
            self.written = []  # it is not elsewhere
        else:
            self.written, self.last_saved = before
        return self.catalog.saved_as[path]

    def state_dict(self, own: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the average model's state dict if the workers have taken it and it is current, otherwise `own()`."""
        engine = self._run.engine
        if engine is None:
            return own()
        has_mean = self._together.has_mean if self._together else engine.consensus.is_recent()
        if not has_mean:
            return own()
        average = engine.consensus.state_dict(self._run.module)
        if self._together:
            self._together.average = average
        return average

    def write(self, checkpoint: dict[str, Any], path: str | Path, storage_options: Any) -> None:
        """Write the checkpoint file and, for a run that can resume bit for bit, each worker's shard."""
        self.finish()  # a pending task may be about to remove an older checkpoint of this name
        run, together = self._run, self._together
        self._lacks_newest = True
        checkpoint = stored.with_plain_settings(checkpoint)
        if run.is_connected and run.settings.data is None and run.sites.may_differ:
            checkpoint[own_state.SITES_KEY] = True
        named = renamed(path, together.name) if together else path
        # Lightning finds the checkpoint of a requeued job by its exact name, so that one gets no suffix.
        place = self._files.on_this_machine if os.path.basename(named).startswith("hpc_ckpt_") else self._files.place
        file = self.catalog.saved_as[str(path)] = place(named)
        mark = together.mark if together else ""
        self.catalog.records[file] = Record(file, self._step, mark, shards=self.catalog[file].shards)
        self._removed.discard(renamed(path, file))  # the file exists again

        def write() -> None:
            self.catalog.make_way(file)
            self._plugin.save_checkpoint(checkpoint, file, storage_options=storage_options)

        with Activity(f"saving {os.path.basename(path)}"):
            if together is None:
                self._write_alone(checkpoint, file, write)
            else:
                self._write_together(checkpoint, file, write, together, storage_options)
        if run.stage is not Stage.SETUP:  # a Tuner's checkpoints are temporary
            self.last_saved = str(path), self._step

    def _write_alone(self, checkpoint: dict[str, Any], file: str, write: Callable[[], None]) -> None:
        """Write a checkpoint for which the workers have not met, if this worker is the one that writes."""
        run = self._run
        self.written = [run.directory.endpoint.host, file] if run.is_connected else []
        # A worker on its way to a later `fit` saves for itself, as the script may read the file.
        if self._is_in_charge_of(file) or (run.is_outside and run.stage is None and _is_missing(file)):
            write()
            self._note_on_disk(checkpoint, file)
            self._finish_own_file(checkpoint, file, [])
            # The checkpoint that this one replaced may have had shards.
            self._remove_shards(file, self._replace_shards(file, []))

    def _write_together(
        self, checkpoint: dict[str, Any], file: str, write: Callable[[], None], together: Agreement, options: Any
    ) -> None:
        """Write the shards and then the file, with the plugin's storage `options`. All workers must call this."""
        run, record = self._run, self.catalog[file]
        collectives, is_after_fit = run.collectives, run.trainer.state.finished
        # All workers have met, so a worker that is lost from here on has died. The others save without it, even after
        # `fit`.
        with changed(collectives, outlive_losses=collectives.outlive_losses or is_after_fit):
            shards, make_manifest = self._write_shards(checkpoint, file, together, options)
            outdated = self._replace_shards(file, shards) if run.directory.is_first_of_machine else []
            names = [shard["file"] for shard in shards]
            # Other machines may get the file. A run that can resume bit for bit has the whole state in its shards.
            if len(run.world.workers) > 1:
                site_filter.leave_out_local_state(checkpoint)

            def write_file() -> None:
                try:
                    if make_manifest is not None:
                        checkpoint[stored.MANIFEST_KEY] = make_manifest()
                    write()
                    self._note_on_disk(checkpoint, file)
                    if make_manifest is not None or outdated:  # all workers are about to remove the older shards
                        internals.wait_until_written(self._plugin)
                except Exception:  # the disk may be full
                    stored.remove_shards(file, names, self._plugin)
                    raise

            if self._let_one_write(file, shards[0]["worker"] if shards else run.world.workers[0], write_file):
                self._note_on_disk(checkpoint, file)
            if run.settings.plan.may_join and is_after_fit:  # the script saves its final model
                internals.wait_until_written(self._plugin)
                save_on_each_machine(run.connection, file, self._step, write, self._plugin)
                own_files.remember(file)
                record.own_copy_stamp = stamp_of(file)
        if self._is_in_charge_of(file):
            self._finish_own_file(checkpoint, file, names)
        elif run.directory.is_first_of_machine:
            self._tasks.add(partial(stored.flush, file, names, with_file=True))
        if together.has_mean and not record.is_here and run.settings.plan.may_join:
            record.see_weights(checkpoint)
        self._remove_shards(file, outdated)

    def _replace_shards(self, file: str, shards: list[dict[str, Any]]) -> list[str]:
        """Record that these are a checkpoint's shards from now on, and return the names of all others.

        Call this before the next checkpoint of this name is saved, and not in the background.
        """
        record = self.catalog[file]
        outdated = {*record.shards, *stored.other_shards(file, shards)}
        record.shards = [shard["file"] for shard in shards]
        return sorted(outdated - {*record.shards})

    def _remove_shards(self, file: str, names: list[str]) -> None:
        if names:
            self._tasks.add(partial(stored.remove_shards, file, names, self._plugin))

    def _let_one_write(self, file: str, writer: int, write: Callable[[], None]) -> bool:
        """Call `write` on the writer, or if that is lost meanwhile, on the first remaining worker. All must call this.

        Returns:
            Whether another worker has written the file to this worker's disk.
        """
        run = self._run
        while True:
            if run.worker == writer:
                write()
            own_host = run.directory.endpoint.host
            locations = self.wait_for_all([own_host, "" if self.catalog.is_private else file, stamp_of(file)])
            if writer in locations:  # a collective has decided this, so all workers leave the loop together
                break
            writer = min(locations)
        host, its_file, stamp = locations[writer]
        self.written, self.catalog[file].writer = [host, its_file or os.path.basename(file)], writer
        is_on_this_disk = (bool(stamp) and stamp == stamp_of(file)) or ("://" in file and file == its_file)
        return writer != run.worker and is_on_this_disk

    def _finish_own_file(self, checkpoint: dict[str, Any], file: str, shards: list[str]) -> None:
        """Record a file that this worker has written, and bring it to the disk in the background."""
        record = self.catalog[file]
        record.is_here = True
        if self._run.settings.plan.may_join:
            record.see_weights(checkpoint)
        # This is queued first: nothing older may be removed before the file is written.
        self._tasks.add(partial(internals.wait_until_written, self._plugin))
        self._tasks.add(partial(own_files.remember, file))
        self._tasks.add(partial(stored.flush, file, shards, with_file=True))
        if "optimizer_states" in checkpoint:
            self._tasks.add(partial(self._warn_of_unsafe_objects, file))

    @property
    def _step(self) -> int:
        return self._run.engine.steps if self._run.engine else 0

    def _note_on_disk(self, checkpoint: dict[str, Any], file: str) -> None:
        """Record that this machine has a new checkpoint, also for `decgan run`."""
        self._lacks_newest = False
        if self._run.stage is not Stage.SETUP:
            can_resume = "optimizer_states" in checkpoint and not is_catching_up(self._run)
            self._run.launcher.journal.note_checkpoint(file, self._step, can_resume)

    @property
    def _plugin(self) -> Any:
        return self._run.trainer.strategy.checkpoint_io

    def _is_in_charge_of(self, file: str) -> bool:
        """Whether this worker wrote the file or, if the writer is unknown or gone, is the first worker."""
        if (writer := self.catalog[file].writer) is not None and writer in self._run.world.workers:
            return writer == self._run.worker
        return self._run.trainer.is_global_zero

    def _write_shards(
        self, checkpoint: dict[str, Any], file: str, together: Agreement, storage_options: Any
    ) -> tuple[list[dict[str, Any]], Callable[[], dict[str, Any]] | None]:
        """Write this worker's shard, if the checkpoint can resume bit for bit. All workers must call this.

        Under DDP only the first worker needs to write. So if any worker cannot, the checkpoint gets no shards.

        Returns:
            The manifest's entries for all workers, and a function that makes the manifest, or None without shards.
        """
        run, engine = self._run, self._run.engine
        if engine is None or "optimizer_states" not in checkpoint or not engine.plan.has_shards:
            return [], None
        if run.trainer.world_size == 1:  # a single worker's shard goes into the manifest instead of a file of its own
            only_shard = make_shard(run, self._evaluations, checkpoint, together.average)
            del only_shard["checkpoint"]  # the file already holds this
            return [], partial(stored.make_manifest, checkpoint["state_dict"], [], only_shard)
        entry = stored.shard_entry(run.worker, together.mark)
        save = partial(stored.save_and_wait, self._plugin, storage_options=storage_options)
        problem = ""
        try:
            with engine.consensus.own_values():
                shard = make_shard(run, self._evaluations, checkpoint, together.average)
                if not stored.is_plain(self._plugin):
                    shard = stored.as_checkpoint(shard)
                stored.write_shard(file, entry, shard, save)
            own_files.remember(stored.shard_path(file, entry))
        except Exception as error:  # the others wait for this worker and must learn of the error
            problem = f"{type(error).__name__}: {error}"
        problems = self.wait_for_all(problem)
        label = self._run.directory.label if self._run.is_connected else "worker {}".format
        if failed := [f"{label(other)}: {text}" for other, text in problems.items() if text]:
            with suppress(Exception):  # what has stopped the writing may stop this too
                stored.remove_shards(file, [entry["file"]], self._plugin)
            self._warn_of_missing_shards(file, failed)
            return [], None
        entries = [stored.shard_entry(worker, together.mark) for worker in problems]
        return entries, partial(stored.make_manifest, checkpoint["state_dict"], entries)

    def _warn_of_missing_shards(self, file: str, problems: list[str]) -> None:
        if not self._has_warned_of_shards:
            self._has_warned_of_shards = True
            rank_zero_warn(
                f"checkpoint {file} is saved without the workers' own states, as not all could write theirs"
                f" ({'; '.join(problems)}). Such a checkpoint resumes from the average model, and not bit for bit. For"
                " that, let every machine write to its folder"
            )

    def _warn_of_unsafe_objects(self, file: str) -> None:
        if not self._has_warned and (advice := stored.explain_unsafe(file)):
            self._has_warned = True
            rank_zero_warn(advice)

    def wait_for_all(self, news: Any = None) -> dict[int, Any]:
        """Wait for all workers and return each one's `news`.

        The workers also learn which checkpoints the first worker has removed, and remove the shards on their machines.
        """
        run = self._run
        has_shards = run.settings.plan.has_shards  # a run with sites has none
        reports = run.gather_values([run.worker, news, [*self._removed] if has_shards else []], "save_checkpoint")
        self._removed.clear()
        if has_shards and run.directory.is_first_of_machine:
            _, _, removed_by_first = reports[0]
            for path in map(self._files.on_this_machine, removed_by_first):
                self._remove_shards(path, self._replace_shards(path, []))
        return {worker: their_news for worker, their_news, _ in reports}

    def remove(self, path: str | Path) -> None:
        """Remove a checkpoint. Its shards on other machines are removed when all workers next meet."""
        if self._run.settings.data == "own" and not self.catalog.is_own(str(path)):
            return  # a callback has this name from another site
        file = self.catalog.saved_as.pop(str(path), self._files.place(path))
        # With per-worker metrics, other workers may disagree about keeping the file.
        if self._is_in_charge_of(file) and not self._lacks_newest:
            self._tasks.add(partial(self._plugin.remove_checkpoint, file))
            self._remove_shards(file, self._replace_shards(file, []))
            self._removed.add(renamed(path, file))
        self.catalog.records.pop(file, None)

    def finish(self) -> None:
        """Wait until what was saved is on disk, and what was removed is gone."""
        self._tasks.finish()

    def resume(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Replace Lightning's `resume_start`, which every `fit` calls before it trains."""
        if self._run.is_fitting:
            self.last_saved = None
        self.loader.resume(original, *args, **kwargs)

    def bring_to_first(self) -> None:
        """Give the first worker the kept checkpoints of other machines. All workers must call this."""
        self.finish()
        best_model.bring_to_first(self._run, self.catalog)


def _is_missing(file: str) -> bool:
    return "://" not in file and not stamp_of(file)
