"""Who saves the checkpoints of a run, where, and under which name; what they hold is in `checkpoint.py`.

Callbacks run on every worker. They name a file by worker 0's project folder, which may be another user's here, and
maybe after a metric of which each worker has its own value. The first worker's name counts.
"""

from __future__ import annotations

import math
import os
import tempfile
import time
import uuid
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_decgan.lightning_api import rank_zero_info, rank_zero_warn
from lightning_decgan.strategy import checkpoint as files
from lightning_decgan.strategy.evaluation import Consensus

if TYPE_CHECKING:
    from lightning_decgan.strategy.peer_strategy import PeerStrategy


_INDEX_BYTES = 1 << 16  # at the end of what torch saves, with a checksum of each part


class Writer(NamedTuple):
    """The worker that writes a checkpoint, and how.

    Attributes:
        worker: who it is.
        name: by which all call the file.
        file: its path on that worker's machine.
        mark: random; tells the shards from those of an older checkpoint of this name.
        drafts: whether it writes the file under a hidden name while the others write their shards.
    """

    worker: int
    name: str
    file: str
    mark: str
    drafts: bool


class Checkpoints:
    """The checkpoints of a run, which all workers save, load and remove together.

    A new one may still be in the system's memory when training goes on. In a thread the first worker of each machine
    waits until it is on disk, and only then removes older ones: a power cut must not take both.

    Attributes:
        folders: worker 0's project and home folders.
        elsewhere: the last one, MACHINE:FILE, if another worker of a run that others can join has written it.
        is_training: whether training goes on meanwhile; else nothing is left to the thread.
    """

    def __init__(self, strategy: PeerStrategy) -> None:
        self._strategy = strategy
        self.folders: list[str] = []
        self.elsewhere: str | None = None
        self.is_training = False
        self._saved_as: dict[str, str] = {}  # by the path that this worker's callbacks know
        self._removed: set[str] = set()  # those whose shards other machines have yet to remove
        self._has_warned = False  # of objects that torch does not load by default
        self._tasks: list[Future[None]] = []
        self._thread: ThreadPoolExecutor | None = None  # does them in their order, and ends with `finish`

    def offer(self, path: str | Path) -> Writer:
        """How this worker would write the checkpoint that callbacks name so."""
        file, strategy = self.place(path), self._strategy
        # Plugins and stores cannot rename. And what is replaced must be, before anybody removes its shards.
        is_plain = type(strategy.checkpoint_io) is files.WholeFiles and "://" not in file
        drafts = is_plain and not os.path.lexists(os.path.expanduser(file))
        return Writer(strategy.worker, os.path.basename(path), file, uuid.uuid4().hex[:16], drafts)

    def save(
        self,
        checkpoint: dict[str, Any],
        path: str | Path,
        write: Callable[[dict[str, Any], str], None],
        consensus: Consensus,
        make_shard: Callable[[], dict[str, Any]] | None,
        offers: list[Writer],
    ) -> None:
        """Save a file with the average model and, to continue from it, what `make_shard` makes on each worker."""
        self.finish()
        strategy, writer, self.elsewhere = self._strategy, offers[0], None
        file = self._saved_as[str(path)] = self.place(_renamed(path, writer.name))
        self._removed.discard(_renamed(path, file))  # it is there again
        own: dict[str, Any] | None = None
        shards: list[dict[str, Any]] = []

        def write_file(target: str, shards: list[dict[str, Any]]) -> None:
            with consensus.averages(checkpoint):  # a callback may have put tensors of the model into it
                if make_shard:
                    checkpoint[files.MANIFEST_KEY] = files.make_manifest(checkpoint["state_dict"], shards, own)
                write(checkpoint, target)

        first, written_by = writer.worker, None
        if make_shard and strategy.world_size == 1:
            own = make_shard()
            del own["checkpoint"]  # is in the file already
        elif make_shard and not strategy.is_open:
            shards, written_by = self._write_shards(file, offers, consensus, make_shard, write_file)
            first = shards[0]["worker"]
        elif strategy.is_open and first != strategy.worker:  # any number of workers goes on from the file alone
            self.elsewhere = f"{strategy.collectives.mesh.members.cards[first].host}:{writer.file}"
        # Now: by the time of the thread, the next checkpoint may have some there.
        outdated = files.other_shards(file, shards) if strategy.is_first_of_machine else []
        # The first worker writes the file; if it is lost meanwhile, the next one does. Who that is comes from a
        # collective, so all workers leave this loop together.
        while written_by != first:
            written_by = first
            if strategy.worker == written_by:
                try:
                    write_file(file, shards)
                except Exception:  # the disk may be full
                    files.remove_shards(file, [shard["file"] for shard in shards])
                    raise
            first = min(self.wait_for_all())
        if strategy.is_first_of_machine or strategy.worker == written_by:
            self._do_later(partial(files.flush, file, [shard["file"] for shard in shards], with_file=True))
            self._do_later(partial(files.remove_shards, file, outdated))
        if make_shard and strategy.is_global_zero:
            self._do_later(partial(self._warn_of_unsafe_objects, file))

    def _warn_of_unsafe_objects(self, file: str) -> None:
        if not self._has_warned and (advice := files.explain_unsafe(file)):
            self._has_warned = True
            rank_zero_warn(advice)

    def _write_shards(
        self,
        file: str,
        offers: list[Writer],
        consensus: Consensus,
        make_shard: Callable[[], dict[str, Any]],
        write_file: Callable[[str, list[dict[str, Any]]], None],
    ) -> tuple[list[dict[str, Any]], int | None]:
        """Write all workers' shards; returns them, and who has written the file, if its draft has served.

        Raises:
            CheckpointError: on every worker, when one could not write.
        """
        worker, writer = self._strategy.worker, offers[0]
        own, expected = files.shard_entry(worker, writer.mark), [offer.worker for offer in offers]
        draft, problem = files.draft_of(file, writer.mark), ""
        try:
            with consensus.own_values():
                files.write_shard(file, own, make_shard())
            if writer.drafts and worker == writer.worker:
                write_file(draft, [files.shard_entry(each, writer.mark) for each in expected])
        except Exception as error:  # the others wait for this worker and have to hear of it
            problem = f"{type(error).__name__}: {error}"
        problems = self.wait_for_all(problem)
        if failed := [f"worker {other}: {text}" for other, text in problems.items() if text]:
            files.remove_shards(file, [own["file"], draft])
            raise files.CheckpointError(f"checkpoint {file} was not written: " + "; ".join(failed))
        shards = [files.shard_entry(each, writer.mark) for each in problems]
        if not writer.drafts or [*problems] != expected:  # the draft would list somebody who is lost
            return shards, None
        # Whoever sees the draft renames it. So nobody goes on before the file is there, and they need not meet again.
        try:
            os.replace(draft, os.path.expanduser(file))
        except OSError:
            if worker == writer.worker and not os.path.isfile(os.path.expanduser(file)):
                raise
        return shards, writer.worker

    def save_alone(
        self, checkpoint: dict[str, Any], path: str | Path, write: Callable[[dict[str, Any], str], None]
    ) -> None:
        """Save a file from this worker only, from which any number of workers can go on."""
        self.finish()  # it may be about to remove an older one of this name
        file = self.place(path)
        write(checkpoint, file)
        self._do_later(partial(files.flush, file, with_file=True))
        if self._strategy.is_global_zero:  # what it has replaced may have had shards
            self._do_later(partial(files.remove_shards, file, files.other_shards(file, ())))

    def wait_for_all(self, problem: str = "") -> dict[int, str]:
        """Each worker's problem; waits for all, who hear which checkpoints the first one has removed."""
        everybodys = self._strategy.gather_values([self._strategy.worker, problem, list(self._removed)])
        self._removed.clear()
        if self._strategy.is_first_of_machine:
            for path in map(self.on_this_machine, everybodys[0][-1]):
                self._do_later(partial(files.remove_shards, path, files.other_shards(path, ())))
        return {worker: its for worker, its, _ in everybodys}

    def load(
        self, path: str | Path, read: Callable[..., dict[str, Any]], weights_only: bool
    ) -> tuple[dict[str, Any], dict[str, Any] | None]:
        """A checkpoint and, if it is resumed by as many workers as have saved it, this worker's shard."""
        self.finish()
        strategy, path = self._strategy, self._saved_as.get(str(path), self.on_this_machine(path))
        first_path = strategy.gather_values(path)[0]
        if not strategy.own_suffix:  # by a metric of its own, a worker may take another file for the best
            path = _renamed(path, first_path)
        with files.explain_unpickling_error(path), _at_hand(path, strategy) as file:
            checkpoint = read(file, weights_only=weights_only)
        manifest = files.verify(path, checkpoint) or {}
        savers = manifest.get("workers") if strategy.is_fitting else None
        is_alone = False  # W&B and MLflow, for example, keep the file without the folder beside it
        if savers and "://" not in str(path):
            is_alone = all(strategy.gather_values(files.lacks_shards(path, manifest)))
        if savers == strategy.world_size and not is_alone:
            if manifest["shards"]:
                checkpoint.pop("optimizer_states", None)  # the shard has this worker's own
            shard = files.read_shard(path, manifest, strategy.global_rank, strategy.gather_values, weights_only)
            alike = {name: checkpoint["state_dict"][name] for name in shard.get("in_file", ())}
            shard["checkpoint"].get("state_dict", {}).update(alike)  # shards lack what is the same in all workers
            return checkpoint | shard["checkpoint"], shard
        if savers:
            rank_zero_info(
                f"The checkpoint was saved by {savers} workers and is resumed by {strategy.world_size}"
                f"{', without the hidden folder that was beside it' if is_alone else ''}: all"
                " start from its average model, with worker 0's optimizer state."
            )
        return checkpoint, None

    def remove(self, path: str | Path, remove: Callable[[str], None]) -> None:
        """Remove a checkpoint; its shards on other machines go when all workers meet again."""
        file = self._saved_as.pop(str(path), self.place(path))
        self._do_later(partial(remove, file))
        if self._strategy.is_global_zero:  # others may want to keep it, if each worker goes by its own metric
            # Only what is there now: before the thread comes to it, others may save under this name again.
            self._do_later(partial(files.remove_shards, file, files.other_shards(file, ())))
            self._removed.add(_renamed(path, file))

    def finish(self) -> None:
        """Wait until what was saved is on disk, and what was removed is gone."""
        tasks, self._tasks = self._tasks, []
        if self._thread is not None:
            self._thread.shutdown()
            self._thread = None
        for task in tasks:
            task.result()

    def _do_later(self, task: Callable[[], None]) -> None:
        """Do this in a thread, after all that was to be done before and unless that fails."""
        if not self.is_training:
            task()
            return
        before = self._tasks[-1:]

        def run() -> None:
            for earlier in before:
                earlier.result()
            task()

        self._thread = self._thread or ThreadPoolExecutor(1, "checkpoints")
        self._tasks.append(self._thread.submit(run))

    def place(self, path: str | Path) -> str:
        """Where this worker saves what callbacks name so; if the network has split the run, the name tells the side."""
        name, ending = os.path.splitext(path)
        return self.on_this_machine(f"{name}{self._strategy.file_suffix}{self._strategy.own_suffix}{ending}")

    def on_this_machine(self, path: str | Path) -> str:
        """This path with worker 0's folders replaced by this worker's."""
        own_folders = self.own_folders() if self.folders else []
        for is_home, (its, own) in enumerate(zip(self.folders, own_folders, strict=False)):
            if "://" not in its and Path(path).is_relative_to(its):
                is_here = own == its or (is_home and os.access(its, os.W_OK))  # on a disk that machines share
                return str(path) if is_here else str(Path(own, Path(path).relative_to(its)))
        return str(path)

    def own_folders(self) -> list[str]:
        """This worker's project and home folders."""
        assert self._strategy.lightning_module is not None
        home = os.path.expanduser("~")  # "/" in some containers: everything would be below it
        return [self._strategy.lightning_module.trainer.default_root_dir, *([home] if home != "/" else [])]


