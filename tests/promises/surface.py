"""Prints what is public in the `lightning_decgan` that Python finds, one line each, as in `public.txt`.

    python tests/promises/surface.py | LC_ALL=C sort -u - tests/promises/public.txt -o tests/promises/public.txt

name PATH                      something that `__all__` offers or the reference documents, or a member of such a class
call PATH(a, b, *, c)          its arguments; those before the star may be given by position
flag COMMAND [FLAG [CHOICE]]   of `decgan`
option GROUP=NAME              a file that `decgan train` can be given
key PLACE                      a value of its default configuration
variable NAME                  an environment variable that the documents name
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import inspect
import io
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

from omegaconf import OmegaConf

import lightning_decgan
from lightning_decgan.cli import main
from lightning_decgan.cli.options import config

ROOT = Path(lightning_decgan.__file__).parents[1]
PARTS = ("", ".callbacks", ".data", ".gan", ".gossip.compression", ".metrics", ".optim", ".topology")

STRATEGY = {
    "consensus_distance", "events", "gather_events", "last_report", "learning_rates", "lost_workers",
    "relative_consensus_distance", "topology", "totals", "worker",
}  # fmt: skip
"""What monitors read. The strategy's other members are Lightning's, or for the package itself."""

NODE = {"average", "close", "load_state_dict", "progress", "rank", "state_dict", "step", "world_size"}
"""What a hand-written loop uses. The node's other members are for the package's front ends."""

FOR_THE_PACKAGE = re.compile(r".*\.Codec\.(en|de)code$")
"""Only the package calls these. `test_legacy.py` runs codecs that were written for each release."""


def surface() -> set[str]:
    return {*_names(), *flags(), *_options(), *(f"key {key}" for key in keys()), *_variables()}


def _names() -> Iterator[str]:
    modules = [f"lightning_decgan{part}" for part in PARTS]
    paths = {f"{module}.{name}" for module in modules for name in importlib.import_module(module).__all__}
    for page in ROOT.glob("docs/reference/*.md"):
        paths.update(re.findall(r"^<!-- docstring: (\S+)", page.read_text("utf-8"), re.MULTILINE))
    things = {path: pkgutil.resolve_name(path) for path in sorted(paths)}
    described: list[object] = []
    for path, thing in things.items():
        yield f"name {path}"
        if any(thing is other for other in described):  # under another name
            continue
        described.append(thing)
        yield from _call(path, thing)
        for name in _members(thing, things.values()) if inspect.isclass(thing) else ():
            if not FOR_THE_PACKAGE.match(member := f"{path}.{name}"):
                yield f"name {member}"
                if not getattr(thing, "_is_protocol", False):  # users write such methods, and do not call them
                    yield from _call(member, getattr(thing, name))


def _members(cls: type, public) -> set[str]:
    """Those that the package defines, and that the class has from no other public one."""
    own = [base for base in cls.__mro__ if base.__module__.startswith("lightning_decgan")]
    others = [base for base in cls.__mro__[1:] if base not in own or any(base is thing for thing in public)]
    names = {
        name
        for base in own
        for name, value in vars(base).items()
        if not name.startswith("_") and not type(value).__module__.startswith("lightning_decgan.legacy")
    }
    names = {name for name in names if not any(hasattr(base, name) for base in others)}
    return names & {"DecentralizedGossipStrategy": STRATEGY, "Node": NODE}.get(cls.__name__, names)


def _call(path: str, thing: object) -> Iterator[str]:
    if not (inspect.isclass(thing) or inspect.isroutine(thing)) or getattr(thing, "_is_protocol", False):
        return
    with contextlib.suppress(ValueError):  # an exception has no signature
        positional, keywords = arguments(thing)
        if listed := positional + (["*", *keywords] if keywords else []):
            yield f"call {path}({', '.join(listed)})"


def arguments(thing) -> tuple[list[str], list[str]]:
    """Those that can be given by position, and the others; `**settings` stands for those of the base class."""
    parameters = [each for name, each in inspect.signature(thing).parameters.items() if name != "self"]
    positional = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
    keywords = [each.name for each in parameters if each.kind is each.KEYWORD_ONLY]
    passes_on = inspect.isclass(thing) and any(each.kind is each.VAR_KEYWORD for each in parameters)
    if passes_on and thing.__base__.__name__ == "ImageDataModule":
        keywords += [name for names in arguments(thing.__base__) for name in names if name not in positional + keywords]
    return positional, keywords


def parser_of(command: str) -> argparse.ArgumentParser | None:
    """The parser to which `decgan` hands the words of a command."""
    found = []

    def keep(parser, *_):
        found.append(parser)
        raise SystemExit

    with (
        patch.object(argparse.ArgumentParser, "parse_known_args", keep),
        contextlib.redirect_stderr(io.StringIO()),
        contextlib.suppress(SystemExit),
    ):
        main.main([command, "--help"])
    return found[0] if found else None


def flags() -> Iterator[str]:
    for command in main.COMMANDS:
        yield f"flag {command}"
        for action in () if command == "train" else parser_of(command)._actions:  # Hydra has flags of its own
            for flag in action.option_strings:
                yield f"flag {command} {flag}"
                yield from (f"flag {command} {flag} {choice}" for choice in action.choices or ())


def _options() -> Iterator[str]:
    for file in config.config_dir().glob("*/**/*.yaml"):
        yield f"option {file.parent.relative_to(config.config_dir())}={file.stem}"


def keys() -> set[str]:
    def places(value, where):
        for key, item in value.items() if isinstance(value, dict) else ():
            yield f"{where}{key}"
            yield from places(item, f"{where}{key}.")

    return {place for place in places(OmegaConf.to_container(config.compose()), "") if not place.endswith("_")}


def _variables() -> Iterator[str]:
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        yield from (f"variable {name}" for name in re.findall(r"\bDECGAN_[A-Z_]+", page.read_text()))


if __name__ == "__main__":
    print("\n".join(sorted(surface())))
