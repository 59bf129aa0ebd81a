"""Settles the option `network` of `decgan train`: checks it, and measures a step if the user has not said its time."""

from __future__ import annotations

import hashlib
import json
import logging
import multiprocessing
import re
import warnings
from concurrent.futures import ProcessPoolExecutor
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from lightning_decgan.callbacks.step_timer import StepTimer
from lightning_decgan.gan_trainer.build import make
from lightning_decgan.gan_trainer.options.spelling import nearest
from lightning_decgan.gan_trainer.runs.folder import leaves
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.peers.transport.emulation import Network
from lightning_decgan.utils.errors import UsageError, as_usage_error
from lightning_decgan.utils.files import import_from_here, write_json_atomically
from lightning_decgan.utils.locks import lock

log = logging.getLogger(__name__)

_NO_MATTER = re.compile(r"lr$|lr_scheduler|betas|seed$|partition|alpha$|devices|_dir$|val_")  # for a step's time


def settle_network(config: DictConfig, is_sweep: bool) -> Network | None:
    """Return the emulated network of a job, or None. The jobs of a sweep share the measurement of equal steps.

    Raises:
        UsageError: if the network's options cannot be used.
    """
    if not config.get("network"):
        return None
    if is_open_run():
        raise UsageError("network must be none under decgan run, whose machines are real, found an emulated one")
    known = [field.name for field in fields(Network)]
    options: Any = OmegaConf.to_container(config.network, resolve=True)
    for key in options.keys() - known:
        raise UsageError(f"nothing reads network.{key}{nearest(key, known) or ': there are ' + ', '.join(known)}")
    if "mbit" not in options:
        raise UsageError("network.mbit must be given: add it to the command, or a preset such as network=home")
    with as_usage_error(TypeError, ValueError, prefix="network."):
        network = Network(**options)
    if network.step_ms is not None:
        return network
    if not is_sweep:
        return replace(network, step_ms=_measure_apart(config))
    file = Path(config.run_dir).parent / f".step-{work_of_step(_resolved(config))}.json"
    file.parent.mkdir(parents=True, exist_ok=True)
    with lock(file.with_suffix(".lock"), lambda: log.info("another job is timing the same steps ...")):
        if not file.is_file():
            write_json_atomically(file, {"step_ms": _measure_apart(config)})
    return replace(network, **json.loads(file.read_text()))


def work_of_step(config: DictConfig) -> str:
    """Return a key that is equal for jobs whose steps do the same work.

    A rate or a weight changes the numbers and not the work, unless it is zero.

    Example:
        >>> keys = [work_of_step(OmegaConf.create({"model": {"decay": decay}})) for decay in (0.9, 0.99, 0.0)]
        >>> keys[0] == keys[1] != keys[2]
        True
    """
    sections = OmegaConf.to_container(OmegaConf.masked_copy(config, ["model", "data", "trainer"]))
    options = [(key, value) for key, value in leaves(sections) if not _NO_MATTER.search(key)]
    work = [(key, bool(value) if isinstance(value, float) else value) for key, value in options]
    return hashlib.sha256(repr(work).encode()).hexdigest()[:12]


def _resolved(config: DictConfig) -> DictConfig:
    resolved = OmegaConf.create(OmegaConf.to_container(config, resolve=True))
    assert isinstance(resolved, DictConfig)
    return resolved


def _measure_apart(config: DictConfig) -> float:
    """Measure in a new process, because a process that has used a GPU cannot fork its workers."""
    log.info("timing the steps of one worker alone ...")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(_measure, _resolved(config)).result()


def _measure(config: DictConfig) -> float:
    """Return the milliseconds of a step on one device."""
    import_from_here()
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)  # the run itself says all this
    timer = StepTimer(stops=True)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    trainer = make(config, "trainer", devices=1, callbacks=[timer], limit_val_batches=0, **quiet)
    trainer.fit(make(config, "model"), datamodule=make(config, "data"))
    return timer.step_ms
