"""Refuses options that nothing reads.

`check_typed` finds the usual misspellings at once, before torch and the images are loaded, and lets every doubt pass.
`check_keys` then checks the whole configuration against the classes that it names.
"""

from __future__ import annotations

import inspect
import json
import re
import warnings
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.core.plugins import Plugins
from hydra.plugins.search_path_plugin import SearchPathPlugin
from hydra.utils import get_object
from omegaconf import DictConfig, OmegaConf

from lightning_decgan.cli.arguments import UsageError, as_usage_error
from lightning_decgan.cli.options.conf_folder import config_dir, options_of
from lightning_decgan.cli.options.words import asks_for_sweep, config_flags, nearest, options_in
from lightning_decgan.cli.run_folder.runs import CONFIG, leaves, run_folder

ARGUMENTS = Path(__file__).with_name("arguments.json")
"""For each section, the arguments of all classes that conf/ can put there. tests/cli/test_spelling.py writes it."""

EPOCHS = "epochs", "max_epochs", "num_epochs", "n_epochs"
"""These are refused later, when the number of steps in an epoch is known."""

_CHANGE_OTHERS = {"loss", "lr_schedule", "experiment", "debug"}
"""Groups whose options set values of other sections; they have none of their own."""

_OF_DATA_SETS = {"image_size", "channels"}
_PLAYERS = "generator", "discriminator"
_TARGET = re.compile(r"_target_: ([\w.]+)")


def check_typed(words: Sequence[str]) -> None:
    """Refuse a misspelt option, option of a group, or topology among the plain words of a command line."""
    typed, text = options_in(words), " ".join(words)
    if "resume" in typed:
        with suppress(OSError, UnicodeError):  # a run that is missing is refused later
            text += (run_folder(Path(typed["resume"]).expanduser()) / CONFIG).read_text(encoding="utf-8")
    try:
        for key, value in typed.items():
            if re.fullmatch(r"[\w.]+", key) and not _may_be_referred_to(key, text):
                _check_typed_key(key)
            if re.fullmatch(r"\w+", value) and value != "null" and not asks_for_sweep(words):
                _check_typed_value(key, value, typed)
    except UsageError:
        if not _has_own_parts(words, text):
            raise


def _has_own_parts(words: Sequence[str], text: str) -> bool:
    """Whether a run may have config files or classes that conf/ does not know of. Those may read anything."""
    if config_flags(words) or "searchpath" in text or "_target_" in " ".join(words):
        return True
    ours = "".join(file.read_text(encoding="utf-8") for file in config_dir().rglob("*.yaml"))
    if {*_TARGET.findall(text)} - {*_TARGET.findall(ours)}:
        return True
    return bool(Plugins.instance().discover(SearchPathPlugin))


def _may_be_referred_to(key: str, text: str) -> bool:
    """Whether a `${...}` in the text names the last part of a key, or a section of the user's that has it."""
    first, last = key.partition(".")[0], key.rpartition(".")[2]
    names = last if first in _known_keys() else f"{first}|{last}"
    return bool(re.search(rf"\$\{{[^}}]*\b({names})\b", text))


def _check_typed_key(key: str) -> None:
    first, (where, _, last) = key.partition(".")[0], key.rpartition(".")
    known = _known_keys() | _CHANGE_OTHERS | _OF_DATA_SETS | {"resume", "class_slots"}
    if first not in known and first not in EPOCHS:
        raise UsageError(f"nothing reads {first}{nearest(first, known)}")
    if where in _PLAYERS:
        _check_player_key(where, last)
    arguments = json.loads(ARGUMENTS.read_text()).get(where)
    # Another version of torch or Lightning may have more arguments, but hardly one that is so near to a known one.
    if arguments and last not in arguments and not last.startswith("_") and (hint := _hint(where, last, arguments)):
        raise UsageError(f"nothing reads {key}{hint}")


