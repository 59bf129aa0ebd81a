"""`decgan train`: from a configuration to a trained GAN and a folder that says all about it.

A Hydra application over conf/. An option is parsed by `options/parse.py`, settled by `settle.py` and built by
`build.py`. All that happens in this process and before any worker is started, so bad input ends the run at once.
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import sys
import warnings
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import hydra
from hydra.core.hydra_config import HydraConfig
from hydra.types import RunMode
from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException

from lightning_decgan.cli.arguments import announce_torch, usable_cores
from lightning_decgan.cli.conf_folder import config_dir
from lightning_decgan.cli.race import Goal, races
from lightning_decgan.cli.results_file import RESULTS, write_results
from lightning_decgan.compat.hydra_api import MIGRATION_WARNINGS, let_workers_receive_partials
from lightning_decgan.gan_trainer import last_lines, sweep
from lightning_decgan.gan_trainer.commands.report import write_report
from lightning_decgan.gan_trainer.options import joining
from lightning_decgan.gan_trainer.options.parse import parse
from lightning_decgan.gan_trainer.options.spelling import check_typed
from lightning_decgan.gan_trainer.runs.comparison import group_by_setting, jobs_with_options
from lightning_decgan.gan_trainer.runs.folder import claim_folder, failed_jobs, holds_run, runs_below
from lightning_decgan.gan_trainer.settle import Request, Settled, prepare, settle
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.exits import WORKERS_LOST
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.launch.journal import Note
from lightning_decgan.utils.errors import UsageError
from lightning_decgan.utils.quiet import silence_warnings
from lightning_decgan.utils.temporary import changed, restored_environment
from lightning_decgan.utils.terminal import after_failure, log_detail

if TYPE_CHECKING:
    from lightning_decgan.compat.lightning_api import Trainer
    from lightning_decgan.gan_trainer.runs.facts import Run

log = logging.getLogger(__name__)


def main(argv: Sequence[str]) -> int:
    """Runs `decgan train`.

    Args:
        argv: Hydra's command line: overrides, `-m`, `--help`, `--config-dir` and so on; and `resume=RUN`.

    Returns:
        The exit code: 0 done, 1 after a NaN or on a full disk, 75 done without workers that were lost on the way,
        unless they may come and go. A sweep ends with 1 if a job has failed, or else with 2 if one was refused.
    """
    line = parse(argv)
    if not line.only_asks:
        check_typed(line)
        announce_torch("train")
    elif "--shell-completion" not in line.flags:
        print("decgan train: reading the config files ...", file=sys.stderr, flush=True)
    request = prepare(line, None if line.is_sweep or "--help" in line.flags else joining.fetch_offer())
    if request.told:
        print(request.told, file=sys.stderr)
    jobs = _Jobs(request)

    def job(config: DictConfig) -> float | None:  # Hydra needs a function
        return jobs.run(config)

    sweep.SweepFolder.path = None
    try:
        _run_hydra(job, request.config_name, [*request.flags, *request.overrides])
    except BaseException:  # a run that has failed or was interrupted has a page too
        with after_failure("writing the report"):
            jobs.write_page()
        raise
    return jobs.exit_code(jobs.write_page())


@dataclass
class _Jobs:
    """The runs of one command, and how they have ended. Hydra would print lines of its own about an error.

    Attributes:
        request: what the command asks for.
        folders: of the jobs that ran in this process.
        refusal: why a single run has not begun.
        failure: why a single run has failed, if one line says it.
    """

    request: Request
    folders: list[Path] = field(default_factory=list)
    refusal: UsageError | None = None
    failure: str | None = None

    def run(self, config: DictConfig) -> float | None:
        """Train one run. In a sweep, return its score for Hydra's sweeper."""
        from lightning_decgan.gan_trainer.callbacks.log_file import tidy_terminal

        tidy_terminal()
        try:
            if HydraConfig.get().mode == RunMode.MULTIRUN:
                sweep.SweepFolder.path = sweep.SweepFolder.path or Path(HydraConfig.get().sweep.dir).absolute()
                swept = sweep.swept_options(self.request.line)
                return sweep.run_job(config, swept, partial(self._settle_and_train, config, swept))
            self._run_alone(config)
            return None
        finally:
            with suppress(OmegaConfBaseException):
                self.folders.append(Path(config.run_dir).absolute())

    def _settle_and_train(self, config: DictConfig, swept: Mapping[str, str] | None = None) -> dict[str, Any] | None:
        job = settle(config, self.request, swept)
        return job.summary or train(job, self.request.told)

    def _run_alone(self, config: DictConfig) -> None:
        try:
            self._settle_and_train(config)
        except UsageError as error:
            _remove_unused(Path(HydraConfig.get().runtime.output_dir))
            self.refusal = error
        except Exception as error:
            self.failure = last_lines.explain_briefly(error, Path(config.run_dir).absolute())
            if self.failure is None:
                raise

    def write_page(self) -> list[Run]:
        """Write the page of the run or the sweep, and return its runs."""
        if self.refusal is not None:
            return []
        with suppress(OSError) if self.failure else nullcontext():  # the disk may be full
            return _write_page(self.folders, sweep.SweepFolder.path)
        return []

    def exit_code(self, runs: Sequence[Run]) -> int:
        """Say what has failed, and return the command's exit code. Raises the refusal of a single run."""
        if self.refusal is not None:
            raise self.refusal
        if self.failure is not None:
            print(f"decgan train: error: {self.failure}", file=sys.stderr)
            return 1
        failed = failed_jobs(sweep.SweepFolder.path) if sweep.SweepFolder.path else []
        for each in failed:
            print(f"decgan train: error: job {each['job']} ({each['options']}): {each['error']}", file=sys.stderr)
        if failed:
            return 2 if all(each["is_refused"] for each in failed) else 1
        comes_and_goes = is_open_run()  # with `decgan run`, where that is no fault
        return WORKERS_LOST if any(run.summary["lost_workers"] for run in runs) and not comes_and_goes else 0


