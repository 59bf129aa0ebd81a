"""Decides where checkpoints and logs go when machines have different folders, or another worker takes over writing.

Callbacks run on every worker. They name files by worker 0's project folder, which on this machine may belong to another
user. A machine with `data="own"` keeps its own folders and log versions instead, and tells no other machine of them.
"""

from __future__ import annotations

import csv
import os
import re
import sys
import time
import warnings
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_decgan.compat.lightning_api import CSVLogger, MLFlowLogger, ModelCheckpoint, WandbLogger
from lightning_decgan.peers.membership.members import SILENT, View
from lightning_decgan.strategy.fit_state import Run

if TYPE_CHECKING:
    from lightning_decgan.compat.lightning_api import Trainer

_LINE_BYTES = 1 << 20  # longer than any line of a log
_SPLIT_TIMEOUTS = 3  # workers that fall silent within this many timeouts may be across the same network split


class Files:
    """Maps the names of a run's files to paths on this machine.

    Attributes:
        folders: worker 0's project and home folders.
        split_suffix: appended to all names if the network has split the run and this worker is on the smaller side.
        own_suffix: appended to all names if this machine has files of another run under the same names.
    """

    def __init__(self, run: Run) -> None:
        self._run = run
        self.folders: list[str] = []
        self._project = ""  # the folder into which all workers of this machine write their shards
        self.split_suffix = self.own_suffix = ""
        self._logs_suffix: str | None = None  # the suffix with which this worker logs; None if it does not log
        self._run_name = ""  # the run whose files are on this machine
        self._tracked: list[str | None] = []  # for each logger, the id of the run in W&B or MLflow
        self._view = View()
        # For each worker that fell silent: when this worker noticed it, and its machine.
        self._fell_silent: dict[int, tuple[float, str]] = {}

    @property
    def suffix(self) -> str:
        """The suffix that is appended to the names of checkpoints and logs."""
        return self.split_suffix + self.own_suffix

    def place(self, path: str | Path) -> str:
        """Return the path at which this worker saves the file that callbacks call `path`."""
        name, ending = os.path.splitext(path)
        return self.on_this_machine(f"{name}{self.suffix}{ending}")

    def on_this_machine(self, path: str | Path) -> str:
        """Return `path` with worker 0's project or home folder replaced by this worker's."""
        own_folders = self.own_folders() if self.folders else []
        for kind, theirs, ours in zip(("project", "home"), self.folders, own_folders, strict=False):
            if "://" not in theirs and Path(path).is_relative_to(theirs):
                # A writable home folder is on a disk that the machines share.
                is_same_folder = ours == theirs or (kind == "home" and os.access(theirs, os.W_OK))
                return str(path) if is_same_folder else str(Path(ours, Path(path).relative_to(theirs)))
        return str(path)

    def own_folders(self) -> list[str]:
        """Return this worker's project and home folders."""
        home = os.path.expanduser("~")  # this is "/" in some containers, and every path would be below it
        project = self._project or self._run.trainer.default_root_dir
        return [project] if home == "/" else [project, home]

    def agree_to_resume(self, path: Any, is_private: bool) -> Any:
        """Return `path`, or if only other workers have one, a path that stands for theirs. All must call this."""
        report = [bool(path), None] if is_private else [path and str(path), self.own_folders()]
        for their_path, their_folders in self._run.gather_values(report, "ckpt_path"):
            if their_path and not path:
                if is_private or their_folders is None:  # there is no such file, so this worker is sent a copy
                    return os.path.join(self._run.trainer.default_root_dir, "checkpoint-of-another-site")
                # The other worker's folders are needed to translate the path for this machine.
                path, self.folders = their_path, their_folders
        return path

    # ---- who writes ----

    def agree(self) -> None:
        """Give all workers worker 0's folders and log versions, so that any can take over. All must call this."""
        self._project = ""
        own = self._describe(self.own_folders())
        node = self._run.trainer.node_rank
        reports = self._run.gather_values([node, self._between_machines(own)])
        _, first = reports[0]
        if not self._run.settings.plan.may_have_sites:
            self._project = _common_project(first, next(its for its_node, its in reports if its_node == node))
        if self._run.settings.data == "own":
            first = self._run.sites.from_first_of_machine("the folders of logs", own)
        directory, world = self._run.directory, self._run.world
        self.folders = first["folders"]
        self._run_name = directory.run_name
        self._view = directory.view
        self._take_versions(first)
        self._logs_suffix = self.suffix if world.is_first else None

    def describe(self) -> dict[str, Any]:
        """Return where this worker writes its files, for a joining worker to adopt."""
        return self._between_machines(self._describe())

    def _between_machines(self, description: Mapping[str, Any]) -> dict[str, Any]:
        """Return a description as it may leave or enter this machine."""
        if self._run.settings.data != "own":
            return dict(description)
        in_names = {key: re.sub(r"[^\w-]", "", description[key]) for key in ("run", "split_suffix")}
        return {**description, **in_names, "folders": [], "versions": [], "tracked": []}

    def _describe(self, folders: list[str] | None = None) -> dict[str, Any]:
        """Return where this worker writes its files. Only `agree` passes `folders`."""
        loggers = self._run.trainer.loggers
        versions = [logger.version if hasattr(logger, "_version") else None for logger in loggers]
        return {
            "folders": folders or self.folders,
            "versions": [version if isinstance(version, int | str) else None for version in versions],
            "tracked": [*map(_tracked_run, loggers)] if self._logs_suffix is not None or folders else self._tracked,
            "numbers": None if folders else self._folder_inodes(),
            "run": self._run_name,
            "split_suffix": self.split_suffix,
            "other_side": [machine for _, machine in self._fell_silent.values()],
            "own_suffix": self.own_suffix,
        }

    def join(self, other: Mapping[str, Any]) -> None:
        """Adopt the folders and log versions that another worker's `describe` has returned."""
        other = self._between_machines(other)
        has_begun_anew_here = self._run_name and not self.own_suffix
        inodes_before = self._folder_inodes() if has_begun_anew_here else []
        ends_split = self._run.directory.endpoint.machine in other["other_side"]
        self.folders, self.split_suffix = other["folders"], "" if ends_split else other["split_suffix"]
        self._logs_suffix = None
        self._take_versions(other)
        if other["run"] != self._run_name:
            # A folder is another run's if it exists, and neither the other worker nor this one was writing to it.
            inodes = zip(self._folder_inodes(), other["numbers"], strict=False)
            has_foreign_folder = any(ours not in (None, theirs, *inodes_before) for ours, theirs in inodes)
            self._run_name = other["run"]
            self.own_suffix = f"-{other['run'][:4]}" if has_foreign_folder else ""

    def update_members(self) -> None:
        """Update the file names and the logging worker for the current members, and log each change as an event."""
        run, engine = self._run, self._run.engine
        assert engine is not None
        for kind, detail in self.follow(run.directory.view, run.world.is_first):
            engine.events.add(kind, engine.steps, run.worker, detail)

    def follow(self, view: View, is_first: bool) -> list[tuple[str, str]]:
        """Adapt to the workers in `view`; return the kind and the text of each change that the user should hear of."""
        before, self._view = self._view, view
        news = []
        if view.workers != before.workers:
            news += self._follow_split(before, view)
        if is_first and self._logs_suffix != self.suffix:
            if self._logs_suffix is None:
                news.append(("took_over", "this worker logs and writes checkpoints from now on"))
                for logger, run_id in zip(self._run.trainer.loggers, self._tracked, strict=False):
                    if run_id and not self.split_suffix:  # during a split the other side keeps writing to that run
                        _continue_tracked_run(logger, run_id)
            continue_logs(self._run.trainer, self.suffix)
        self._logs_suffix = self.suffix if is_first else None
        return news

    def _follow_split(self, before: View, view: View) -> list[tuple[str, str]]:
        """Set `split_suffix` if the network has split the run, or clear it if that is over; return such a change."""
        new_machines = {view.rows[worker].endpoint.machine for worker in {*view.workers} - {*before.workers}}
        are_back = any(machine in new_machines for _, machine in self._fell_silent.values())
        # A split cuts off the whole other side at once, but its workers may time out one after another.
        now = time.perf_counter()
        window = _SPLIT_TIMEOUTS * self._run.directory.timeout
        silent = {
            worker: (now, before.rows[worker].endpoint.machine)
            for worker in before.workers
            if view.gone.get(worker, "").startswith(SILENT)
        }
        self._fell_silent = ({} if are_back else self._fell_silent) | silent
        other_side = [worker for worker, (since, _) in self._fell_silent.items() if now - since < window]
        # This side renames its files if the other side is larger, or is as large and has the lowest worker number.
        if silent and view.workers and (len(other_side), -min(other_side)) > (len(view.workers), -view.workers[0]):
            self.split_suffix = self.split_suffix or f"-apart-{view.workers[0]}"
            return [("split", f"checkpoints and logs of this side are named *{self.split_suffix}")]
        if self.split_suffix and are_back:
            self.split_suffix = ""
            return [("whole", "checkpoints have their usual names again")]
        return []

    def _take_versions(self, other: Mapping[str, Any]) -> None:
        self._tracked = other.get("tracked", [])
        for logger, version in zip(self._run.trainer.loggers, other["versions"], strict=False):
            if version is not None and hasattr(logger, "_version"):
                logger._version = version

    def _folder_inodes(self) -> list[int | None]:
        """Return the inode of each checkpoint and log folder, or None where the folder does not exist.

        The inode tells a folder from one of the same name on another disk.
        """
        trainer = self._run.trainer
        savers = (callback for callback in trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint))
        # The checkpoint folders come first, as some workers may have no logger.
        folders = [saver.dirpath and self.on_this_machine(saver.dirpath) for saver in savers]
        folders += [logger.log_dir if hasattr(logger, "_version") else None for logger in trainer.loggers]
        return [os.stat(folder).st_ino if folder and os.path.isdir(folder) else None for folder in folders]