def _check_typed_value(key: str, value: str, typed: Mapping[str, str]) -> None:
    options = options_of(key) if key != "data" and key.isidentifier() else []  # the data may be a folder
    if options and value not in options and (hint := nearest(value, options)):
        raise UsageError(f"{key} must be one of {', '.join(options)}, found {value}{hint}")
    if key == "topology" and typed.get("strategy", "gossip").startswith("gossip"):
        from lightning_decgan.topology import build_topology

        # Any name has a topology of four workers. A warning about the name comes when the run builds its own.
        with as_usage_error(ValueError), warnings.catch_warnings(action="ignore"):
            build_topology(value, 4)


def check_keys(config: DictConfig) -> None:
    """Refuses keys that nothing reads: neither this command, nor another key, nor the class that they are given to.

    Raises:
        UsageError: naming the nearest key that is read.
    """
    for player in _PLAYERS:
        for key in map(str, config.get(player, {})):
            _check_player_key(player, key)
    known = _known_keys()
    for key in map(str, config):
        if key not in known and not is_referred_to(key, config):
            raise UsageError(f"nothing reads {key}{nearest(key, {*known, *_CHANGE_OTHERS, 'resume'})}")
    places = (place.rpartition(".") for place, _ in leaves(OmegaConf.to_container(config)))
    for where in (where for where, _, key in places if key == "_target_"):
        section = OmegaConf.select(config, where)
        for key in unread_keys(section):
            hint = _hint(where, key, _arguments(get_object(section._target_)))
            raise UsageError(f"nothing reads {where}.{key}{hint or f': {section._target_} has no such argument'}")


def _defaults() -> Any:
    return OmegaConf.load(config_dir() / "train.yaml")


def _known_keys() -> set[str]:
    """Return the keys at the top of a configuration that the command itself reads."""
    return ({*_defaults()} | {path.name for path in config_dir().iterdir()}) - _CHANGE_OTHERS


def _check_player_key(player: str, key: str) -> None:
    if key not in (own := _defaults()[player]):
        meant = f"{player}.lr" if nearest(key, own) else f"model.{player}.{key}"
        raise UsageError(f"nothing reads {player}.{key}; did you mean '{meant}'?")


def _hint(where: str, key: str, arguments: Collection[str]) -> str:
    """Return the end of a refusal that says which option was probably meant; "" if none is near."""
    defaults, player = _defaults(), where.removeprefix("model.")
    if player != where and key in defaults.get(player, ()):
        return f"; did you mean '{player}.{key}'?"
    return nearest(key, arguments) or (f"; did you mean '{key}' alone?" if key in defaults else "")


def unread_keys(section: DictConfig) -> list[str]:
    """Return the keys of a section that its `_target_` does not take as arguments."""
    arguments: Mapping[str, inspect.Parameter] = {}
    with suppress(Exception):  # what cannot be imported is refused by name when it is made
        arguments = _arguments(get_object(section._target_))
    if not arguments or any(argument.kind is argument.VAR_KEYWORD for argument in arguments.values()):
        return []
    return [key for key in map(str, section) if not key.startswith("_") and key not in arguments]


def is_referred_to(key: str, config: DictConfig) -> bool:
    """Whether another option takes its value from this one."""
    return bool(re.search(rf"\$\{{[^}}:]*\b{key}\b", OmegaConf.to_yaml(config)))


def _arguments(target: Any) -> Mapping[str, inspect.Parameter]:
    """What a function or class takes; a class that takes **settings passes them on to its base."""
    arguments = dict(inspect.signature(target).parameters)
    settings = arguments.pop("settings", None)
    if getattr(target, "__name__", "") == "DDPStrategy":  # hands its other arguments on to torch
        from torch.nn.parallel import DistributedDataParallel

        del arguments["kwargs"]
        return {**_arguments(DistributedDataParallel), **arguments}
    return arguments if settings is None else {**_arguments(target.__base__), **arguments}