def _write_page(folders: Sequence[Path], sweep_folder: Path | None) -> list[Run]:
    """Write the page of a run or a sweep, if any run has begun, and return the runs."""
    paths = [folder for folder in folders if holds_run(folder)]
    if sweep_folder and runs_below(sweep_folder):
        paths.append(sweep_folder)
    if not paths:
        return []
    page = (sweep_folder or paths[0]) / "report.html"
    runs = write_report(paths, page)
    write_results(jobs_with_options(runs), page.with_name(RESULTS))
    if sweep_folder:
        found = races((setting.contender for setting in group_by_setting(runs)), Goal())
        print(*filter(None, (race.verdict for race in found)), f"results:    {page.with_name(RESULTS)}", sep="\n")
    print(f"report:     {page}")
    return runs


def _run_hydra(job: Callable[[DictConfig], Any], config_name: str, words: Sequence[str]) -> None:
    """Runs a job as a Hydra application with these words as its command line, and lets its errors reach the caller."""
    with ExitStack() as changes:
        # Hydra reads its command line from sys.argv alone, and prints errors unless it is asked to raise them.
        changes.enter_context(changed(sys, argv=["decgan train", *words]))
        changes.enter_context(restored_environment(HYDRA_FULL_ERROR="1"))
        changes.enter_context(sweep.SweepFolder.until_end)
        changes.enter_context(
            changed(logging, raiseExceptions=False)
        )  # or a full disk prints a traceback for each line
        # From Python 3.14 on, argparse checks each help text when it is added, and one of Hydra 1.3 is no string.
        if hasattr(ArgumentParser, "_check_help"):
            changes.enter_context(changed(ArgumentParser, _check_help=lambda *_: None))
        for beginning in MIGRATION_WARNINGS:
            silence_warnings(beginning)
        hydra.main(version_base="1.3", config_path=str(config_dir()), config_name=config_name)(job)()


