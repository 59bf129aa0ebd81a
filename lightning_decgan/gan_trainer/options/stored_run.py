"""What a command takes from an earlier run: all its options with `resume`, and its recipe with `ckpt_path`."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from lightning_decgan.cli.conf_folder import config_dir, defaults
from lightning_decgan.compat.hydra_api import store_config
from lightning_decgan.gan_trainer.options.advice import Advice
from lightning_decgan.gan_trainer.options.parse import CommandLine
from lightning_decgan.gan_trainer.runs.folder import CONFIG, leaves, run_folder
from lightning_decgan.gan_trainer.runs.migration import read_options
from lightning_decgan.utils.errors import UsageError

RESUMED = "resumed"
"""The name by which Hydra finds the options of the run that is resumed."""

_GROUPS_TO_RESUME_WITH = "strategy", "network", "trainer", "callbacks", "logger"
_NOT_TO_RESUME_WITH = "--config-name", "optim.", "model.optimizer"
_TUNED = "model.augment", "model.generator.width", "model.discriminator.width"
_OFF_UNLESS_STORED = {
    "model.generator.modulate": False,
    "model.discriminator.patches": False,
    "model.discriminator.pixel_width": None,
}


def register_resumed(checkpoint: str, line: CommandLine) -> list[str]:
    """Give Hydra the options of a checkpoint's run as `RESUMED`, and return the groups that the line chooses anew.

    Raises:
        UsageError: if the run's options are gone, or the line changes one that needs a new run.
    """
    trained_steps(checkpoint)  # refuses a file that cannot be resumed, before any advice names it
    file = run_folder(Path(checkpoint)) / CONFIG
    if not file.is_file():
        raise UsageError(
            f"resume must be the folder of a run or a checkpoint in it, found no {file}; copy that file there too, or"
            f" begin a new run with the weights: {_with_weights_of(checkpoint)}"
        )
    config = read_options(file)
    config.ckpt_path = os.path.abspath(checkpoint)
    config.pop("init_from", None)  # the checkpoint has newer weights, and that file may be gone
    config.run_dir = "${hydra:runtime.output_dir}"
    if "steps" in line.typed:  # the user wants all of them
        config.pop("patience", None)
    groups = []
    for name in line.typed:
        if name in _GROUPS_TO_RESUME_WITH:
            _clear_group(config, name)
            groups.append(name)
        elif (config_dir() / name).is_dir() or name.startswith(_NOT_TO_RESUME_WITH):
            raise _cannot_change(name, Advice.of(line.typed, checkpoint, config.data), checkpoint)
    store_config(RESUMED, OmegaConf.merge({"defaults": ["_self_"], "hydra": defaults().hydra}, config))
    return groups


def _clear_group(config: DictConfig, group: str) -> None:
    """Remove what the earlier run's option of a group has set, also in other sections."""
    if group == "strategy" and isinstance(config.strategy, str):  # strategy=single has set it to 1
        config.trainer.devices = "${workers}"
    if group == "trainer" and isinstance(config.strategy, DictConfig):
        config.strategy.pop("workers_per_device", None)  # of trainer=gpu_shared, which would set it again
    had = config.get(group)  # of a strategy that is replaced, what trainer=gpu_shared has set stays
    config[group] = OmegaConf.masked_copy(had, "workers_per_device") if isinstance(had, DictConfig) else {}


def _cannot_change(name: str, advice: Advice, checkpoint: str) -> UsageError:
    """Return the refusal of an option that needs a new run. That run takes the weights if its networks stay."""
    if name in ("data", "experiment", "debug", "--config-name"):  # the run's own options may not go with these
        way = f"begin a new run: {advice.again({'steps': advice.typed.get('steps', '2000').lstrip('+')}, ['resume'])}"
    elif name == "model":
        way = f"begin a new run: {advice.new_run()}"
    else:
        way = f"begin a new run with its weights: {advice.new_run({'init_from': checkpoint})}"
    option = f"{name}={advice.typed[name]}"
    return UsageError(f"{option} cannot be given with resume, which goes on with what the run had; {way}")


def _with_weights_of(checkpoint: str) -> str:
    """Return a command that begins a run with a checkpoint's weights, on the folder that they were trained on.

    Raises:
        UsageError: with the reason for which that command would be refused.
    """
    from lightning_decgan.gan_trainer.runs.embedded import read_checkpoint

    root = read_checkpoint(Path(checkpoint), trust_targets=True)[1]["data"].get("root")
    return Advice({"data": str(root) if root and os.path.exists(root) else "FOLDER"}).again({"init_from": checkpoint})


