"""The checkpoint format: an ordinary file with the average model, and next to it one shard per worker.

`x.ckpt` loads anywhere. The shards in `.x.ckpt.workers/` hold what each worker needs to continue bit for bit. `x.ckpt`
lists them in its manifest. Every shard gets a new name and `x.ckpt` is written last, so a checkpoint exists either
completely or not at all, even if it replaces an older one of the same name. A checkpoint with a new name is flushed to
disk a moment later, while training continues (`saving.py`). Shards go through the Trainer's `CheckpointIO`, like the
file. `loading.py` decides whether a file may be unpickled. Earlier formats are read through `migration.py`.
"""

from __future__ import annotations

import contextlib
import copy
import errno
import os
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from pickle import UnpicklingError
from types import SimpleNamespace
from typing import Any, override

import numpy as np
import torch
from fsspec.core import url_to_fs
from torch import Tensor
from torch.utils._pytree import tree_map

from lightning_decgan.compat.lightning_api import (
    UNPICKLE_ALL,
    AsyncCheckpointIO,
    CheckpointIO,
    TorchCheckpointIO,
    Trainer,
    takes,
)
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import migration
from lightning_decgan.strategy.introspection.access_tracking import WatchedRank
from lightning_decgan.utils.casting import as_bytes
from lightning_decgan.utils.damage import DAMAGED, is_damaged
from lightning_decgan.utils.files import flush_to_disk, remove_unfinished, replaced

MANIFEST_KEY = "decentralized_gossip"
_OWN_KEY = "decentralized_gossip_worker"  # in a shard that has the form of a checkpoint
_FORMAT = 4
_SHARD_NAME = re.compile(r"worker-\d+\.\w+")  # without the ending, which a plugin may change
_WRITE_BYTES = 1 << 19  # bytes per write: in a virtual machine, writing 11 MB at once took up to eight times as long


class WholeFiles(TorchCheckpointIO):
    """Saves as Lightning's checkpoint plugin does, but writes a local file next to its target and then renames it.

    Lightning first writes to the temporary folder. If that is on another disk, the new file is copied over the old one,
    and the old checkpoint is lost if the process ends during the copy.
    """

    @override
    def save_checkpoint(self, checkpoint: dict[str, Any], path: str | Path, storage_options: Any | None = None) -> None:
        if storage_options is not None or "://" in str(path):
            super().save_checkpoint(checkpoint, path, storage_options)
            return
        target = Path(path).expanduser()
        remove_unfinished(target.parent)  # the worker that wrote the last checkpoint may have been killed meanwhile
        current_launcher().journal.note_writing(str(target))
        # A file must be on disk before it replaces an older one. `Checkpoints` flushes other files in the background.
        with replaced(target, flush=target.exists()) as temporary, temporary.open("wb") as file:
            _save(checkpoint, file)


def _save(content: dict[str, Any], file: Any) -> None:
    """Call `torch.save`, but raise the system's error for a full disk or quota instead of torch's "unexpected pos"."""

    def write(data: memoryview) -> int:
        return sum(file.write(data[begin : begin + _WRITE_BYTES]) for begin in range(0, len(data), _WRITE_BYTES))

    try:
        torch.save(content, SimpleNamespace(write=write, flush=file.flush))
    except RuntimeError as error:
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


class CheckpointError(RuntimeError):
    """A checkpoint is incomplete, has been altered, or could not be written."""


class WeightsAltered(CheckpointError):
    """A checkpoint's weights are not those that it was saved with."""


def damaged(path: str | os.PathLike) -> CheckpointError:
    """Return the error for a file that is no whole checkpoint."""
    return CheckpointError(f"{path} {DAMAGED}: copy it again, or use another checkpoint")


def shard_entry(worker: int, token: str) -> dict[str, Any]:
    """Return the manifest's entry for a worker's shard. `token` is unique to the checkpoint.

    Entries of earlier releases lack `by_plugin`. Their shards are torch's own files, whatever wrote the checkpoint.
    """
    return {"worker": worker, "file": f"worker-{worker}.{token}.pt", "by_plugin": True}


