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

from lightning_decgan.cli.arguments import UsageError, one_line
from lightning_decgan.cli.last_lines import explain_briefly
from lightning_decgan.cli.options.config import trained_steps
from lightning_decgan.cli.options.words import options_in
from lightning_decgan.cli.run_folder.runs import CONFIG, JOB_ERROR, leaves, read_summary
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.utils.files import write_json_atomically

log = logging.getLogger(__name__)


class SweepFolder(Callback):
    """Remembers the folder of the current sweep, and lets an Optuna search go on in it.

    Hydra tells the folder and the sweeper only to its callbacks and to the jobs.
    """

    path: ClassVar[Path | None] = None
    until_end: ClassVar[ExitStack] = ExitStack()  # the command closes it, as Hydra calls no hook after an error

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Hydra calls this in the command's own process, before the first job."""
        SweepFolder.path = Path(config.hydra.sweep.dir).absolute()
        if _is_search(config.hydra):
            from lightning_decgan.cli import search

            SweepFolder.until_end.enter_context(search.installed())


def _is_search(hydra: Any) -> bool:
    return "hydra_optuna_sweeper" in hydra.sweeper._target_


def swept_options(typed: Mapping[str, str]) -> dict[str, str]:
    """Return this job's values of the options that the command line or `hydra.sweeper.params` sweeps over."""
    hydra: Any = HydraConfig.get()
    own = options_in(list(hydra.overrides.task))
    keys = [key.lstrip("+") for key in hydra.sweeper.get("params") or ()]
    keys += [key for key, value in typed.items() if "," in value or "(" in value]
    return {key: own[key] for key in keys if key in own and own[key] != typed.get(key)}


def run_job(config: DictConfig, swept: Mapping[str, str], train: Callable[[], dict[str, Any] | None]) -> float:
    """Train one job of a sweep, unless an earlier start of the same sweep has finished it.

    Args:
        config: the job's options. `run_dir` and `ckpt_path` are changed if the job goes on from an earlier start.
        swept: the options that tell this job from the others.
        train: trains with `config`, and returns the run's summary.

    Returns:
        The last Frechet distance, for the sweeper to minimize. A job without one returns infinity. So does a job that
        fails, because some sweepers would stop at an exception; its error is written to `JOB_ERROR`.

    Raises:
        UsageError: if the sweep's folder holds another sweep.
    """
    from lightning_decgan.callbacks.run_summary import cause_of

    hydra = HydraConfig.get()
    error_file = Path(hydra.runtime.output_dir, JOB_ERROR)
    summary = _go_on(config)
    error_file.unlink(missing_ok=True)
    try:
        _check_scores(config)
        summary = summary or train()
    except Exception as error:
        is_refused = isinstance(error, UsageError)
        reason = one_line(error) if is_refused else cause_of(error)
        brief = None if is_refused else explain_briefly(error, Path(config.run_dir).absolute())
        how = "is refused" if is_refused else "has failed"
        log.error("job %s %s: %s", hydra.job.num, how, brief or reason, exc_info=not is_refused and not brief)
        options = " ".join(f"{key}={value}" for key, value in swept.items())
        write_json_atomically(
            error_file, {"job": hydra.job.num, "options": options, "error": reason, "is_refused": is_refused}
        )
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


def _go_on(config: DictConfig) -> dict[str, Any] | None:
    """Where a sweep is started again: the summary of a finished run; None if the run goes on, in a new folder."""
    first, own = Path(config.run_dir), ""
    if is_open_run():  # all workers look at the same folders, and each trains in one of its own
        config.workers = 1  # as `train` has written there
        if (place := os.environ.get("LOCAL_RANK", "0")) != "0":
            own = f"-worker-{place}"
    if not (first / CONFIG).is_file():
        config.run_dir = f"{first}{own}"
        return None
    if _options(OmegaConf.load(first / CONFIG)) != _options(config):
        kind = "Optuna search" if _is_search(HydraConfig.get()) else "sweep"
        raise UsageError(f"hydra.sweep.dir must be new or the folder of the same {kind}, found another run in {first}")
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
    """What a run was asked for, wherever it writes; its file has the absolute path of the data."""
    options = dict(leaves(OmegaConf.to_container(config)))
    del options["run_dir"]
    return options | {"data.root": os.path.abspath(os.path.expanduser(str(options.get("data.root"))))}
