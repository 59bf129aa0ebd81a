"""Builds the objects of a run. This is the last of an option's three steps: parse, settle, build.

The Trainer, the module and the data are each made from their `_target_`. Bad input ends here, in one line that names
the section, before any worker is started. Nothing is trained, and the configuration is only read.
"""

from __future__ import annotations

import copy
import logging
import math
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
from hydra.errors import HydraException, InstantiationException
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import MissingMandatoryValue, OmegaConfBaseException
from torch.nn import Module

from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.callbacks.emulated_clock import EmulatedClock
from lightning_decgan.callbacks.fidelity import is_mirrored
from lightning_decgan.compat.hydra_api import instantiate
from lightning_decgan.compat.lightning_api import (
    Checkpoint,
    LightningEnvironment,
    MisconfigurationException,
    ProgressBar,
    Trainer,
    _SubprocessScriptLauncher,
)
from lightning_decgan.data import ImageDataModule, ImageFolderDataModule
from lightning_decgan.data.class_table import ClassTable
from lightning_decgan.gan import DecentralizedGANModule, ProjectedDiscriminator
from lightning_decgan.gan.checks import check_classes
from lightning_decgan.gan.networks.pretrained import feature_maps
from lightning_decgan.gan_trainer.callbacks.absent_sites import AbsentSites
from lightning_decgan.gan_trainer.callbacks.embed_config import EmbedConfig
from lightning_decgan.gan_trainer.callbacks.forget_scores import ForgetScores
from lightning_decgan.gan_trainer.callbacks.health import Health
from lightning_decgan.gan_trainer.callbacks.levelling_off import StopWhenLevel
from lightning_decgan.gan_trainer.callbacks.log_file import LogFile
from lightning_decgan.gan_trainer.callbacks.own_curves import OwnCurves
from lightning_decgan.gan_trainer.callbacks.sites import OwnResults, SharedClasses
from lightning_decgan.gan_trainer.callbacks.stopping import SaveAndStop
from lightning_decgan.gan_trainer.changes import Changes
from lightning_decgan.gan_trainer.contradictions import contradictions
from lightning_decgan.gan_trainer.options import joining
from lightning_decgan.gan_trainer.options.spelling import nearest
from lightning_decgan.gan_trainer.runs.folder import OWN_CURVES, TROUBLE
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher, current_launcher
from lightning_decgan.peers.transport.emulation import Network
from lightning_decgan.strategy import DecentralizedGossipStrategy
from lightning_decgan.strategy.introspection.hooks import is_library
from lightning_decgan.utils.errors import UsageError, as_usage_error, one_line
from lightning_decgan.utils.files import import_from_here
from lightning_decgan.utils.quiet import silence_warnings

log = logging.getLogger(__name__)