def train(job: Settled, told: str = "") -> dict[str, Any] | None:
    """Builds and trains a job; results go to the folder `job.config.run_dir`.

    Args:
        job: its settled configuration.
        told: lines that the user has seen; warnings do not repeat them.

    Returns:
        The content of `summary.json`; None if the configuration has no `RunSummary`.

    Raises:
        UsageError: if a value of the configuration cannot be used, before any worker is started.
    """
    from lightning_decgan.callbacks.batches import find_callback
    from lightning_decgan.callbacks.run_summary import RunSummary
    from lightning_decgan.gan_trainer.yardstick import judge_run

    config, typed = job.config, job.typed
    # The next run of a sweep must not inherit this run's port or seed through the environment.
    with restored_environment(), _environment():
        trainer, model, datamodule = _build(job, told)
        run_dir = _begin(config, typed, trainer, datamodule)
        summary_path = getattr(find_callback(trainer, RunSummary), "path", None)
        has_signal = _fit(config, typed, trainer, model, datamodule, summary_path)
    summary = json.loads(summary_path.read_text()) if summary_path is not None and summary_path.is_file() else None
    lines = [f"results:    {run_dir}"]
    if summary:
        lines = last_lines.report(summary, run_dir, judge_run(summary, trainer, datamodule), config.ckpt_path)
    lines += last_lines.trouble(config, typed, summary or {})
    for line in lines:
        log_detail(line)
    print("\n".join(lines), flush=True)
    if has_signal and HydraConfig.initialized() and HydraConfig.get().mode == RunMode.MULTIRUN:
        raise KeyboardInterrupt  # this run was at its end already; those that would follow are not begun
    return summary


