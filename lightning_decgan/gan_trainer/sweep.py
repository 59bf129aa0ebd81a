"""The jobs of a sweep: where each one trains, what the sweeper gets, and what a failed job leaves behind.

A launcher may run jobs in other processes or on other machines. So the command learns of them from the sweep's folder.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar

from hydra.core.hydra_config import HydraConfig
from hydra.experimental.callback import Callback
from omegaconf import DictConfig, OmegaConf

from lightning_decgan.cli.results_file import read_summary
from lightning_decgan.compat.hydra_api import deletions_in_sweeps
from lightning_decgan.gan_trainer.last_lines import explain_briefly
from lightning_decgan.gan_trainer.options.parse import CommandLine, parse
from lightning_decgan.gan_trainer.options.stored_run import trained_steps
from lightning_decgan.gan_trainer.runs.folder import CONFIG, JOB_ERROR, leaves, load_config
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.errors import UsageError, one_line
from lightning_decgan.utils.files import write_json_atomically

log = logging.getLogger(__name__)


class OtherSweep(UsageError):
    """The folder holds another sweep. That ends the command, and not only one job."""


class SweepFolder(Callback):
    """Remembers the folder of the current sweep, and lets an Optuna search go on in it.

    Hydra tells the folder and the sweeper only to its callbacks and to the jobs.
    """

    path: ClassVar[Path | None] = None
    until_end: ClassVar[ExitStack] = ExitStack()  # the command closes it, as Hydra calls no hook after an error

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Hydra calls this in the command's own process, before the first job."""
        SweepFolder.path = Path(config.hydra.sweep.dir).absolute()
        SweepFolder.until_end.enter_context(deletions_in_sweeps())
        if _is_search(config.hydra):
            from lightning_decgan.gan_trainer import search

            SweepFolder.until_end.enter_context(search.installed())


def _is_search(hydra: Any) -> bool:
    return "hydra_optuna_sweeper" in hydra.sweeper._target_


def swept_options(line: CommandLine) -> dict[str, str]:
    """Return this job's values of the options that the command line or `hydra.sweeper.params` sweeps over."""
    hydra: Any = HydraConfig.get()
    params = parse([f"{name}=null" for name in hydra.sweeper.get("params") or ()]).options
    names = {option.key: option.name for option in (*params, *(each for each in line.options if each.is_sweep))}
    own: Any = OmegaConf.to_container(hydra.overrides.task)
    return {names[option.key]: option.text for option in parse(own).options if option.key in names}


def run_job(config: DictConfig, swept: Mapping[str, str], train: Callable[[], dict[str, Any] | None]) -> float:
    """Run one job of a sweep.

    Args:
        config: the job's options.
        swept: the options that tell this job from the others.
        train: settles `config`, trains, and returns the run's summary.

    Returns:
        The last Frechet distance, for the sweeper to minimize. A job without one returns infinity. So does a job that
        fails, because some sweepers would stop at an exception; its error is written to `JOB_ERROR`.

    Raises:
        OtherSweep: if the sweep's folder holds another sweep.
    """
    from lightning_decgan.callbacks.run_summary import cause_of

    hydra = HydraConfig.get()
    summary = None
    try:
        _check_scores(config)
        summary = train()
    except OtherSweep:
        raise
    except Exception as error:
        is_refused = isinstance(error, UsageError)
        reason = one_line(error) if is_refused else cause_of(error)
        brief = None if is_refused else explain_briefly(error, Path(config.run_dir).absolute())
        how = "is refused" if is_refused else "has failed"
        log.error("job %s %s: %s", hydra.job.num, how, brief or reason, exc_info=not is_refused and not brief)
        options = " ".join(f"{key}={value}" for key, value in swept.items())
        record = {"job": hydra.job.num, "options": options, "error": reason, "is_refused": is_refused}
        write_json_atomically(Path(hydra.runtime.output_dir, JOB_ERROR), record)
    score = ((summary or {}).get("scores") or {}).get("frechet_distance")
    return math.inf if score is None else score


def _check_scores(config: DictConfig) -> None:
    """Refuse a search that would have nothing to minimize."""
    if _is_search(HydraConfig.get()):
        targets = " ".join(str(value) for _, value in leaves(OmegaConf.to_container(config.callbacks)))
        if "FidelityCallback" not in targets or "RunSummary" not in targets:
            raise UsageError(
                "callbacks must score the run for Optuna, found none with both fidelity and run_summary: say"
                " callbacks=default"
            )


def go_on(config: DictConfig) -> dict[str, Any] | None:
    """Return the summary of a job that an earlier start has finished. Let any other go on, in a new folder."""
    first, own = Path(config.run_dir), ""
    if is_open_run() and (place := os.environ.get("LOCAL_RANK", "0")) != "0":
        own = f"-worker-{place}"  # all workers look at the same folders, and each trains in one of its own
    has_begun = (first / CONFIG).is_file()
    if has_begun and _options(load_config(first / CONFIG)) != _options(config):
        kind = "Optuna search" if _is_search(HydraConfig.get()) else "sweep"
        raise OtherSweep(f"hydra.sweep.dir must be new or the folder of the same {kind}, found another run in {first}")
    Path(HydraConfig.get().runtime.output_dir, JOB_ERROR).unlink(missing_ok=True)
    if not has_begun:
        config.run_dir = f"{first}{own}"
        return None
    folders = [first]
    while (following := first.with_name(f"{first.name}-{len(folders) + 1}")).exists():
        folders.append(following)
    for folder in folders:
        if (summary := read_summary(folder)).get("status") == "finished":
            config.run_dir = str(folder)
            return summary
    saved = [path for folder in folders if (path := folder / "checkpoints" / "last.ckpt").is_file()]
    if saved and trained_steps(str(saved[-1])) < config.steps:  # else it begins again
        config.ckpt_path = str(saved[-1])
    config.run_dir = f"{following}{own}"
    return None


def _options(config: Any) -> dict[str, Any]:
    """Return what a run was asked to learn, wherever it writes. An option that is null counts as one that it lacks."""
    options = leaves(OmegaConf.to_container(config))
    return {key: value for key, value in options if value is not None and key not in ("run_dir", "trainer.benchmark")}
