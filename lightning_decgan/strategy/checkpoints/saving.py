"""Saves, loads and removes the checkpoints of a run. `format.py` describes what they hold.

There is one way to save: all workers meet, each writes its shard if there are shards, and then one worker writes the
file. The writer is the first worker. But if the workers decide not to average their models (`means.py`), the file holds
the writer's own model, so the writer is then the first one that has kept up with the run's steps and moving averages.
Callbacks may name a file after a metric that differs between workers; the first worker's name is then used.

Between sites with data of their own no path or file name is sent. Each worker uses its own, and the workers refer to a
checkpoint by a random token.
"""

from __future__ import annotations

import logging
import math
import os
import shutil
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from lightning_decgan.files import replaced, stamp_of
from lightning_decgan.lightning_api import ModelCheckpoint, rank_zero_info, rank_zero_warn
from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.protocols.busy import busy_with
from lightning_decgan.peers.protocols.world import Participants
from lightning_decgan.peers.rendezvous.open_run import OpenRun
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import format as stored
from lightning_decgan.strategy.checkpoints import own_files
from lightning_decgan.strategy.checkpoints.contents import Content
from lightning_decgan.strategy.checkpoints.each_machine import save_on_each_machine
from lightning_decgan.strategy.checkpoints.sending import StaysAtSite, at_hand
from lightning_decgan.strategy.evaluation import means
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run, Stage
from lightning_decgan.strategy.introspection.questions import find_asker
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.temporary import changed

_log = logging.getLogger("lightning_decgan")

_FURTHER_FILES_SECONDS = 60.0


@dataclass
class _Together:
    """What the workers have agreed on for a checkpoint that they save together.

    Attributes:
        name: the file name that this worker uses.
        mark: a random token that tells the shards from those of an older checkpoint of the same name.
        writer: the worker that writes the file, if it is still there by then.
        has_mean: whether the file gets the mean of all workers, or the writer's own model.
        average: the averaged state dict that Lightning was given for this checkpoint.
    """

    name: str
    mark: str
    writer: int
    has_mean: bool = True
    average: dict[str, Any] | None = None


