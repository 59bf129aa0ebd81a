"""Refuses options that nothing reads.

`check_typed` finds the usual misspellings at once, before torch and the images are loaded, and lets every doubt pass.
`check_keys` then checks the whole configuration against the classes that it names.
"""

from __future__ import annotations

import difflib
import inspect
import json
import re
import warnings
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hydra.core.plugins import Plugins
from hydra.plugins.search_path_plugin import SearchPathPlugin
from hydra.utils import get_object
from omegaconf import DictConfig, OmegaConf, open_dict

from lightning_decgan.cli.conf_folder import config_dir, defaults, options_of, top_level_keys
from lightning_decgan.gan_trainer.options.parse import CommandLine
from lightning_decgan.gan_trainer.runs.folder import CONFIG, leaves, run_folder
from lightning_decgan.utils.errors import UsageError, as_usage_error

ARGUMENTS = Path(__file__).with_name("arguments.json")
"""For each section, the arguments of all classes that conf/ can put there. tests/cli/test_spelling.py writes it."""

_PLAYERS = "generator", "discriminator"
_TARGET = re.compile(r"_target_: ([\w.]+)")
_CHANGE_OTHERS = {"loss", "lr_schedule", "experiment", "debug", "resume"}
"""Options that set the values of other sections, and have no place of their own in a configuration."""
_ONLY_LINKED = {"image_size", "channels", "class_slots"}
"""Values that count only where a section links to them."""

_STEPS = "steps=N, the batches that each worker trains on"
_SET_ELSEWHERE = {
    "epochs": _STEPS,
    "max_epochs": _STEPS,
    "gpus": "trainer=gpu workers=N",
    "trainer.strategy": "strategy=ddp",
    "trainer.logger": "logger=none",
    "trainer.callbacks": "callbacks.NAME._target_=CLASS",
    "trainer.enable_progress_bar": "~callbacks.progress_bar",
    "trainer.enable_checkpointing": "~callbacks.checkpoint ~callbacks.best_checkpoint",
    "trainer.accumulate_grad_batches": "batch_size=N",
    "trainer.gradient_clip_val": "model.generator_clip_norm=C model.discriminator_clip_norm=C",
}
"""Keys that users know from Lightning, and what to say instead."""


def check_typed(line: CommandLine) -> None:
    """Refuse a misspelt option, option of a group, or topology in a command line."""
    text = " ".join(option.word for option in line.options)
    if run := line.path("resume"):
        with suppress(OSError, UnicodeError):  # a run that is missing is refused later
            text += (run_folder(Path(run)) / CONFIG).read_text(encoding="utf-8")
    try:
        for name, value in line.typed.items():
            if re.fullmatch(r"[\w.]+", name) and not _may_be_referred_to(name, text):
                _check_typed_key(name)
            if re.fullmatch(r"\w+", value) and value != "null" and not line.is_sweep:
                _check_typed_value(name, value, line.typed)
    except UsageError:
        if not _has_own_parts(line, text):
            raise


def _has_own_parts(line: CommandLine, text: str) -> bool:
    """Whether a run may have config files or classes that conf/ does not know of. Those may read anything."""
    if line.config_flags or "searchpath" in text or any("_target_" in option.word for option in line.options):
        return True
    ours = "".join(file.read_text(encoding="utf-8") for file in config_dir().rglob("*.yaml"))
    if {*_TARGET.findall(text)} - {*_TARGET.findall(ours)}:
        return True
    return bool(Plugins.instance().discover(SearchPathPlugin))


def _may_be_referred_to(key: str, text: str) -> bool:
    """Whether a `${...}` in the text names the last part of a key, or a section of the user's that has it."""
    first, last = key.partition(".")[0], key.rpartition(".")[2]
    names = last if first in top_level_keys() else f"{first}|{last}"
    return bool(re.search(rf"\$\{{[^}}]*\b({names})\b", text))