def make_run(
    config: DictConfig, changes: Changes | None = None, network: Network | None = None
) -> tuple[Trainer, Any, Any]:
    """Makes the Trainer, the LightningModule and the LightningDataModule that a settled configuration names.

    `changes` compares them with the checkpoint of a run that is resumed. `network` is the emulated one, if any.

    Raises:
        UsageError: if something cannot be made with the values given; it names the section.
    """
    import_from_here()  # the user's own classes
    datamodule = make(config, "data")
    model = make(config, "model")
    for_sites = _for_sites(config, model, datamodule)
    _check_model(config, model, datamodule)
    if changes is not None:
        changes.check_networks(model)
        without_fetching = {"download": False} if config.data.get("download") else {}
        changes.follow_images(partial(make, config, "data", **without_fetching))
        for news in changes.lines:
            log.info("%s", news)
    named = {name: _make_callback(config, name, model) for name, entry in config.callbacks.items() if entry is not None}
    last = Path(config.run_dir, "checkpoints", "last.ckpt")
    callbacks = [*for_sites, *named.values(), EmbedConfig(config, changes.earlier_split if changes else "")]
    callbacks += [LogFile(), Health(Path(config.run_dir, TROUBLE)), SaveAndStop(last)]
    if config.get("patience") and not is_open_run():
        callbacks.append(StopWhenLevel(config.patience))
    callbacks += [ForgetScores()] * bool(changes and changes.has_other_images)
    callbacks += [OwnResults(last), OwnCurves(Path(config.run_dir, OWN_CURVES))] * is_open_run()
    saves = any(isinstance(callback, Checkpoint) for callback in callbacks)
    if saves and is_open_run():
        callbacks.append(AbsentSites(last.parent))
    strategy = config.strategy if isinstance(config.strategy, str) else make(config, "strategy")
    if network is not None:
        with as_usage_error(ValueError, prefix="network: "):
            callbacks.insert(0, EmulatedClock(network, strategy))
    loggers = [make(config, f"logger.{name}") for name, entry in config.logger.items() if entry is not None]
    trainer = make(
        config,
        "trainer",
        strategy=strategy,
        callbacks=callbacks,
        # The workers are started here, on this machine, whatever batch system has started this process.
        **({} if config.trainer.get("plugins") else {"plugins": [LightningEnvironment()]}),
        # an empty list would let Lightning choose a logger and a folder of its own
        logger=loggers or False,
        enable_progress_bar=any(isinstance(callback, ProgressBar) for callback in callbacks),
        enable_checkpointing=saves,
        # cuDNN's fastest algorithm differs from run to run, and the options for GPUs ask for it.
        **({"benchmark": False} if config.trainer.get("deterministic") else {}),
    )
    _declare_speed(config, trainer)
    launcher = trainer.strategy.launcher
    starts_scripts = isinstance(launcher, _SubprocessScriptLauncher)
    if starts_scripts and not launcher.cluster_environment.creates_processes_externally:
        raise UsageError(
            "strategy must start its workers with start_method=spawn or fork, found one that runs this command again, "
            "which would begin another run in another folder"
        )
    if line := next(contradictions(config, trainer, model, datamodule), None):
        raise UsageError(line)
    _check_amount(config, trainer, named)
    return trainer, model, datamodule


def _make_callback(config: DictConfig, name: str, model: Any) -> Any:
    """Make a callback. The classifier whose features score a GAN learns mirror images if the GAN does."""
    key = f"callbacks.{name}"
    if joining.has_classifier(config, key) and is_mirrored(model):
        return make(config, key, features={"mirror": True})
    return make(config, key)


def _for_sites(config: DictConfig, model: Any, datamodule: Any) -> list[Any]:
    """With `class_slots`, give the GAN a table of the sites' classes, and return the callback that keeps it."""
    if config.get("class_slots") is None:
        return []
    with as_usage_error(ValueError, prefix="model and data do not fit: "):
        check_classes(config.num_classes, datamodule)
    if model.num_classes != config.class_slots:
        raise UsageError(
            f"the networks' num_classes must be class_slots={config.class_slots}, found {model.num_classes}"
        )
    model.class_table = ClassTable(config.class_slots)
    return [SharedClasses(uses_labels=config.num_classes is not None)]


def make(config: DictConfig, key: str, **arguments: Any) -> Any:
    """The object that a section of the configuration describes.

    Args:
        config: the whole configuration.
        key: of the section: "model", "callbacks.sample_grid".
        **arguments: more arguments for the class.

    Raises:
        UsageError: if the section has no `_target_`, the class does not exist, or it refuses its arguments.

    Example:
        >>> config = OmegaConf.create({"delay": {"_target_": "datetime.timedelta", "seconds": "soon"}})
        >>> make(config, "delay")
        Traceback (most recent call last):
        lightning_decgan.utils.errors.UsageError: delay: unsupported type for timedelta seconds component: str
    """
    # Hydra resolves the sections that this one links to in place, and config.yaml must keep their ${...}.
    section = OmegaConf.select(copy.deepcopy(config), key)
    if not isinstance(section, DictConfig) or "_target_" not in section:
        group, _, name = key.rpartition(".")
        hint = nearest(name, set(OmegaConf.select(config, group)) - {name}) if group else ""
        raise UsageError(f"{key} must say what to make by a _target_, found {section}{hint}")
    try:
        return instantiate(section, **arguments)
    except InstantiationException as error:
        cause = error.__cause__
        # Hydra wraps whatever a constructor raises; only a refusal of arguments is bad input
        refusals = (ValueError, TypeError, OSError, ImportError, HydraException, MisconfigurationException)
        if cause is not None and not isinstance(cause, refusals):
            raise
        where = re.search(r"full_key: (\S+)", str(error))
        path = where[1] if where and where[1].startswith(key) else key
        raise UsageError(f"{path}: {one_line(cause if cause is not None else error)}") from error
    except MissingMandatoryValue as error:
        raise UsageError(f"{error.full_key} must be given: add {error.full_key}=... to the command") from error
    except OmegaConfBaseException as error:
        raise UsageError(f"{key}: {one_line(error)}") from error


