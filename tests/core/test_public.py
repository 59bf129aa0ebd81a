"""What was public in a release stays: `public.txt` only grows. `surface.py` says what its lines mean."""

import functools
import inspect
import pkgutil
import re
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from lightning_decgan.cli.options.conf_folder import config_dir
from lightning_decgan.cli.options.config import compose
from lightning_decgan.cli.options.spelling import check_keys
from lightning_decgan.topology import TOPOLOGIES
from tests.promises import surface

pytestmark = pytest.mark.usefixtures("recwarn")  # old commands and options warn, whatever the filters say

LISTED = (Path(__file__).parents[1] / "promises/public.txt").read_text().splitlines()


def has_name(path):
    owner, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner)
    if hasattr(owner, name) or not inspect.isclass(owner):
        return hasattr(owner, name)
    own = [base for base in owner.__mro__ if base.__module__.startswith("lightning_decgan")]
    is_set = any(re.search(rf"self\.{name}\b[^=\n(]* = ", inspect.getsource(base)) for base in own)
    return is_set or hasattr(owner(), name)


def has_call(call):
    path, listed = call.removesuffix(")").split("(")
    positional, _, keywords = (part.replace(",", " ").split() for part in listed.partition("*"))
    thing = pkgutil.resolve_name(path)
    function = thing.__init__ if inspect.isclass(thing) else thing
    today, others = surface.arguments(thing)
    orders = today, list(getattr(function, "former_order", ()))
    accepted = {*today, *others, *getattr(function, "former_arguments", ())}
    return {*positional, *keywords} <= accepted and any(order[: len(positional)] == positional for order in orders)


def has_flag(words):
    command, *rest = words.split()
    if command == "train":
        return command in surface.main.COMMANDS
    if (parser := parser_of(command)) is None or not rest:
        return parser is not None
    action = parser._option_string_actions.get(rest[0])
    return action is not None and all(action.choices is None or choice in action.choices for choice in rest[1:])


def has_option(word):
    group, name = word.split("=")
    if (config_dir() / group / f"{name}.yaml").is_file():
        return True  # tests/cli/test_configs.py tries each file
    if group == "topology":  # a value now
        return name in TOPOLOGIES
    check_keys(compose([word]))
    return True


def has_key(place):
    if place in keys():
        return True
    config = compose([f"{place}=4"])
    check_keys(config)
    return OmegaConf.select(config, place) == 4


@functools.cache
def sources():
    return [file.read_text() for file in (surface.ROOT / "lightning_decgan").rglob("*.py")]


def has_variable(name):
    return any(f'"{name}"' in source for source in sources())


parser_of, keys = functools.cache(surface.parser_of), functools.cache(surface.keys)
CHECKS = {
    "name": has_name,
    "call": has_call,
    "flag": has_flag,
    "option": has_option,
    "key": has_key,
    "variable": has_variable,
}


def is_there(line):
    kind, _, entry = line.partition(" ")
    try:
        return CHECKS[kind](entry)
    except Exception:  # whatever is gone fails in its own way
        return False


@pytest.mark.parametrize("kind", CHECKS)
def test_nothing_that_was_public_is_gone(kind):
    lines = [line for line in LISTED if line.startswith(f"{kind} ")]
    assert lines
    gone = [line for line in lines if not is_there(line)]
    assert not gone, "users' programs need these; bring them back in lightning_decgan/legacy/:\n" + "\n".join(gone)


def test_all_that_is_public_is_listed():
    new = sorted(surface.surface() - set(LISTED))
    command = surface.__doc__.splitlines()[2].strip()
    assert not new, f"if these are meant to be public for good, run\n    {command}\n" + "\n".join(new)


@pytest.mark.parametrize(
    "line",
    [
        "name lightning_decgan.gan.NoSuchLoss",
        "name lightning_decgan.topology.Ring.no_such_method",
        "call lightning_decgan.topology.Torus(shape, workers)",
        "call lightning_decgan.topology.Ring(workers, *, colour)",
        "flag paint",
        "flag evaluate --part nothing",
        "option loss=nothing",
        "key strategy.colour",
        "variable DECGAN_COLOUR",
    ],
)
def test_what_is_gone_would_be_noticed(line):
    assert not is_there(line)
