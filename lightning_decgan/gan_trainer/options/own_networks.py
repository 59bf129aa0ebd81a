"""Lets a network of the user's replace the one in a recipe, although the recipe has settings such as `width` for it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf, open_dict

from lightning_decgan.cli.conf_folder import config_dir
from lightning_decgan.gan_trainer.options.spelling import unread_keys
from lightning_decgan.gan_trainer.runs.folder import leaves
from lightning_decgan.utils.files import import_from_here


def drop_recipe_settings(config: DictConfig, typed: Collection[str]) -> list[str]:
    """Remove the settings that this package's files give a network, if its class does not take them.

    What the user has set, on the command line or in a file, stays in the configuration, so `check_keys` refuses it.

    Returns:
        A line for the user about each removed setting.
    """
    import_from_here()
    lines = []
    for player in ("generator", "discriminator"):
        section = OmegaConf.select(config, f"model.{player}")
        for key in unread_keys(section) if isinstance(section, DictConfig) else ():
            place = f"{player}.{key}"
            is_users = {f"model.{place}", f"model.{player}"} & {*typed} or _is_set(place, _own_files())
            if not is_users and not _passes_on_option(section, key) and _is_set(place, config_dir().glob("*/*.yaml")):
                with open_dict(section):
                    value = section.pop(key)
                lines.append(f"the recipe's model.{place}={value} is left out: {section._target_} does not take it")
    return lines


def _passes_on_option(section: DictConfig, key: str) -> bool:
    """Whether a setting links to an option of the run, such as ${num_classes}, that would get lost without it.

    The images' shape does not get lost: the data has it, and the networks are checked against the data.
    """
    if not OmegaConf.is_interpolation(section, key):
        return False
    return key not in ("channels", "image_size") and section[key] is not None


def _own_files() -> Iterator[Path]:
    """Yield the files that this run has chosen from the user's config folders."""
    hydra: Any = HydraConfig.get()
    names = [hydra.job.config_name, *(f"{group}/{option}" for group, option in hydra.runtime.choices.items())]
    for source in hydra.runtime.config_sources:
        if source.schema == "file" and Path(source.path) != config_dir():
            files = (Path(source.path, f"{name.removesuffix('.yaml')}.yaml") for name in names)
            yield from filter(Path.is_file, files)


def _is_set(place: str, files: Iterable[Path]) -> bool:
    """Whether one of the files sets `generator.width`, say, in whichever section."""
    places = (where for file in files for where, _ in leaves(OmegaConf.to_container(OmegaConf.load(file))))
    return any(f".{where}".endswith(f".{place}") for where in places)