@contextmanager
def warnings_logged_once(told: str = "") -> Iterator[None]:
    """Log the warnings of the block that were not told, each in one line. Workers do not repeat them."""
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", module="lightning_decgan")  # also in the next run of a sweep
            yield
    finally:
        for message in dict.fromkeys(str(warning.message) for warning in caught):
            if message not in told.splitlines():
                log.warning("%s", message)
            silence_warnings(message)


def _check_model(config: DictConfig, model: Module, datamodule: Any) -> None:
    """Refuses what every worker would: networks that do not fit the data or the optimizer."""
    if isinstance(model, DecentralizedGANModule):
        if isinstance(model.discriminator, ProjectedDiscriminator):
            # A download happens here too, once for all workers.
            with as_usage_error(ValueError, ImportError, prefix="model.discriminator: "):
                feature_maps(torch.zeros(1, 3, 32, 32, device="cpu"), model.discriminator.weights)
        with as_usage_error(ValueError, prefix="model and data do not fit: "):
            # What is yet to be fetched does not know its classes.
            model.check_data(datamodule, with_classes=not getattr(datamodule, "download", False))
        if (rate := OmegaConf.select(config, "optim.lr")) is not None:
            raise UsageError(f"optim.lr has no effect here: say lr={rate}, or generator.lr and discriminator.lr")
        try:
            model.configure_optimizers()
        except (ValueError, TypeError, RuntimeError) as error:
            if "not attached to a `Trainer`" not in str(error):  # a subclass may ask for it, which it has later
                raise UsageError(f"model.optimizer or model.lr_scheduler: {one_line(error)}") from error


def _check_amount(config: DictConfig, trainer: Trainer, callbacks: dict[str, Any]) -> None:
    """Refuses fewer images than the workers' batches and the scores need."""
    data = make(config, "data")  # a copy reads them, so that what travels to the workers stays as small as it was
    if not isinstance(data, ImageDataModule) or getattr(data, "download", False):  # yet to be fetched
        return
    if isinstance(data, ImageFolderDataModule) and is_open_run():
        return  # to read photographs may take minutes, and others can join only after this
    where, workers = "data", trainer.num_devices * trainer.num_nodes
    try:
        data.setup("fit")
        data.check_workers(workers)
        epoch_steps = math.ceil(len(data.train_dataset) / workers) // data.batch_size
        is_by_epoch = trainer.check_val_every_n_epoch is not None and data.partition == "iid" and not is_open_run()
        if is_by_epoch and isinstance(steps := trainer.val_check_interval, int) and steps > epoch_steps:
            raise UsageError(
                f"validate_every_steps must be at most the {epoch_steps} steps of an epoch with"
                f" trainer.check_val_every_n_epoch, found {steps}"
            )
        for name, callback in callbacks.items():
            if isinstance(callback, FidelityCallback):
                where = f"callbacks.{name}"
                callback.check_real_images(len(data.val_dataset))
                # Others may join a run of `decgan run`, and validate further batches.
                if isinstance(batches := trainer.limit_val_batches, int) and batches and not is_open_run():
                    where = f"callbacks.{name} with trainer.limit_val_batches={batches}"
                    callback.check_real_images(min(len(data.val_dataset), batches * data.batch_size * workers))
    except (ValueError, OSError) as error:
        raise UsageError(f"{where}: {one_line(error)}") from error


def _declare_speed(config: DictConfig, trainer: Any) -> None:
    """Choose the faster ways that are right for this command, where the user has left the choice open."""
    strategy = trainer.strategy
    if not isinstance(strategy, DecentralizedGossipStrategy) or not strategy.settings.plan.may_miss_batches:
        return
    if strategy.settings.may_declare_pace:
        strategy.settings.assign("pace", "own")
    has_users_callbacks = not all(is_library(type(callback).__module__) for callback in trainer.callbacks)
    if "evaluate" in config.strategy or has_users_callbacks:
        return
    launcher = current_launcher()
    if isinstance(launcher, ElasticLauncher):  # machines may differ in their callbacks, so the first one decides
        launcher.options = {"evaluate": "fast"} | launcher.options
    else:
        strategy.evaluate = "fast"
