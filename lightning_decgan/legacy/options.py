"""The Hydra options and groups that `decgan train` once had; their files are in `conf/` beside this one.

Only a command line that needs them gets them, so that the help does not list them.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.core.config_store import ConfigStore
from hydra.utils import get_object
from omegaconf import OmegaConf

from lightning_decgan.cli.options import config, spelling
from lightning_decgan.cli.options.conf_folder import config_dir
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.restore import Function
from lightning_decgan.utils.files import import_from_here

_CONF = Path(__file__).with_name("conf")
_NAME = "train_with_former_options"
_SUCCESSORS = {
    "experiment=fashion_mnist_dcgan_hinge": "experiment=fashion_mnist_unlabelled",
    "logger=default": "logger=tensorboard",
    "loss=relativistic_average": "loss=relativistic_pairing",
    "loss=relativistic_average_hinge": "loss=relativistic_pairing",
    "strategy/compression": "strategy.compression=NAME",
    "topology as a group": "topology=NAME, or a topology._target_ with all of its arguments",
}


@restore.around(config, "command_line")
def _command_line(translate: Function, words: Sequence[str]) -> tuple[str, list[str]]:
    name, translated = translate(words)
    typed = {key: value for key, _, value in (word.lstrip("+").partition("=") for word in words)}
    used = _former_options(words, typed)
    if not used or name != config.CONFIG_NAME:
        return name, translated
    for option in used:
        restore.tell(option, _SUCCESSORS[option])
    primary: Any = OmegaConf.to_container(OmegaConf.load(config_dir() / f"{name}.yaml"))
    defaults, folders = primary["defaults"], ["options"]
    defaults.insert(defaults.index({"experiment": None}), {"strategy/compression": None})
    if "topology as a group" in used:
        folders.append("topologies")
        place = defaults.index({"experiment": None})
        if topology := _topology_of(typed.get("experiment", "").partition(",")[0]):  # it sets a name: come after it
            place += 1
        defaults.insert(place, {"topology": topology or primary["topology"]})
        translated = [re.sub(r"^\++topology=", "topology=", word) for word in translated]
    primary["hydra"]["searchpath"] = [f"file://{_CONF / folder}" for folder in folders]
    ConfigStore.instance().store(_NAME, primary)
    return _NAME, translated


@restore.around(spelling, "check_typed")
def _check_typed(check: Function, words: Sequence[str]) -> None:
    """Former options are in none of today's lists, so only the check of the whole configuration can judge them."""
    typed = {key: value for key, _, value in (word.lstrip("+").partition("=") for word in words)}
    if not _former_options(words, typed):
        check(words)


def _former_options(words: Sequence[str], typed: Mapping[str, str]) -> list[str]:
    """Which of them are typed, or named in the files of a user's `--config-dir`."""
    chosen = {*typed, *(f"{key}={value}" for key, values in typed.items() for value in values.split(","))}
    has_group = _changes_named_topology(typed)
    for folder in re.findall(r"\0(?:--config-dir|-cd)[\0=]([^\0]+)", "".join(f"\0{word}" for word in words)):
        has_group |= Path(folder, "topology").is_dir()
        for file in Path(folder).glob("*/*.yaml"):
            for group, option in re.findall(r"^\s*- override /([\w/]+): *(\w+)", file.read_text(), re.MULTILINE):
                chosen |= {group, f"{group}={option}"}
                has_group |= group == "topology"
    return [option for option in _SUCCESSORS if option in chosen] + ["topology as a group"] * has_group


def _changes_named_topology(typed: Mapping[str, str]) -> bool:
    """Whether words such as `topology.shape=[2,4]` count on the values that the group's file had."""
    keys = {key.removeprefix("topology.") for key in typed if key.startswith("topology.")}
    if not keys or "{" in typed.get("topology", "") or keys & {"_partial_", "_args_"}:
        return False
    if "_target_" not in keys:
        return True
    import_from_here()
    with suppress(Exception):  # what cannot be imported is refused by name when it is made
        workers = inspect.signature(get_object(typed["topology._target_"])).parameters["workers"]
        return workers.default is workers.empty and "workers" not in keys
    return False


def _topology_of(experiment: str) -> str | None:
    """The name that one of the package's own experiments sets, also by way of another."""
    for folder in (config_dir(), _CONF / "options"):
        if (file := folder / "experiment" / f"{experiment}.yaml").is_file():
            content: Any = OmegaConf.to_container(OmegaConf.load(file))
            bases = [_topology_of(base) for base in content.get("defaults", ()) if isinstance(base, str)]
            return content.get("topology") or next(filter(None, bases), None)
    return None


@restore.around(spelling, "_arguments")
def _arguments(find: Function, target: Any) -> Mapping[str, inspect.Parameter]:
    """Old arguments are in no signature, but somebody reads them."""
    former = getattr(target.__init__ if isinstance(target, type) else target, "former_arguments", ())  # type: ignore[misc]
    return {**find(target), **{name: inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in former}}