def make_manifest(
    consensus: Mapping[str, Any], shards: Sequence[Mapping[str, Any]], own: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Return the manifest, which lists the workers' shards or, for a single worker, holds its state `own` directly."""
    manifest = {"format": _FORMAT, "workers": len(shards), "shards": shards, "consensus_crc32": _checksum(consensus)}
    return manifest if own is None else manifest | {"workers": 1, "own": dict(own)}


def as_checkpoint(shard: Mapping[str, Any]) -> dict[str, Any]:
    """Give a shard the form of a checkpoint, so that a user's plugin can edit it as it does the checkpoint."""
    others = {key: value for key, value in shard.items() if key != "checkpoint"}
    return {**_with_own_containers(shard.get("checkpoint", {})), _OWN_KEY: others}


def _with_own_containers(value: Any) -> Any:
    """Copy the dictionaries and lists in a value, or an edit of the shard would change the checkpoint too."""
    if isinstance(value, list):
        return [*map(_with_own_containers, value)]
    if not isinstance(value, dict):
        return value
    copied = copy.copy(value)  # a state dict has an attribute too
    copied.update({key: _with_own_containers(entry) for key, entry in value.items()})
    return copied


def write_shard(
    path: str | os.PathLike,
    entry: Mapping[str, Any],
    shard: Mapping[str, Any],
    save: Callable[[dict[str, Any], str], None] | None = None,
) -> None:
    """Write a worker's shard beside a checkpoint. `save` writes a file through the user's plugin, and waits for it."""
    fs, directory = url_to_fs(_shard_directory(path))
    fs.makedirs(directory, exist_ok=True)
    prefix = f"worker-{entry['worker']}."
    has_older = any(os.path.basename(file).startswith(prefix) for file in other_shards(path, ()))
    save = save or WholeFiles().save_checkpoint
    save(dict(shard), f"{_shard_directory(path)}/{entry['file']}")
    if has_older:  # the checkpoint is about to be replaced
        flush(path, [entry["file"]])


def flush(path: str | os.PathLike, names: Sequence[str] = (), with_file: bool = False) -> None:
    """Flush the named shards to disk, and with `with_file` the checkpoint too, so that they survive a power cut.

    Missing files are skipped: the shards of workers on other machines may not be here.
    """
    if "://" in str(path):  # a remote file is not on a disk of this machine
        return
    _, directory = url_to_fs(_shard_directory(path))
    files = [f"{directory}/{name}" for name in names]
    if with_file:
        files.append(os.path.expanduser(path))
    for file in files:
        # The user may have moved or protected the file meanwhile, and a plugin may write a folder instead.
        with _if_writable(), contextlib.suppress(IsADirectoryError, NotADirectoryError):
            flush_to_disk(file)


@contextlib.contextmanager
def _if_writable() -> Iterator[None]:
    """Leave the block if its file is gone or read-only. Machines may share a folder that only one of them may write."""
    try:
        yield
    except OSError as error:
        if not isinstance(error, FileNotFoundError | PermissionError) and error.errno != errno.EROFS:
            raise


def read_shard(
    path: str | os.PathLike,
    manifest: Mapping[str, Any],
    rank: int,
    gather_values: Callable[[Any], list[Any]],
    weights_only: bool = True,
    load: Callable[..., dict[str, Any]] | None = None,
) -> dict[str, Any]:
    """Check and load this worker's shard, as `open_shard` does. All workers must call this.

    Raises:
        CheckpointError: on every worker, when a shard is missing, truncated or altered; the message says whose.
    """
    if "own" in manifest:
        return {"checkpoint": {}, **manifest["own"]}
    shard: dict[str, Any] = {}
    problem = ""
    try:
        entry = manifest["shards"][rank]
        shard = open_shard(path, entry, weights_only, load)
        # A plugin may return one file for all paths, or rank 0's file on all ranks.
        if MANIFEST_KEY in shard or shard.get("worker", entry["worker"]) != entry["worker"]:
            problem = "it has got another file than its shard"
    except Exception as error:  # a plugin may raise anything, and the others wait for this worker
        problem = str(error) if isinstance(error, CheckpointError) else f"{type(error).__name__}: {error}"
    problems = gather_values(problem)
    if any(problems):
        listed = "; ".join(f"worker {rank}: {text}" for rank, text in enumerate(problems) if text)
        raise CheckpointError(
            f"checkpoint {path} cannot be resumed: {listed}. To start from its average model, load it"
            " with load_from_checkpoint and call trainer.fit without ckpt_path."
        ) from CheckpointError(listed)
    return shard


def open_shard(
    path: str | os.PathLike,
    entry: Mapping[str, Any],
    weights_only: bool = True,
    load: Callable[..., dict[str, Any]] | None = None,
) -> dict[str, Any]:
    """Check and load one worker's shard. `load` reads a file through the user's plugin, and takes `weights_only`.

    Raises:
        CheckpointError: the shard is missing, truncated or altered.
    """
    file = shard_path(path, entry)
    if load is None or not entry.get("by_plugin"):
        load = _load
    # A plugin may have a format of its own, and may keep its files elsewhere.
    if _is_damaged(file, may_be_other_format=load is not _load):
        raise CheckpointError(f"its shard {file} is damaged or cut short")
    try:
        with explain_unpickling_error(file):
            shard = dict(load(file, weights_only=weights_only))
    except FileNotFoundError as error:
        raise CheckpointError(f"its shard {file} is missing") from error
    if _OWN_KEY in shard:
        others = shard.pop(_OWN_KEY)
        return {"checkpoint": shard, **others}
    return migration.shard_4(shard) if migration.is_old(entry) else shard


def _load(path: str, weights_only: bool) -> dict[str, Any]:
    fs, file = url_to_fs(path)
    # Stream the file: it is several times the model's size, too much to hold in memory next to its tensors.
    with fs.open(file, "rb") as content:
        return torch.load(content, map_location="cpu", weights_only=weights_only)


def _is_damaged(path: str, may_be_other_format: bool) -> bool:
    fs, file = url_to_fs(path)
    if not fs.isfile(file):
        return False
    with fs.open(file, "rb") as content:
        return is_damaged(content, may_be_other_format)


def verify(path: str | os.PathLike, checkpoint: Mapping[str, Any]) -> dict[str, Any] | None:
    """Check a loaded checkpoint against its manifest; return the manifest in the current format, or `None` if none.

    Raises:
        CheckpointError: the weights are not those that were saved, or the manifest has an unknown format.
    """
    manifest = checkpoint.get(MANIFEST_KEY)
    if manifest is None:
        return None
    if manifest.get("format") not in (1, _FORMAT):
        raise CheckpointError(
            f"checkpoint {path} has shards of format {manifest.get('format')}; this version reads 1 and {_FORMAT}"
        )
    checksum = _checksum(checkpoint["state_dict"])
    if manifest["format"] == 1 and migration.has_saved_weights(manifest, checkpoint["state_dict"]):
        manifest = migration.manifest_4(manifest, checksum)
    if checksum != manifest.get("consensus_crc32"):
        raise WeightsAltered(f"checkpoint {path} has been altered: its weights are not those it was saved with")
    return dict(manifest)


def manifest_for_others(checkpoint: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the manifest by which other machines find their shards; None if there are none, or they do not fit."""
    if checkpoint.get(MANIFEST_KEY, {}).get("shards"):
        with contextlib.suppress(CheckpointError):
            return verify("", checkpoint)
    return None


def add_manifest(checkpoint: dict[str, Any], manifest: Mapping[str, Any]) -> None:
    """Put another machine's manifest into a checkpoint that this machine has completed with its own state."""
    checkpoint[MANIFEST_KEY] = {**manifest, "consensus_crc32": _checksum(checkpoint["state_dict"])}


def other_shards(path: str | os.PathLike, shards: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the files in a checkpoint's shard folder that are not in `shards`: leftovers of an older checkpoint.

    A shard has the name under which its plugin was told to save it.
    """
    fs, directory = url_to_fs(_shard_directory(path))
    try:
        names = [os.path.basename(file) for file in fs.ls(directory, detail=False)]
    except OSError:  # there is no such folder, or this machine may not read it
        return []
    found = {f"{match[0]}.pt" if (match := _SHARD_NAME.match(name)) else name for name in names}
    return sorted(found - {entry["file"] for entry in shards})


def remove_shards(path: str | os.PathLike, files: Sequence[str], plugin: CheckpointIO | None = None) -> None:
    """Remove these shards of a checkpoint through the user's plugin, and their folder if nothing else is in it."""
    plugin = plugin or WholeFiles()
    for name in files:
        remove = plugin.remove_checkpoint if _SHARD_NAME.match(name) else WholeFiles().remove_checkpoint
        with _if_writable():
            remove(f"{_shard_directory(path)}/{name}")
    if files:
        fs, directory = url_to_fs(_shard_directory(path))
        with contextlib.suppress(OSError):  # the folder still holds other shards
            fs.rmdir(directory)


def is_plain(plugin: CheckpointIO) -> bool:
    """Whether a plugin is known to write what `torch.save` does, to the path that it is given."""
    if type(plugin) is AsyncCheckpointIO and plugin.checkpoint_io is not None:
        return is_plain(plugin.checkpoint_io)
    return type(plugin) in (WholeFiles, TorchCheckpointIO)


def save_and_wait(plugin: CheckpointIO, content: dict[str, Any], path: str, storage_options: Any = None) -> None:
    """Write a file through a plugin, also one that writes in the background, and raise the error of this write."""
    internals.wait_until_written(plugin)  # an earlier file's error is not this one's, and stays with the plugin
    try:
        plugin.save_checkpoint(content, path, storage_options=storage_options)
        internals.wait_until_written(plugin)
    finally:
        if isinstance(plugin, AsyncCheckpointIO):
            plugin._error = None  # or it would raise the same error again at every later save


def with_plain_settings(content: dict[str, Any]) -> dict[str, Any]:
    """Return the checkpoint with NumPy's numbers and Hydra's lists as plain values, which load without unpickling.

    Example:
        >>> with_plain_settings({"state_dict": {}, "lr_schedulers": [{"base_lrs": [np.float64(0.5)]}]})
        {'state_dict': {}, 'lr_schedulers': [{'base_lrs': [0.5]}]}
    """
    # State dicts are left as they are, because torch needs their exact type.
    return {
        key: value if _is_state_dict(value) else tree_map(_plain, value, is_leaf=_has_anneal_function)
        for key, value in content.items()
    }


def _has_anneal_function(value: Any) -> bool:
    """Whether this is the state of `SWALR` in torch 2.6. It holds a function, which the constructor sets."""
    return isinstance(value, dict) and callable(value.get("anneal_func"))


def _is_state_dict(value: Any) -> bool:
    return isinstance(value, Mapping) and any(isinstance(entry, Tensor) for entry in value.values())


def _plain(value: Any) -> Any:
    if _has_anneal_function(value):
        return {key: tree_map(_plain, entry) for key, entry in value.items() if key != "anneal_func"}
    if type(value).__name__ == "ListConfig":  # such as the `betas` of an optimizer
        return [*map(_plain, value)]
    if isinstance(value, WatchedRank):
        return int(value)
    return value.item() if isinstance(value, np.generic) else value


@contextlib.contextmanager
def explain_unpickling_error(path: str | os.PathLike) -> Iterator[None]:
    """Turn an unpickling error in the block into a `CheckpointError` that says what was refused and how to load it."""
    try:
        yield
    except UnpicklingError as error:
        raise CheckpointError(explain_unsafe(path) or f"checkpoint {path} cannot be read: {error}") from error


def unsafe_objects(path: str | os.PathLike) -> list[str]:
    """Return the names of the classes and functions in a file that could run code when it is loaded."""
    fs, file = url_to_fs(os.fspath(path))
    try:
        with fs.open(file, "rb") as content:
            return torch.serialization.get_unsafe_globals_in_checkpoint(content)
    except (OSError, RuntimeError, ValueError, UnpicklingError):  # not written yet, or not as torch.save does it
        return []


def explain_unsafe(path: str | os.PathLike) -> str:
    """Return a message that names a checkpoint's unsafe objects and says how to load it; "" if it has none."""
    names = ", ".join(unsafe_objects(path))
    has_argument = takes(Trainer.fit, "weights_only")
    remedy = "pass weights_only=False to fit, validate, test or predict" if has_argument else f"set {UNPICKLE_ALL}=1"
    if not names:
        return ""
    return (
        f"checkpoint {path} holds {names}: loading that can run code, so it is refused by default. If you trust the"
        f" file, {remedy}. To be safe everywhere keep plain values and tensors in hyperparameters and"
        " on_save_checkpoint, such as str(path) for a path."
    )


def shard_path(path: str | os.PathLike, entry: Mapping[str, Any]) -> str:
    """Return the path of the shard that an entry of a checkpoint's manifest names."""
    checkpoint = os.path.realpath(path) if os.path.islink(path) else path  # ModelCheckpoint(save_last="link")
    return f"{_shard_directory(checkpoint, entry)}/{os.path.basename(entry['file'])}"


def lacks_shards(path: str | os.PathLike, manifest: Mapping[str, Any]) -> bool:
    """Whether a checkpoint lists shards but their folder is missing, as when only the file was copied."""
    file = os.path.realpath(os.path.expanduser(path))
    return any(not os.path.isdir(_shard_directory(file, entry)) for entry in manifest["shards"][:1])


def _shard_directory(path: str | os.PathLike, entry: Mapping[str, Any] | None = None) -> str:
    """Return the folder of a checkpoint's shards. It is hidden, so that code that lists checkpoints skips it."""
    folder, name = os.path.split(os.path.expanduser(path))
    if entry is not None and migration.is_old(entry):
        return os.path.join(folder, migration.SHARD_FOLDER.format(name=name))
    # In a SLURM job, Lightning tries to resume from anything that has "hpc_ckpt_" in its name.
    return os.path.join(folder, f".{name.replace('hpc_ckpt_', 'hpc-ckpt-')}.workers")


def _checksum(state_dict: Mapping[str, Any]) -> int:
    """Return a CRC-32 of the names, dtypes, shapes and values of all tensors."""
    total = 0
    for name, value in sorted(state_dict.items()):
        if isinstance(value, Tensor):
            total = zlib.crc32(f"{name} {value.dtype} {tuple(value.shape)}\n".encode(), total)
            numbers = value if value.layout == torch.strided else value.to_sparse_coo().coalesce().values()
            total = zlib.crc32(as_bytes(numbers.cpu()).numpy().data, total)
    return total
