"""Prints what the user docs show of `lightning_decgan`, one line each, as in `public.txt`.

    python tests/promises/surface.py | LC_ALL=C sort -u - tests/promises/public.txt -o tests/promises/public.txt

name PATH                      something that the package exports, or a member of such a class
argument PATH NAME [POSITION]  one of its arguments
flag COMMAND [FLAG [CHOICE]]   of `decgan`
option GROUP=NAME              a file that `decgan train` can be given
key PLACE                      a value of its default configuration
variable NAME                  an environment variable
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

from omegaconf import OmegaConf

import lightning_decgan
from lightning_decgan.cli import main
from lightning_decgan.cli.conf_folder import config_dir
from tests.cli.options import compose

ROOT = Path(lightning_decgan.__file__).parents[1]
PARTS = ("", ".callbacks", ".data", ".gan", ".gossip.compression", ".metrics", ".optim", ".topology")
PAGES = [page for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")) if page.name != "architecture.md"]
DOCS = "\n".join(page.read_text("utf-8") for page in PAGES)
CODE = "\n".join(re.findall(r"```.*?```|`[^`]+`", DOCS, re.DOTALL))


def offered() -> dict[str, bool]:
    """Return a line for all that the package offers, and whether the docs show it."""
    return dict([*_names(), *_flags(), *_options(), *_keys(), *_variables()])


def _shows(pattern: str) -> bool:
    return re.search(rf"(?<![\w-]){pattern}(?![\w-])", CODE) is not None


def _names() -> Iterator[tuple[str, bool]]:
    modules = [f"lightning_decgan{part}" for part in PARTS]
    paths = {f"{module}.{name}" for module in modules for name in importlib.import_module(module).__all__}
    paths.update(re.findall(r"^<!-- docstring: (\S+)", DOCS, re.MULTILINE))
    things = {path: pkgutil.resolve_name(path) for path in sorted(paths)}
    described: list[object] = []
    for path, thing in things.items():
        is_shown = _shows(path.rpartition(".")[2])
        yield f"name {path}", is_shown
        if any(thing is other for other in described):  # under another name
            continue
        described.append(thing)
        yield from ((line, is_shown) for line in _arguments(path, thing))
        for name in _members(thing, things.values()) if inspect.isclass(thing) else ():
            member = f"{path}.{name}"
            is_member_shown = is_shown and _shows(rf"(\w+\.{name}|`{name}[`(]|def {name})")
            for line in (f"name {member}", *_arguments(member, getattr(thing, name))):
                yield line, is_member_shown


def _members(cls: type, public) -> set[str]:
    """Those that the package defines, and that the class has from no other public one."""
    own = [base for base in cls.__mro__ if base.__module__.startswith("lightning_decgan")]
    others = [base for base in cls.__mro__[1:] if base not in own or any(base is thing for thing in public)]
    names = {name for base in own for name in vars(base) if not name.startswith("_")}
    return {name for name in names if not any(hasattr(base, name) for base in others)}


def _arguments(path: str, thing: object) -> Iterator[str]:
    if not (inspect.isclass(thing) or inspect.isroutine(thing)):
        return
    with contextlib.suppress(ValueError):  # an exception has no signature
        parameters = [each for name, each in inspect.signature(thing).parameters.items() if name != "self"]
        for position, each in enumerate(parameters, 1):
            if each.kind is each.POSITIONAL_OR_KEYWORD:
                yield f"argument {path} {each.name} {position}"
            elif each.kind is each.KEYWORD_ONLY:
                yield f"argument {path} {each.name}"


def _parser_of(command: str) -> argparse.ArgumentParser:
    """The parser to which `decgan` hands the words of a command."""
    with (
        patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=SystemExit) as parse,
        contextlib.suppress(SystemExit),
    ):
        main.main([command, "--help"])
    return parse.call_args.args[0]


def _flags() -> Iterator[tuple[str, bool]]:
    for command in main.COMMANDS:
        yield f"flag {command}", _shows(f"decgan {command}")
        for action in () if command == "train" else _parser_of(command)._actions:  # Hydra has flags of its own
            for flag in action.option_strings:
                yield f"flag {command} {flag}", _shows(flag)
                for choice in action.choices or ():
                    yield f"flag {command} {flag} {choice}", _shows(flag) and _shows(choice)


def _options() -> Iterator[tuple[str, bool]]:
    for file in config_dir().glob("*/**/*.yaml"):
        yield f"option {file.parent.relative_to(config_dir())}={file.stem}", _shows(file.stem)


def _keys() -> Iterator[tuple[str, bool]]:
    def places(value, where):
        for key, item in value.items() if isinstance(value, dict) else ():
            yield f"{where}{key}"
            yield from places(item, f"{where}{key}.")

    for place in places(OmegaConf.to_container(compose()), ""):
        yield f"key {place}", _shows(re.escape(place))


def _variables() -> Iterator[tuple[str, bool]]:
    for file in (ROOT / "lightning_decgan").rglob("*.py"):
        for name in re.findall(r'"(DECGAN_[A-Z_]+)"', file.read_text("utf-8")):
            yield f"variable {name}", _shows(name)


if __name__ == "__main__":
    print("\n".join(sorted(line for line, is_shown in offered().items() if is_shown)))