def stored_options(checkpoint: str | Path) -> DictConfig | None:
    """Return the options of a checkpoint's run; None if they are gone or damaged, so that it cannot be resumed."""
    with suppress(OSError, UsageError):
        return read_options(run_folder(Path(checkpoint)) / CONFIG)
    return None


def trained_steps(checkpoint: str) -> int:
    """The batches that a worker had trained on when a checkpoint was saved."""
    import torch

    from lightning_decgan.gan_trainer.runs.embedded import check_whole

    check_whole(Path(checkpoint))
    try:
        content = torch.load(checkpoint, map_location="cpu", weights_only=True, mmap=True)
        return int(content["loops"]["fit_loop"]["epoch_loop.batch_progress"]["total"]["processed"])
    except Exception as error:  # bytes that are no checkpoint can raise anything
        raise UsageError(
            f"{checkpoint} cannot be resumed: it is no checkpoint of a training; if it holds weights alone, begin a new"
            f" run with them: {_with_weights_of(checkpoint)}"
        ) from error


def keep_stored_betas(config: DictConfig, typed: Collection[str]) -> None:
    """Let `ckpt_path` go on with the checkpoint's betas, unless others were asked for. It may have an older default."""
    import torch

    default = OmegaConf.load(config_dir() / "optim" / "oadam.yaml").betas
    if config.ckpt_path and "optim.betas" not in typed and OmegaConf.select(config, "optim.betas") == default:
        with suppress(Exception):  # a file that cannot be resumed is refused later, with the reason
            content = torch.load(config.ckpt_path, map_location="cpu", weights_only=True, mmap=True)
            config.optim.betas = [*map(float, content["optimizer_states"][0]["param_groups"][0]["betas"])]


def stored_recipe(checkpoint: str) -> dict[str, Any]:
    """Return the recipe that a checkpoint was trained with, which an earlier release may have chosen in another way.

    Only plain values and names of this package's options are returned, so the checkpoint cannot name code to run.
    `num_classes` is there only if the classes were groups of similar images, or there were none.
    """
    from lightning_decgan.gan_trainer.runs.embedded import TABLE_KEY, read_checkpoint

    try:
        content, config = read_checkpoint(Path(checkpoint), trust_targets=True)
    except UsageError:  # a file that cannot be resumed is refused later, with the reason
        return {}
    stored = dict(leaves(config))
    found = {name: stored[name] for name in _TUNED if name in stored}
    found |= {name: stored.get(name, off) for name, off in _OFF_UNLESS_STORED.items()}
    found["optim"] = optim_option(stored.get("model.optimizer._target_"))
    if (model := similar_model(config["model"])) in ("projected", "patches", "dcgan_resize"):  # the size tells R3GAN
        found["model"] = model
    if (rate := stored.get("model.generator_lr")) is not None and rate == stored.get("model.discriminator_lr"):
        found["lr"] = rate
    if isinstance(steps := stored.get("model.lr_scheduler.total_iters"), int):
        found["steps"] = steps
        found["lr_schedule"] = "linear_part" if stored.get("model.lr_scheduler.end_factor") else "linear"
    if isinstance(augment := config["model"].get("augment"), list) and all(isinstance(each, str) for each in augment):
        found["model.augment"] = augment
    if TABLE_KEY in content:
        found["class_slots"] = stored.get("model.generator.num_classes")
    if "data.groups" in stored and not stored.get("data.labels"):
        found["num_classes"] = stored["data.groups"]
    return found


def similar_model(networks: Mapping[str, Any]) -> str:
    """Return the option of the group `model` whose loss and learning rate suit a generator and a discriminator."""
    options = dict(leaves(dict(networks)))
    if str(options.get("generator._target_")).endswith("R3GANGenerator"):
        return "r3gan_small" if options.get("generator.blocks") == 1 else "r3gan"
    if str(options.get("discriminator._target_")).endswith("ProjectedDiscriminator"):
        return "projected"
    if str(options.get("discriminator._target_")).endswith("PatchDiscriminator"):
        return "patches"
    return "dcgan_resize" if options.get("generator.resize") else "dcgan_spectral"


def optim_option(target: Any) -> str:
    """Return the option of the group `optim` that makes this class; `oadam` if there is none."""
    files = sorted((config_dir() / "optim").glob("*.yaml"))
    return next((file.stem for file in files if OmegaConf.select(OmegaConf.load(file), "_target_") == target), "oadam")