def _common_project(first: Mapping[str, Any], first_here: Mapping[str, Any]) -> str:
    """Return the project folder of this machine, given the descriptions of worker 0 and of this machine's first.

    Hydra names a folder after the second in which a process starts. If worker 0's is here too, the disk is shared.
    """
    folder = first["folders"][0]
    hydra = sys.modules.get("hydra.core.hydra_config")
    is_shared = hydra is not None and hydra.HydraConfig.initialized() and os.access(folder, os.W_OK)
    return folder if is_shared else first_here["folders"][0]


def _tracked_run(logger: Any) -> str | None:
    """Return the id of a logger's run in W&B or MLflow, or None for other loggers."""
    run_id = logger.version if isinstance(logger, WandbLogger | MLFlowLogger) else None
    return run_id if isinstance(run_id, str) else None


def _continue_tracked_run(logger: Any, run_id: str) -> None:
    """Make a logger that has not begun a run yet write to the run of the previous main worker."""
    if isinstance(logger, WandbLogger):
        logger._id = run_id
        logger._wandb_init.update(id=run_id, resume="allow")
    elif isinstance(logger, MLFlowLogger) and not logger._initialized:
        with suppress(sys.modules["mlflow"].MlflowException):  # each machine may have a store of its own
            logger._mlflow_client.update_run(run_id, "RUNNING")  # the previous main worker may have marked it as failed
            logger._run_id = run_id