def _check_typed_key(key: str) -> None:
    first, (where, _, last) = key.partition(".")[0], key.rpartition(".")
    if first not in top_level_keys():
        raise _unread(first)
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
    known = top_level_keys() - _CHANGE_OTHERS - _ONLY_LINKED
    known |= {"class_slots"} if config.get("class_slots") is None else set()  # null turns the slots off
    for key in map(str, config):
        if key not in known and not is_referred_to(key, config):
            raise _unread(key)
    _check_trainer(config)
    places = (place.rpartition(".") for place, _ in leaves(OmegaConf.to_container(config)))
    for where in (where for where, _, key in places if key == "_target_"):
        section = OmegaConf.select(config, where)
        for key in unread_keys(section):
            hint = _hint(where, key, _arguments(get_object(section._target_)))
            raise UsageError(f"nothing reads {where}.{key}{hint or f': {section._target_} has no such argument'}")


def drop_other_strategies_options(config: DictConfig, typed: Mapping[str, str]) -> list[str]:
    """Remove the typed options that this job's strategy does not take but another one does, and return their names."""
    of_any_strategy = json.loads(ARGUMENTS.read_text())["strategy"]
    if isinstance(config.strategy, str):
        return []
    is_single = typed["strategy"] == "single"  # it is a name, which the first typed option has replaced
    unread = [*map(str, config.strategy)] if is_single else unread_keys(config.strategy)
    dropped = [key for key in unread if key in of_any_strategy]
    with open_dict(config):
        for key in dropped:
            del config.strategy[key]
    if is_single and not config.strategy:
        config.strategy = "auto"
    return [name for name in typed if name.startswith("strategy.") and name.split(".")[1] in dropped]


def _unread(key: str) -> UsageError:
    """Return the refusal of a key at the top of a configuration."""
    if key in _CHANGE_OTHERS and options_of(key):
        return UsageError(f"nothing reads {key}: the first line of a file in {key}/ must be `# @package _global_`")
    hint = f": say {_SET_ELSEWHERE[key]}" if key in _SET_ELSEWHERE else nearest(key, top_level_keys() - {key})
    return UsageError(f"nothing reads {key}{hint}")


def _check_trainer(config: DictConfig) -> None:
    """Refuse what is set elsewhere, and a run that would end elsewhere than `steps` says."""
    for key in config.trainer:
        if advice := _SET_ELSEWHERE.get(f"trainer.{key}"):
            raise UsageError(f"trainer.{key} has no effect here: say {advice}")
    for key in ("max_steps", "max_epochs"):
        found = config.trainer.get(key)
        if found not in (None, -1):
            advice = f"steps={found}" if key == "max_steps" else _STEPS
            raise UsageError(f"trainer.{key}={found} does not set the length of a run: say {advice}")


def nearest(name: str, known: Iterable[str]) -> str:
    """Return a hint for somebody who has mistyped a name.

    Example:
        >>> nearest("stpes", ["steps", "seed"]), nearest("x", ["steps"]), nearest("leraning_rate", ["lr"])
        ("; did you mean 'steps'?", '', "; did you mean 'lr'?")
    """
    names = {other: other for other in known}
    names |= {"learning_rate": "lr"} if "lr" in names else {}
    names = {f"{player}_lr": f"{player}.lr" for player in _PLAYERS if player in names} | names
    found = difflib.get_close_matches(name, names, 1)
    return f"; did you mean {names[found[0]]!r}?" if found else ""


def _check_player_key(player: str, key: str) -> None:
    if key not in (own := defaults()[player]):
        meant = f"{player}.lr" if nearest(key, own) else f"model.{player}.{key}"
        raise UsageError(f"nothing reads {player}.{key}; did you mean '{meant}'?")


def _hint(where: str, key: str, arguments: Collection[str]) -> str:
    """Return the end of a refusal that says which option was probably meant; "" if none is near."""
    top, player = defaults(), where.removeprefix("model.")
    if player != where and key in top.get(player, ()):
        return f"; did you mean '{player}.{key}'?"
    return nearest(key, arguments) or (f"; did you mean '{key}' alone?" if key in top else "")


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
