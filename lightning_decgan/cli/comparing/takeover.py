"""Gives a script's Trainer the strategy and the workers of a job. `strategy/autoload.py` calls this module."""

from __future__ import annotations

import inspect
import sys
import warnings
from functools import cache, wraps
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from lightning_decgan.cli.comparing.job import ALONE, Job
from lightning_decgan.cli.comparing.watching import note_trainer, watch
from lightning_decgan.compat.patches import patch


@cache
def take_over(module: ModuleType) -> None:
    """Change the class `Trainer` in this module of Lightning."""
    watch()  # torch's import has tried that, but ignores errors
    construct, fit, save = module.Trainer.__init__, module.Trainer.fit, module.Trainer.save_checkpoint
    job = Job.read()

    @wraps(construct)
    def construct_for_job(*args: Any, **kwargs: Any) -> None:
        note_trainer()
        call = inspect.signature(construct).bind(*args, **kwargs)
        call.apply_defaults()
        _change_arguments(call.arguments, job)
        construct(*call.args, **call.kwargs)

    @wraps(fit)
    def fit_and_exit(trainer: Any, *args: Any, **kwargs: Any) -> None:
        fit(trainer, *args, **kwargs)
        if any(getattr(callback, "has_finished", False) is True for callback in trainer.callbacks):
            sys.exit(0)  # the script would go on to save or use a model that has trained only briefly

    @wraps(save)
    def save_in_folder(trainer: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        # The copy in which the script runs is inside too.
        is_inside = "://" not in str(filepath) and Path(filepath).resolve().is_relative_to(job.folder)
        save(trainer, filepath if is_inside else Path(job.folder, "checkpoints", Path(filepath).name), *args, **kwargs)

    patch(module.Trainer, __init__=construct_for_job, fit=fit_and_exit, save_checkpoint=save_in_folder)


def _change_arguments(arguments: dict[str, Any], job: Job) -> None:
    """Change the arguments of a Trainer in place. These imports follow the script's choice of a Lightning."""
    from lightning_decgan.cli.comparing.recording import callbacks_for, silent_logger
    from lightning_decgan.compat.lightning_api import ClusterEnvironment, LightningEnvironment, ModelCheckpoint

    warnings.filterwarnings("ignore", r"`isinstance\(treespec, LeafSpec\)` is deprecated")
    has_gpu = arguments["accelerator"] != "cpu" and torch.cuda.is_available()
    gpus = torch.cuda.device_count() if has_gpu else job.workers
    devices = max(count for count in range(1, gpus + 1) if job.workers % count == 0)
    strategy = _make_strategy(job, arguments["strategy"], workers_per_device=job.workers // devices)
    callbacks = _as_list(arguments["callbacks"])
    for number, saver in enumerate(each for each in callbacks if isinstance(each, ModelCheckpoint)):
        saver.dirpath = str(Path(job.folder, "checkpoints", str(number)))
    plugins = [plugin for plugin in _as_list(arguments["plugins"]) if not isinstance(plugin, ClusterEnvironment)]
    arguments.update(
        strategy=strategy,
        accelerator="cuda" if has_gpu else "cpu",
        devices=devices,
        num_nodes=1,
        plugins=[*plugins, LightningEnvironment()],
        callbacks=callbacks_for(job, strategy, callbacks),
        logger=arguments["logger"] is not False and silent_logger(job.folder),
        default_root_dir=job.folder,
        max_time=None,  # the workers' real time says nothing here
    )


def _as_list(given: Any) -> list[Any]:
    if given is None:
        return []
    return [*given] if isinstance(given, list | tuple) else [given]


def _make_strategy(job: Job, scripts_strategy: Any, workers_per_device: int) -> Any:
    """Make the job's preset. A gossip strategy of the script's own keeps its settings."""
    from omegaconf import OmegaConf

    from lightning_decgan.baselines.ddp import DDP, Unwrapped
    from lightning_decgan.cli.conf_folder import preset
    from lightning_decgan.compat.hydra_api import instantiate
    from lightning_decgan.strategy import DecentralizedGossipStrategy

    if job.method == ALONE:  # it has a process group, as the script may need one
        return Unwrapped() if scripts_strategy == "auto" else DDP(find_unused_parameters=True)
    if job.method == "gossip" and isinstance(scripts_strategy, DecentralizedGossipStrategy):
        scripts_strategy.workers_per_device = workers_per_device
        scripts_strategy._start_method = "popen"
        return scripts_strategy
    options = preset("strategy", job.method)
    # Values that link to the options of `decgan train` take the class's defaults.
    own = {key: options[key] for key in options if not OmegaConf.is_interpolation(options, str(key))}
    return instantiate(own, start_method="popen", workers_per_device=workers_per_device)
