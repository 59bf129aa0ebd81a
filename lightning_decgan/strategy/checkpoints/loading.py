"""Loads a checkpoint on all workers, also on those whose machines lack the file."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from lightning_decgan.compat.lightning_api import UNPICKLE_ALL, rank_zero_info, rank_zero_warn
from lightning_decgan.launch.exits import refuse
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import format as stored
from lightning_decgan.strategy.checkpoints import own_files, own_state, site_filter
from lightning_decgan.strategy.checkpoints.catalog import Catalog
from lightning_decgan.strategy.checkpoints.disk_tasks import DiskTasks
from lightning_decgan.strategy.checkpoints.sending import local_copy
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.utils.damage import is_damaged_file
from lightning_decgan.utils.temporary import changed

_FROM_AVERAGE = "all start from its average model, with worker 0's optimizer state."
_VERSION_KEY = "pytorch-lightning_version"  # Lightning resumes no file without it


class Loader:
    """Chooses the checkpoint that the workers load, and keeps what each of them needs to resume from it.

    Attributes:
        restored: this worker's shard of the checkpoint that is resumed.
        rest_of_epoch: the samples that are left in the resumed checkpoint's epoch, if it lists them.
    """

    def __init__(self, run: Run, files: Files, catalog: Catalog, tasks: DiskTasks) -> None:
        self._run, self._files, self._catalog, self._tasks = run, files, catalog, tasks
        self.restored: dict[str, Any] | None = None
        self.rest_of_epoch: dict[str, Any] | None = None
        self._is_resuming = False  # a script may read other files through the strategy

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"restored": None}

    def take_shard(self) -> dict[str, Any] | None:
        """Return `restored`, and keep it no longer, as it is larger than the model."""
        shard, self.restored = self.restored, None
        return shard

    def forget(self) -> None:
        """Drop what is left of the loaded checkpoint, when a call of the Trainer ends."""
        self.restored = self.rest_of_epoch = None

    def resume(self, original: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any) -> None:
        """Call Lightning's `resume_start`, so that a worker with no `"last"` checkpoint loads another worker's.

        A worker that has died alone loads the run's newest checkpoint in place of the script's.
        """
        run = self._run
        run.defer_own_checkpoint()
        if run.is_fitting and run.is_outside:  # this worker is joining a run, and gets a copy from the others
            if path:
                weights_only = is_weights_only(args[0] if args else kwargs.get("weights_only"))
                run.defer_own_checkpoint(partial(own_state.read, str(path), run, weights_only))
            return
        restart, is_private = self._run.launcher.restart, self._catalog.is_private
        is_tuning = any(getattr(callback, "_early_exit", False) for callback in run.trainer.callbacks)
        with changed(self, _is_resuming=True):
            if restart.must_resume and run.is_fitting and not is_tuning:
                try:
                    original(
                        self._files.agree_to_resume(restart.choose(path and str(path)), is_private), *args, **kwargs
                    )
                except stored.CheckpointError as error:
                    restart.give_up(str(error))
            else:
                original(self._files.agree_to_resume(path, is_private), *args, **kwargs)

    def load(self, path: str | Path, read: Callable[..., dict[str, Any]], weights_only: bool) -> dict[str, Any]:
        """Load a checkpoint, with this worker's shard if as many workers resume it as have saved it."""
        self._tasks.finish()
        run = self._run
        self.restored = None
        path = self._catalog.saved_as.get(str(path), self._files.on_this_machine(path))
        is_own_copy = self._catalog[path].is_on_each_machine(with_counters=run.is_fitting)
        is_private = run.is_connected and run.sites.is_private
        reports = run.gather_values([self._catalog.id_of(path), is_own_copy], "load_checkpoint")
        (first_id, *_), are_own_copies = zip(*reports, strict=True)
        if not all(are_own_copies):
            path = self._catalog.find(first_id, path)
        source: AbstractContextManager[str] = nullcontext(path)
        if not all(are_own_copies):
            source = local_copy(path, run, completes=not is_private, weights_only=weights_only)
        trusted_digests = own_files.of_all_workers(run)
        with stored.explain_unpickling_error(path), source as file:
            is_of_other_site = file != path and (is_private or run.collectives.is_between_sites())
            is_trusted = not is_of_other_site and (not weights_only or own_files.is_among(file, trusted_digests))
            if not self._has_users_plugin and is_damaged_file(file):
                raise stored.damaged(path if file == path else f"another machine's {path}")
            checkpoint = read(file, weights_only=not is_trusted)
        if not isinstance(checkpoint, Mapping) or (self._is_resuming and _VERSION_KEY not in checkpoint):
            raise stored.damaged(path)
        lacking = []
        if file != path and is_private:
            if run.engine is None and not run.sites.has_own_data:
                has_file = os.path.isfile(own_state.find(path, run))
                own = own_state.read(path, run, weights_only) if has_file else {}
                run.defer_own_checkpoint(own.copy)
                lacking = site_filter.lacking_in(checkpoint, own)
            elif run.engine is None or (run.is_fitting and os.path.isfile(path)):  # else memory has the best state
                run.defer_own_checkpoint(partial(own_state.read, path, run, weights_only))
            checkpoint = site_filter.from_other(checkpoint, run)
        if file == path and run.settings.data == "own":
            self._catalog.resumed_paths.update(_kept_paths(checkpoint))
        self.rest_of_epoch = checkpoint.get(internals.REST_KEY)
        checkpoint = self._with_own_state(path, checkpoint, read, weights_only, trusted_digests)
        if lacking and self.restored is None:  # a shard has all of a worker's state
            refuse(
                f"this machine lacks the newest {path}, and another has sent it without state that may hold"
                f" samples: {', '.join(lacking)}. Copy the file here, as DDP needs it. Or start all machines with"
                " --shared-attribute NAME to send that state, or with --own-attribute NAME if each may keep its own"
            )
        return checkpoint

    def _with_own_state(
        self,
        path: str,
        checkpoint: dict[str, Any],
        read: Callable[..., dict[str, Any]],
        weights_only: bool,
        trusted_digests: set[str],
    ) -> dict[str, Any]:
        """Return the checkpoint with this worker's shard, or as it is if the workers cannot resume from shards."""
        run = self._run
        manifest = self._verify(path, checkpoint)
        saved_by = manifest.get("workers") if run.is_fitting else None  # how many workers have saved it
        if not saved_by:
            return checkpoint
        # Whether the file has come without its shard folder, as it does from W&B and MLflow, for example.
        lacks_shards = False
        if "://" not in str(path):
            lacks_shards = all(run.gather_values(stored.lacks_shards(path, manifest), "load_checkpoint"))
        if saved_by != run.trainer.world_size or lacks_shards:
            rank_zero_info(
                f"The checkpoint was saved by {saved_by} workers and is resumed by {run.trainer.world_size}"
                f"{', without the hidden folder that was beside it' if lacks_shards else ''}: {_FROM_AVERAGE}"
            )
            return checkpoint
        if manifest["shards"]:
            own_shard = stored.shard_path(path, manifest["shards"][run.trainer.global_rank])
            weights_only = weights_only and not own_files.is_among(own_shard, trusted_digests)
        return self._with_shard(path, checkpoint, manifest, read, weights_only)

    @property
    def _has_users_plugin(self) -> bool:
        """Whether a plugin of the user's handles the files. Under DDP it may edit them, or write on rank 0 alone."""
        return self._run.module is not None and not stored.is_plain(self._run.trainer.strategy.checkpoint_io)

    def _verify(self, path: str | Path, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """Return a checkpoint's manifest; an empty one if it has none, or if a plugin has changed the weights."""
        try:
            return stored.verify(path, checkpoint) or {}
        except stored.WeightsAltered:
            if not self._has_users_plugin:
                raise
        if self._run.is_fitting:
            rank_zero_warn(f"your CheckpointIO returns other weights for {path} than it was given, so {_FROM_AVERAGE}")
        return {}

    def _with_shard(
        self,
        path: str | Path,
        checkpoint: dict[str, Any],
        manifest: dict[str, Any],
        read: Callable[..., dict[str, Any]],
        weights_only: bool,
    ) -> dict[str, Any]:
        """Return the checkpoint with this worker's own state in it. All workers must call this."""
        run = self._run
        if manifest["shards"] and not self._has_users_plugin:
            checkpoint.pop("optimizer_states", None)  # frees the memory for this worker's own
        load = read if self._has_users_plugin else None
        try:
            shard = stored.read_shard(path, manifest, run.trainer.global_rank, run.gather_values, weights_only, load)
        except stored.CheckpointError as error:
            if not self._has_users_plugin:
                raise
            problem = f"your CheckpointIO does not return the workers' own states for {path} ({error.__cause__})"
            rank_zero_warn(f"{problem}, so {_FROM_AVERAGE}")
            return checkpoint
        # Shards omit what is the same on all workers.
        common_tensors = {name: checkpoint["state_dict"][name] for name in shard.get("in_file", ())}
        shard["checkpoint"].get("state_dict", {}).update(common_tensors)
        own = checkpoint | shard["checkpoint"]
        self.restored = shard | {"average": checkpoint["state_dict"], "names": {*own["state_dict"]}}
        return own


def is_weights_only(given: bool | None) -> bool:
    """Return `weights_only` without relying on torch's default. Only the environment variable allows unpickling."""
    return os.environ.get(UNPICKLE_ALL, "0").lower() not in ("1", "y", "yes", "true") if given is None else given


def _kept_paths(checkpoint: dict[str, Any]) -> Iterator[str]:
    """Yield the files that the `ModelCheckpoint` callbacks kept when a checkpoint was saved."""
    for state in checkpoint.get("callbacks", {}).values():
        if isinstance(state, dict) and "best_k_models" in state:
            yield from (*state["best_k_models"], state.get("best_model_path", ""), state.get("last_model_path", ""))