class Checkpoints:
    """Saves, loads and removes the checkpoints of a run.

    A new checkpoint may still be in the operating system's cache when training continues. In a background thread, the
    first worker of each machine waits until it is on disk, and only then removes older ones, so that a power cut cannot
    destroy both.

    Attributes:
        written: the host name and the path of the last checkpoint.
        last_saved: the path, as the script knows it, and the step of this `fit`'s last checkpoint.
        restored: this worker's shard of the checkpoint that is resumed.
        rest_of_epoch: the samples that are left in the resumed checkpoint's epoch, if it lists them.
        contents: the model in each file, by its real path.
        same_model: the stamps of the files for which `best_model.py` has found the same model on all machines.
    """

    def __init__(self, run: Run, files: Files, evaluations: Evaluations) -> None:
        self._run, self._files, self._evaluations = run, files, evaluations
        self.written: list[str] = []
        self.last_saved: tuple[str, int] | None = None
        self._marks: dict[str, str] = {}  # the token of each file that the workers have saved together
        self._on_each_machine: dict[str, list[int]] = {}  # the stamps of the files that each machine has written itself
        self.restored: dict[str, Any] | None = None
        self.rest_of_epoch: dict[str, Any] | None = None
        self.contents: dict[str, Content] = {}
        self.same_model: dict[str, list[int]] = {}
        self._together: _Together | None = None
        self._saved_as: dict[str, str] = {}  # the real path for each path that this worker's callbacks know
        self._writers: dict[str, int] = {}  # the worker that wrote each file
        self._resumed_paths: set[str] = set()  # the older checkpoints that a checkpoint on this disk has listed
        self._removed: set[str] = set()  # removed checkpoints whose shards other machines have yet to remove
        self._has_warned = False  # whether the user was warned of objects that torch does not load by default
        self._tasks: list[Future[None]] = []
        self._thread: ThreadPoolExecutor | None = None  # runs the tasks in order, until `finish`

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_tasks": [], "_thread": None, "restored": None}

    @property
    def elsewhere(self) -> str | None:
        """The last checkpoint as MACHINE:FILE, in a run that others can join, where another worker may write it."""
        return ":".join(self.written) if self.written and self._run.settings.mode.is_open else None

    # ---- saving ----

    def save(self, original: Callable[..., None], filepath: str | Path, *args: Any, **kwargs: Any) -> None:
        """Replace `Trainer.save_checkpoint`: meet the other workers, and then call the original.

        Some code bypasses this. MLflow's `autolog`, for example, calls the strategy directly on the main worker alone.
        """
        if self._run.connection is None:
            original(filepath, *args, **kwargs)
        # A worker that is still joining leaves the saving to those that train.
        elif not (self._run.is_outside and self._run.stage is Stage.TRAINING):
            # A hook may save another checkpoint meanwhile. `changed` restores this checkpoint's agreement after that.
            world = self._run.peers.world
            is_users_call = bool(find_asker())
            with world.among(world.participants), changed(self, _together=self._meet(filepath, is_users_call)):
                original(filepath, *args, **kwargs)

    def save_alone(self, path: str, is_last: bool = True) -> str:
        """Save this worker's state without meeting the others, wait until it is on disk, and return the file.

        With `is_last=False` it is an additional file, and the run's last checkpoint stays the one that it was.
        """
        before = self.written, self.last_saved
        with self._run.peers.world.among(Participants.SOLO), changed(self, _together=None):
            self.write(internals.dump_checkpoint(self._run.trainer), path, None)
        self.finish()
        if is_last:
            self.written = []  # it is not elsewhere
        else:
            self.written, self.last_saved = before
        return self._saved_as[path]

    @property
    def _is_private(self) -> bool:
        """Whether other workers may belong to another site, which must neither learn nor choose this one's paths."""
        return self._run.connection is not None and self._run.sites.is_private

    def _file_of(self, mark: str) -> str:
        """Return this worker's file for a checkpoint's token, or "" if it has none."""
        return next((file for file, its_mark in self._marks.items() if its_mark == mark), "")

    def file_for(self, path: str, mark: str = "") -> str:
        """Return this worker's file for a checkpoint's token, or else for the path that its callbacks know."""
        return self._file_of(mark) or self._saved_as.get(path) or (path and self._files.place(path))

    def mark_of(self, file: str) -> str:
        """Return the token of a file that the workers have saved together, or ""."""
        return self._marks.get(file, "")

    def _meet(self, path: str | Path, is_users_call: bool) -> _Together | None:
        """Agree with the others on the checkpoint's name, model and writer. Return None if this worker saves alone."""
        run = self._run
        node, trainer, world = run.node, run.trainer, run.peers.world
        # The workers cannot meet after an interrupt, so the first one saves its own state.
        if trainer.interrupted and world.size > 1:
            world.participants = Participants.ECHO
        if run.peers.collectives.is_alone:
            return None
        if node and node.consensus.is_applied and not trainer.state.finished and node.consensus.is_changed():
            node.consensus.restore()
        is_recent = not node or node.consensus.is_recent()
        is_evaluating = bool(node and node.consensus.is_applied)
        skips = bool(node and (node.roster.skips or node.freshness.is_stale))
        vote = self._evaluations.means.vote()
        name = os.path.basename(path)
        offer = [
            "" if self._is_private else name,
            uuid.uuid4().hex[:16],
            run.worker,
            skips,
            is_recent,
            vote,
            is_users_call,
        ]
        try:
            offers = run.gather_values(offer, "save_checkpoint")
        except WorkerLost:
            if not trainer.state.finished:
                raise
            # Many scripts save on the main worker only. The other workers have then reached the end of the script.
            world.participants = Participants.ECHO
            world.refresh()  # if the first worker is gone, the next one writes
            return None
        names, tokens, workers, do_skip, are_recent, votes, are_users_calls = zip(*offers, strict=True)
        if all(names):  # otherwise there are sites
            name = names[0]
        if node and not all(are_recent):  # the model may have changed on only one worker
            node.consensus.restore()
            node.consensus.forget()
            *_, writer = min(zip(means.are_behind(votes), do_skip, workers, strict=True))
            # The user's next line may read the file on the first worker, so that worker must write it.
            if not means.is_taken(votes) and not (are_users_calls[0] and means.is_first_outdated(votes)):
                return _Together(name, tokens[0], workers[0] if are_users_calls[0] else writer, has_mean=False)
            self._evaluations.means.take(is_evaluated=self._evaluations.model == "consensus")
            if is_evaluating:
                node.consensus.apply()
        return _Together(name, tokens[0], writer=workers[0])

    def state_dict(self, own: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the average model's state dict if the workers have taken it and it is current, otherwise `own()`."""
        node = self._run.node
        if node is None:
            return own()
        has_mean = self._together.has_mean if self._together else node.consensus.is_recent()
        if not has_mean:
            return own()
        average = node.consensus.state_dict(self._run.module)
        if self._together:
            self._together.average = average
        return average

    def write(self, checkpoint: dict[str, Any], path: str | Path, storage_options: Any) -> None:
        """Write the checkpoint file and, for a run that can resume bit for bit, each worker's shard."""
        self.finish()  # a pending task may be about to remove an older checkpoint of this name
        with busy_with(f"saving {os.path.basename(path)}", self._run.settings.mode.is_open):
            self._write(checkpoint, path, storage_options)

    def _write(self, checkpoint: dict[str, Any], path: str | Path, storage_options: Any) -> None:
        run, together = self._run, self._together
        checkpoint = stored.with_plain_settings(checkpoint)
        write = partial(self._plugin.save_checkpoint, checkpoint, storage_options=storage_options)
        agreed_path = _renamed(path, together.name) if together else path
        file = self._saved_as[str(path)] = self._files.place(agreed_path)
        self._removed.discard(_renamed(path, file))  # the file exists again
        self.written = [run.peers.mesh.members.own.endpoint.host, file] if run.connection else []
        self._writers.pop(file, None)
        self._marks.pop(file, None)
        shards: list[dict[str, Any]] = []
        if together is not None:
            self._marks[file] = together.mark
            # All workers have met, so a worker that is lost from here on has died. The others save without it, even
            # after `fit`.
            collectives = run.peers.collectives
            with changed(collectives, outlive_losses=collectives.outlive_losses or run.trainer.state.finished):
                shards = self._write_together(checkpoint, file, write, together)
                if run.settings.mode.is_open and run.trainer.state.finished:  # the script saves its final model
                    internals.wait_until_written(self._plugin)
                    save_on_each_machine(run.peers, file, self._step, partial(write, file))
                    own_files.remember(file)
                    self._on_each_machine[file] = stamp_of(file)
        # A worker on its way to a later `fit` saves for itself, as the script may read the file.
        is_writer = self._is_in_charge_of(file) or (run.is_outside and run.stage is None and _is_missing(file))
        if run.settings.mode.is_open:
            has_model = is_writer or bool(together and together.has_mean)
            self.contents[os.path.realpath(file)] = Content.of(checkpoint if has_model else {}, self._step, is_writer)
        if is_writer and together is None:
            write(file)
            self._note_on_disk(checkpoint, file)
        if run.stage is not Stage.SETUP:  # a Tuner's checkpoints are temporary
            self.last_saved = str(path), self._step
        if is_writer:  # this is queued first: nothing older may be removed before the file is written
            self._do_later(partial(internals.wait_until_written, self._plugin))
            self._do_later(partial(own_files.remember, file))
        if is_writer or (together and run.is_first_of_machine):
            self._do_later(partial(stored.flush, file, [shard["file"] for shard in shards], with_file=True))
        if is_writer and together is None:  # the checkpoint that this one replaced may have had shards
            self._do_later(partial(stored.remove_shards, file, stored.other_shards(file, ())))
        if is_writer and "optimizer_states" in checkpoint:
            self._do_later(partial(self._warn_of_unsafe_objects, file))

    @property
    def _step(self) -> int:
        return self._run.node.steps if self._run.node else 0

    def _note_on_disk(self, checkpoint: dict[str, Any], file: str) -> None:
        """Tell `decgan run` that this machine has a checkpoint."""
        if (open_run := OpenRun.of_this_process()) and self._run.stage is not Stage.SETUP:
            open_run.journal.note_checkpoint(file, self._step, can_resume="optimizer_states" in checkpoint)

    @property
    def _plugin(self) -> Any:
        return self._run.trainer.strategy.checkpoint_io

    def _is_in_charge_of(self, file: str) -> bool:
        """Whether this worker wrote the file or, if the writer is unknown or gone, is the first worker."""
        if file in self._writers and self._writers[file] in self._run.peers.world.workers:
            return self._writers[file] == self._run.worker
        return self._run.trainer.is_global_zero

    def _write_together(
        self, checkpoint: dict[str, Any], file: str, write: Callable[[str], None], together: _Together
    ) -> list[dict[str, Any]]:
        """Write the shards and then the file, and return the shards' manifest entries. All workers must call this."""
        run, node = self._run, self._run.node
        has_shards = node is not None and "optimizer_states" in checkpoint and node.settings.mode.has_rounds
        only_shard = None  # a single worker's shard, which goes into the manifest instead of a file of its own
        shards = []
        writer = together.writer
        if has_shards and run.trainer.world_size == 1:
            only_shard = self._make_shard(checkpoint, together)
            del only_shard["checkpoint"]  # the file already holds this
        elif has_shards:
            shards = self._write_shards(checkpoint, file, together)
            writer = shards[0]["worker"]
        # List the old shards here: by the time the thread runs, the folder may hold shards of the next checkpoint.
        outdated = stored.other_shards(file, shards) if run.is_first_of_machine else []
        # If the writer is lost meanwhile, the first remaining worker writes. A collective decides who that is, so all
        # workers leave this loop together.
        last_writer = None
        while last_writer != writer:
            last_writer = writer
            try:
                if run.worker == last_writer:
                    with node.consensus.averages(checkpoint) if node else nullcontext():  # callbacks may add tensors
                        if has_shards:
                            manifest = stored.make_manifest(checkpoint["state_dict"], shards, only_shard)
                            checkpoint[stored.MANIFEST_KEY] = manifest
                        write(file)
                        self._note_on_disk(checkpoint, file)
                        if has_shards or outdated:  # all workers are about to remove the older shards
                            internals.wait_until_written(self._plugin)
            except Exception:  # the disk may be full
                stored.remove_shards(file, [shard["file"] for shard in shards])
                raise
            own_host = run.peers.mesh.members.own.endpoint.host
            locations = self.wait_for_all([own_host, "" if self._is_private else file, stamp_of(file)])
            writer = last_writer if last_writer in locations else min(locations)
            host, its_file, stamp = locations[writer]
            self.written = [host, its_file or together.name]
            self._writers[file] = writer
        is_on_shared_disk = (stamp and stamp == stamp_of(file)) or ("://" in file and file == its_file)
        if writer != run.worker and is_on_shared_disk:
            self._note_on_disk(checkpoint, file)
        if outdated:
            self._do_later(partial(stored.flush, file, [shard["file"] for shard in shards], with_file=True))
            self._do_later(partial(stored.remove_shards, file, outdated))
        return shards

    def _write_shards(self, checkpoint: dict[str, Any], file: str, together: _Together) -> list[dict[str, Any]]:
        """Write this worker's shard and return the manifest entries of all workers. All workers must call this.

        If any worker could not write its shard, every worker raises a `CheckpointError`.
        """
        assert self._run.node is not None
        entry = stored.shard_entry(self._run.worker, together.mark)
        problem = ""
        try:
            with self._run.node.consensus.own_values():
                stored.write_shard(file, entry, self._make_shard(checkpoint, together))
            own_files.remember(stored.shard_path(file, entry))
        except Exception as error:  # the others wait for this worker and must learn of the error
            problem = f"{type(error).__name__}: {error}"
        problems = self.wait_for_all(problem)
        if failed := [f"worker {other}: {text}" for other, text in problems.items() if text]:
            stored.remove_shards(file, [entry["file"]])
            raise stored.CheckpointError(f"checkpoint {file} was not written: " + "; ".join(failed))
        return [stored.shard_entry(worker, together.mark) for worker in problems]

    def _make_shard(self, checkpoint: dict[str, Any], together: _Together) -> dict[str, Any]:
        """Return the state that only this worker needs in order to resume. Its tensors are the live ones."""
        run, average = self._run, together.average
        assert run.node is not None
        own_state = run.module.state_dict()
        # Apart from the average, the checkpoint is already this worker's own. A callback may have moved the weights to
        # another key, and put a moving average in their place.
        kept = {key: own_state if value is average else value for key, value in checkpoint.items()}
        if not any(value is own_state for value in kept.values()):  # the user's code has saved only some of the weights
            names = {id(value): name for name, value in (average or {}).items()}  # it may also have renamed them
            selection = checkpoint["state_dict"].items()
            kept["state_dict"] = {name: own_state.get(names.get(id(value), name), value) for name, value in selection}
        in_file: list[str] = []  # the names of the tensors that the shard leaves to the checkpoint file
        if [key for key, value in kept.items() if value is own_state] == ["state_dict"]:
            # A network that is frozen on all workers is not averaged, so the checkpoint file holds the module's own
            # tensors for it. Find those by their memory address, and leave them out of the shard to save space.
            addresses = {
                name: parameter.data_ptr()
                for name, parameter in run.module.named_parameters()
                if parameter.is_floating_point()
            }
            tensors = {
                name: value for name, value in checkpoint["state_dict"].items() if isinstance(value, torch.Tensor)
            }
            in_file = [name for name in own_state if name in addresses and name in tensors]
            in_file = [name for name in in_file if tensors[name].data_ptr() == addresses[name]]
            for name in in_file:
                del own_state[name]  # delete in place: torch keeps the layers' versions in an attribute of this dict
        return {
            "worker": run.worker,
            "in_file": in_file,
            "checkpoint": kept,
            "gossip": run.node.gossiper.state_dict(),
            "data_order": run.data_order.state_dict(self._evaluations.state_of_training),
        }

    def _warn_of_unsafe_objects(self, file: str) -> None:
        if not self._has_warned and (advice := stored.explain_unsafe(file)):
            self._has_warned = True
            rank_zero_warn(advice)

    def wait_for_all(self, news: Any = None) -> dict[int, Any]:
        """Wait for all workers and return each one's `news`.

        The workers also learn which checkpoints the first worker has removed, and remove the shards on their machines.
        """
        run = self._run
        has_shards = run.settings.mode.has_rounds  # a run with sites has none
        reports = run.gather_values([run.worker, news, [*self._removed] if has_shards else []], "save_checkpoint")
        self._removed.clear()
        if has_shards and run.is_first_of_machine:
            _, _, removed_by_first = reports[0]
            for path in map(self._files.on_this_machine, removed_by_first):
                self._do_later(partial(stored.remove_shards, path, stored.other_shards(path, ())))
        return {worker: their_news for worker, their_news, _ in reports}

    def remove(self, path: str | Path) -> None:
        """Remove a checkpoint. Its shards on other machines are removed when all workers next meet."""
        if self._run.settings.data == "own" and not self._is_own(str(path)):
            return  # a callback has this name from another site
        file = self._saved_as.pop(str(path), self._files.place(path))
        if self._is_in_charge_of(file):  # With per-worker metrics, other workers may disagree about keeping the file.
            self._do_later(partial(self._plugin.remove_checkpoint, file))
            # List the shards here: before the thread runs, other workers may save under this name again.
            self._do_later(partial(stored.remove_shards, file, stored.other_shards(file, ())))
            self._removed.add(_renamed(path, file))
        self._writers.pop(file, None)
        self._marks.pop(file, None)
        self.contents.pop(os.path.realpath(file), None)

    def _is_own(self, path: str) -> bool:
        """Whether this machine has saved a checkpoint under this name, in this run or in the one that it resumes."""
        if path in self._saved_as or path in self._resumed_paths:
            return True
        open_run, file = OpenRun.of_this_process(), self._files.place(path)
        return open_run is not None and any(saved.path == file for saved in open_run.journal.checkpoints())

    def finish(self) -> None:
        """Wait until what was saved is on disk, and what was removed is gone."""
        tasks, self._tasks = self._tasks, []
        if self._thread is not None:
            with busy_with("waiting until a checkpoint is on disk", self._run.settings.mode.is_open):
                self._thread.shutdown()
            self._thread = None
        for task in tasks:
            task.result()

    def _do_later(self, task: Callable[[], None]) -> None:
        """Run `task` in a background thread after all earlier tasks, unless one of them fails.

        Outside of the training, run it at once.
        """
        if not self._run.is_training:
            task()
            return
        previous = self._tasks[-1] if self._tasks else None

        def run() -> None:
            if previous is not None:
                previous.result()  # raises the error of any earlier task
            task()

        self._thread = self._thread or ThreadPoolExecutor(1, "checkpoints")
        self._tasks.append(self._thread.submit(run))

    # ---- loading ----

    def resume(self, original: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any) -> None:
        """Replace Lightning's `resume_start`, so that a worker with no `"last"` checkpoint loads another worker's.

        A worker that has died alone loads the run's newest checkpoint in place of the script's.
        """
        run = self._run
        if run.is_fitting:
            self.last_saved = None
            if run.is_outside:
                return  # this worker is joining a run, and gets a copy from the others
        open_run = OpenRun.of_this_process()
        is_tuning = any(getattr(callback, "_early_exit", False) for callback in run.trainer.callbacks)
        if open_run and open_run.restart.must_resume and run.is_fitting and not is_tuning:
            try:
                original(self._agree_to_resume(open_run.restart.choose(path and str(path))), *args, **kwargs)
            except stored.CheckpointError as error:
                open_run.restart.give_up(str(error))
        else:
            original(self._agree_to_resume(path), *args, **kwargs)

    def _agree_to_resume(self, path: Any) -> Any:
        """Return `path`, or if only other workers have one, a path that stands for theirs. All must call this."""
        is_private = self._is_private
        report = [bool(path), None] if is_private else [path and str(path), self._files.own_folders()]
        for their_path, their_folders in self._run.gather_values(report, "ckpt_path"):
            if their_path and not path:
                if is_private or their_folders is None:  # there is no such file, so this worker is sent a copy
                    return os.path.join(self._run.trainer.default_root_dir, "checkpoint-of-another-site")
                # The other worker's folders are needed to translate the path for this machine.
                path, self._files.folders = their_path, their_folders
        return path

    def load(self, path: str | Path, read: Callable[..., dict[str, Any]], weights_only: bool) -> dict[str, Any]:
        """Load a checkpoint, with this worker's shard if as many workers resume it as have saved it."""
        self.finish()
        run = self._run
        self.restored = None
        path = self._saved_as.get(str(path), self._files.on_this_machine(path))
        is_own_copy = bool(stamp := stamp_of(path)) and self._on_each_machine.get(path) == stamp
        is_own_copy |= not run.is_fitting and self.same_model.get(path) == stamp  # its counters may differ
        is_private = self._is_private
        path_or_mark = self._marks.get(path, "") if is_private else path
        reports = run.gather_values([path_or_mark, is_private, is_own_copy], "load_checkpoint")
        (first_path, *_), are_private, are_own_copies = zip(*reports, strict=True)
        # With per-worker metrics, workers may disagree on which file is the best.
        if any(are_private) and not all(are_own_copies):
            path = self._file_of(first_path) or path
        elif not self._files.own_suffix and not all(are_own_copies):
            path = _renamed(path, first_path)
        source = nullcontext(path) if all(are_own_copies) else at_hand(path, run)
        trusted_digests = own_files.of_all_workers(run.peers) if run.connection else own_files.digests
        with stored.explain_unpickling_error(path), source as file:
            is_of_other_site = file != path and run.peers.collectives.is_between_sites()
            is_trusted = not is_of_other_site and (not weights_only or own_files.is_among(file, trusted_digests))
            checkpoint = read(file, weights_only=not is_trusted)
        if file == path and run.settings.data == "own":
            self._resumed_paths.update(_kept_paths(checkpoint))
        manifest = stored.verify(path, checkpoint) or {}
        self.rest_of_epoch = checkpoint.get(internals.REST_KEY)
        saved_by = manifest.get("workers") if run.is_fitting else None  # how many workers have saved it
        # Whether the file has come without its shard folder, as it does from W&B and MLflow, for example.
        lacks_shards = False
        if saved_by and "://" not in str(path):
            lacks_shards = all(run.gather_values(stored.lacks_shards(path, manifest), "load_checkpoint"))
        if saved_by and saved_by == run.trainer.world_size and not lacks_shards:
            if manifest["shards"]:
                checkpoint.pop("optimizer_states", None)  # the shard has this worker's own
                own_shard = stored.shard_path(path, manifest["shards"][run.trainer.global_rank])
                weights_only = weights_only and not own_files.is_among(own_shard, trusted_digests)
            shard = stored.read_shard(path, manifest, run.trainer.global_rank, run.gather_values, weights_only)
            # Shards omit what is the same on all workers.
            common_tensors = {name: checkpoint["state_dict"][name] for name in shard.get("in_file", ())}
            shard["checkpoint"].get("state_dict", {}).update(common_tensors)
            self.restored = shard | {"average": checkpoint["state_dict"]}
            return checkpoint | shard["checkpoint"]
        if saved_by:
            rank_zero_info(
                f"The checkpoint was saved by {saved_by} workers and is resumed by {run.trainer.world_size}"
                f"{', without the hidden folder that was beside it' if lacks_shards else ''}: all"
                " start from its average model, with worker 0's optimizer state."
            )
        return checkpoint

    def bring_to_first(self) -> None:
        """Copy the kept checkpoints that other machines have written to the first worker. All must call this.

        The best and the last one are always copied, and further ones as long as that takes a minute in all.
        """
        self.finish()
        savers = [each for each in self._run.trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)]
        named = {path for saver in savers for path in (saver.best_model_path, saver.last_model_path) if path}
        paths = [(path, path in named) for path in sorted(named.union(*(saver.best_k_models for saver in savers)))]
        is_private = any(self._run.gather_values(self._is_private, "the end of the training"))
        if is_private:
            files = ((self._saved_as.get(path, ""), is_named) for path, is_named in paths)
            paths = [(self._marks[file], is_named) for file, is_named in files if file in self._marks]
        seconds_left = _FURTHER_FILES_SECONDS
        for path_or_mark, is_named in self._run.gather_values(paths, "the end of the training")[0]:
            local_path = self._file_of(path_or_mark) if is_private else self._files.place(path_or_mark)
            seconds, host = (0.0, "") if is_named else self._way_to_first(local_path)
            if seconds > seconds_left:
                text = "%s stays on the machine %s, as sending it to the first machine would take %.0f s"
                _log.warning(text, os.path.basename(local_path) or "a checkpoint", host, seconds)
                continue
            seconds_left -= seconds
            try:
                with at_hand(local_path, self._run, is_wanted=self._run.peers.world.is_first) as file:
                    if local_path and file != local_path:
                        with replaced(Path(local_path)) as temporary:
                            shutil.copyfile(file, temporary)
            except StaysAtSite as error:
                rank_zero_warn(str(error))

    def _way_to_first(self, file: str) -> tuple[float, str]:
        """Return how long a file would take to the first worker if that lacks it, and a host that has it."""
        run = self._run
        speed = run.node.roster.line_speed() if run.node else None
        report = (
            stamp_of(file)[:1],
            run.peers.mesh.members.own.endpoint.host,
            speed.bytes_a_second if speed else math.inf,
        )
        sizes, hosts, rates = zip(*run.gather_values(report, "the end of the training"), strict=True)
        if sizes[0] or not any(sizes):
            return 0.0, ""
        (size_bytes,), host = max(zip(sizes, hosts, strict=True))
        return size_bytes / rates[0], host


def _kept_paths(checkpoint: dict[str, Any]) -> Iterator[str]:
    """Yield the files that the `ModelCheckpoint` callbacks kept when a checkpoint was saved."""
    for state in checkpoint.get("callbacks", {}).values():
        if isinstance(state, dict) and "best_k_models" in state:
            yield from (*state["best_k_models"], state.get("best_model_path"), state.get("last_model_path"))


def _is_missing(file: str) -> bool:
    return "://" not in file and not stamp_of(file)


def _renamed(path: str | Path, other: str) -> str:
    """Return the path with the folder of `path` and the file name of `other`."""
    return os.path.join(os.path.dirname(path), os.path.basename(other))