def _build(job: Settled, told: str) -> tuple[Trainer, Any, Any]:
    """Share out the cores, seed, and make the Trainer, the module and the data."""
    import torch

    from lightning_decgan.compat.lightning_api import _num_cpus_available, seed_everything, takes
    from lightning_decgan.gan_trainer.build import make_run, warnings_logged_once
    from lightning_decgan.gan_trainer.contradictions import without_effect

    config = job.config
    if (cores := usable_cores()) < _num_cpus_available():  # Lightning would share out all that it sees
        os.environ.setdefault("OMP_NUM_THREADS", str(max(cores // config.workers, 1)))
        torch.set_num_threads(min(torch.get_num_threads(), cores))
    seed_everything(config.seed, workers=True, **({"verbose": False} if takes(seed_everything, "verbose") else {}))
    with warnings_logged_once(told):
        trainer, model, datamodule = make_run(config, job.changes, job.network)
    if job.network is not None:
        log.info("each worker stands for a machine on an emulated network: %s", job.network)
    if job.pretrained is not None:
        log.info("%s", job.pretrained.load_into(model))
    for line in without_effect(config, job.typed, trainer):
        log.warning("%s", line)
    return trainer, model, datamodule


def _begin(config: DictConfig, typed: Mapping[str, str], trainer: Trainer, datamodule: Any) -> Path:
    """Claim the run's folder and return it. Tell the user, and machines that may join."""
    from lightning_decgan.callbacks.batches import find_callback
    from lightning_decgan.callbacks.sample_grid import REAL, SampleGrid
    from lightning_decgan.data import ImageDataModule

    run_dir = claim_folder(config, typed)
    if is_open_run():
        _note_folder(run_dir)
        joining.publish(joining.make_offer(config, datamodule))
    log.info("run folder: %s", run_dir)
    grids = getattr(find_callback(trainer, SampleGrid), "dirpath", None)
    if grids and isinstance(datamodule, ImageDataModule):
        log.info("real images, as the networks get them: %s", grids / REAL)
    return run_dir


def _fit(
    config: DictConfig, typed: Mapping[str, str], trainer: Trainer, model: Any, datamodule: Any, summary: Path | None
) -> bool:
    """Train, and return whether a signal has come too late to stop that. If it fails, log why, and how to go on."""
    from lightning_decgan.callbacks.batches import find_callback
    from lightning_decgan.callbacks.run_summary import cause_of, mark_failed
    from lightning_decgan.compat.lightning_api import call_loading
    from lightning_decgan.gan_trainer.callbacks.log_file import warnings_in_file
    from lightning_decgan.gan_trainer.callbacks.stopping import SaveAndStop, StopOnSignals
    from lightning_decgan.strategy.worker_processes import let_parametrized_layers_travel

    # The gossip strategy's launcher does so too; those of Lightning, which strategy=ddp has, do not.
    let_parametrized_layers_travel(model)
    try:
        with warnings_in_file(), StopOnSignals(find_callback(trainer, SaveAndStop), summary) as stop:
            call_loading(trainer.fit, model, datamodule=datamodule, ckpt_path=config.ckpt_path, weights_only=True)
    except BaseException as error:
        # Lightning turns Ctrl-C into an exit
        is_interrupted = isinstance(error, SystemExit) and isinstance(error.__context__, KeyboardInterrupt)
        reason = cause_of(KeyboardInterrupt() if is_interrupted else error)
        if summary is not None:  # the worker that writes it may have been ended before it could say so
            mark_failed(summary, reason)
        is_stopped = isinstance(error, SystemExit | KeyboardInterrupt)
        log.error("%s: %s", "training stopped" if is_stopped else "training failed", reason)
        for line in last_lines.way_on(config, typed, error):
            log.error("%s", line)
        if is_interrupted:
            raise KeyboardInterrupt from error
        raise
    return bool(stop.signals)


def _note_folder(run_dir: Path) -> None:
    """Write down where this worker trains. If it takes the place of one that has died, say so in that one's summary."""
    from lightning_decgan.callbacks.run_summary import mark_failed

    journal, local_rank = Launch.read().journal, os.environ["LOCAL_RANK"]
    folder = journal.text(Note.RUN_FOLDER, local_rank)
    earlier = Path(folder, "summary.json") if folder else None
    if earlier and earlier.is_file() and json.loads(earlier.read_text())["status"] == "running":
        mark_failed(earlier, f"its worker has died; another one goes on in {run_dir}")
    journal.add(Note.RUN_FOLDER, local_rank, str(run_dir))


def _remove_unused(folder: Path) -> None:
    """Removes a folder in which there is nothing but Hydra's empty log."""
    with suppress(OSError, ValueError):
        (file,) = folder.iterdir()
        if file.suffix == ".log" and not file.stat().st_size:
            file.unlink()
            folder.rmdir()


@contextmanager
def _environment() -> Iterator[None]:
    """Sets the start method and the environment variables that workers inherit. The caller restores the variables."""
    start_method = multiprocessing.get_start_method(allow_none=True)
    if start_method not in (None, "fork", "forkserver", "spawn"):
        # In a process of Hydra's joblib launcher it is "loky", which processes started from there have never heard of
        multiprocessing.set_start_method("spawn", force=True)
    let_workers_receive_partials()
    silence_warnings("The dirpath has changed from")  # a resumed run has a new folder
    silence_warnings("GossipMonitor has nothing to show")  # it is among the default callbacks of every strategy
    quiet = "ignore::FutureWarning:lightning.pytorch.utilities._pytree"  # of Lightning about torch
    os.environ["PYTHONWARNINGS"] = ",".join(filter(None, [quiet, os.environ.get("PYTHONWARNINGS")]))
    # This process may train too, and has read that variable when it began.
    warnings.filterwarnings("ignore", category=FutureWarning, module=r"lightning\.pytorch\.utilities\._pytree")
    # Lightning's guesses: loader processes, say, which make images in memory slower
    os.environ.setdefault("POSSIBLE_USER_WARNINGS", "off")
    os.environ["PYTHONSAFEPATH"] = "1"  # a socket.py among somebody's images must not take the place of Python's own
    try:
        yield
    finally:
        if "wandb" in sys.modules:  # it would write the next run into this one's
            sys.modules["wandb"].finish(exit_code=int(sys.exception() is not None))
            sys.modules["wandb"].teardown()  # workers find its service by a variable, which the next run lacks
        if multiprocessing.get_start_method(allow_none=True) != start_method:
            multiprocessing.set_start_method(start_method, force=True)