def _renamed(path: str | Path, other: str) -> str:
    """The file of that name in the folder of this one."""
    return os.path.join(os.path.dirname(path), os.path.basename(other))


def _written(path: str) -> tuple[float, int]:
    """When a checkpoint was written, in seconds from now, and a number that tells its content from others."""
    if not os.path.isfile(path):
        return -math.inf, 0
    with open(path, "rb") as file:
        file.seek(max(os.path.getsize(path) - _INDEX_BYTES, 0))
        return os.path.getmtime(path) - time.time(), zlib.crc32(file.read())  # the clocks of machines differ


@contextmanager
def _at_hand(path: str, strategy: PeerStrategy) -> Iterator[str]:
    """Where to read a checkpoint: only one machine may have written it, and each may have a disk of its own."""
    here = {worker: its for worker, *its in strategy.gather_values([strategy.worker, *_written(path)])}
    _, newest = max(here.values())  # a machine that was lost may have an older file of this name

    def share(attempt: Any) -> Tensor:
        is_first = next((worker for worker in attempt.workers if here[worker][1] == newest), None) == strategy.worker
        return torch.from_numpy(np.fromfile(path, np.uint8)) if is_first else torch.empty(0, dtype=torch.uint8)

    shares = strategy.collectives.gather(share) if len({content for _, content in here.values()}) > 1 else {}
    if here[strategy.worker][1] == newest or not shares:
        yield path
        return
    with tempfile.NamedTemporaryFile(suffix=".ckpt") as file:  # at its own path it would be out of date next time
        for share_of_file in shares.values():  # all but one are empty
            share_of_file.numpy().tofile(file)
        file.flush()
        yield file.name
