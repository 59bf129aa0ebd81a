"""Finds settings that are valid one by one, but do not go together.

Each class checks its own arguments. The checks here span the strategy, the model, the data and the callbacks, which
would otherwise meet only in the workers.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

from omegaconf import DictConfig, OmegaConf

from lightning_decgan.callbacks import FidelityCallback
from lightning_decgan.callbacks.batches import find_callback
from lightning_decgan.compat.lightning_api import DDPStrategy, Trainer
from lightning_decgan.data import ImageDataModule
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan_trainer.options.spelling import is_referred_to
from lightning_decgan.launch.invitation import is_open_run
from lightning_decgan.strategy import DecentralizedGossipStrategy


def contradictions(config: DictConfig, trainer: Trainer, model: Any, data: Any) -> Iterator[str]:
    """Yield a line for each combination of settings that cannot be trained."""
    partition = data.partition if isinstance(data, ImageDataModule) else "iid"
    if partition != "iid" and getattr(trainer.strategy, "pace", None) == "own":
        yield (
            f"partition must be iid with strategy.pace=own, where the images of fast workers would count more, found"
            f" {partition}: say strategy.pace=equal"
        )
    is_ddp = isinstance(trainer.strategy, DDPStrategy) and not isinstance(trainer.strategy, DecentralizedGossipStrategy)
    if is_ddp and config.trainer.get("sync_batchnorm") and trainer.strategy.root_device.type == "cpu":
        yield "trainer.sync_batchnorm must be false with strategy=ddp on the CPU, because torch needs GPUs for it"
    if type(model) is not DecentralizedGANModule:  # a subclass may step, draw and log in its own way
        return
    if OmegaConf.select(config, "strategy.find_unused_parameters") is False:
        together = {"schedule": model.schedule != "alternating"}
        together |= {name: getattr(model, name) == 1 for name in ("generator_every_steps", "discriminator_every_steps")}
        for name in (name for name, is_together in together.items() if not is_together):
            yield (
                f"strategy.find_unused_parameters must be true with model.{name}={getattr(model, name)}, where one"
                " player moves without the other, found false"
            )
    if model.schedule == "extragradient" and getattr(trainer.precision_plugin, "scaler", None) is not None:
        yield f"trainer.precision must be 32-true or bf16-mixed with extragradient steps, found {trainer.precision}"
    for name in config.callbacks if find_callback(trainer, FidelityCallback) is None else ():
        monitor = OmegaConf.select(config, f"callbacks.{name}.monitor")
        if monitor == "frechet_distance" and config.callbacks[name]._target_.endswith("EarlyStopping"):
            yield f"callbacks.{name} monitors {monitor}, found no callbacks.fidelity to measure it"
    if isinstance(data, ImageDataModule):
        wanted, found = (data.channels, data.image_size, data.image_size), _drawn_shape(model)
        if found not in (None, wanted):
            yield f"model.generator must make images of the shape {wanted}, found {found}"


def _drawn_shape(gan: DecentralizedGANModule) -> tuple[int, ...] | None:
    """Return the shape of an image from a generator of the user's; None if it cannot be tried here."""
    if not type(gan.generator).__module__.startswith("lightning_decgan."):
        with suppress(Exception):  # it may need its GPU, or the workers' process group
            return tuple(copy.deepcopy(gan).sample(2, seed=0).shape[1:])
    return None


def without_effect(config: DictConfig, typed: Collection[str], trainer: Trainer) -> Iterator[str]:
    """Yield a line for each typed option that another one turns off.

    They are not refused, because a sweep such as `strategy=ddp,gossip topology=ring` needs them for some of its jobs.
    """
    if "patience" in typed and config.patience and (is_open_run() or find_callback(trainer, FidelityCallback) is None):
        yield f"patience has no effect {'in a run that others may join' if is_open_run() else 'without scores'}"
    for key in ("topology", "lr_scale"):
        if key in typed and not is_referred_to(key, config):
            yield f"{key} has no effect: {type(trainer.strategy).__name__} does not take it"
    if "workers" in typed and config.workers != trainer.num_devices and not is_referred_to("workers", config):
        yield f"workers={config.workers} has no effect: the strategy or trainer.devices sets {trainer.num_devices}"
    if "strategy.max_delay" in typed and getattr(trainer.strategy, "pace", None) == "own":
        yield "strategy.max_delay has no effect with strategy.pace=own, where no step waits"
    for key in ("model.penalty_weight", "model.penalty_every_steps"):
        if key in typed and not OmegaConf.select(config, "model.penalty"):
            yield f"{key} has no effect without a penalty, such as that of loss=r1"