def follow_logs(trainer: Trainer) -> None:
    """Make later logging append to the logs that spawned workers have written.

    The process that launched the workers calls this after they have exited. It applies to that process, and to the
    workers that it launches later.
    """
    for logger in trainer.loggers:
        if isinstance(logger, CSVLogger):
            logger._experiment = None  # the main worker has already written the rows that were pending here
    continue_logs(trainer, "")


def continue_logs(trainer: Trainer, suffix: str) -> None:
    """Make the loggers append to the previous main worker's files, with `suffix` at the end of the version's name."""
    for logger in list[Any](trainer.loggers):
        # The dummy logger of fast_dev_run passes every `hasattr`, and must keep its writer.
        if "_version" in vars(logger):
            if getattr(logger, "_experiment", None) is not None:
                # This worker was the main worker before, and the files may have grown since.
                logger.finalize("success")
                logger._experiment = None
            version = logger.version if isinstance(logger.version, str) else f"version_{logger.version}"
            if suffix or "-apart-" in version:
                logger._version = version.partition("-apart-")[0].removesuffix(suffix) + suffix
        if isinstance(logger, CSVLogger) and os.path.isdir(folder := os.path.expanduser(logger.log_dir)):
            # Lightning's writer deletes an existing file, which may hold weeks of rows, so move it aside.
            path = os.path.join(folder, "metrics.csv")
            aside = f"{path}.before"
            if os.path.isfile(path):
                os.replace(path, aside)
            with warnings.catch_warnings(action="ignore"):  # Lightning warns that the file will be deleted
                writer = logger.experiment
            if os.path.isfile(aside):
                os.replace(aside, path)
                _drop_unfinished_line(path)
                with open(path, newline="") as file:
                    writer.metrics_keys = next(csv.reader(file), [])


def _drop_unfinished_line(path: str) -> None:
    """Cut a file after its last line break, because a lost worker may have written only half of a line."""
    with open(path, "rb+") as file:
        begin = max(os.path.getsize(path) - _LINE_BYTES, 0)
        file.seek(begin)
        file.truncate(begin + file.read().rfind(b"\n") + 1)
