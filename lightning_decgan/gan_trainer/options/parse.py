"""Parses the command line of `decgan train`. This is the first of an option's three steps: parse, settle, build.

argparse takes out Hydra's flags, and Hydra's `OverridesParser` reads all other words. Beyond Hydra's grammar, a folder
alone means `data=FOLDER`, `--steps 100` means `steps=100`, a path needs no quotes, and a new key needs no `+`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.core.override_parser.types import ChoiceSweep, Override, Quote, QuotedString
from hydra.errors import OverrideParseException

from lightning_decgan.cli.arguments import Parser
from lightning_decgan.cli.conf_folder import config_dir, options_of, top_level_keys
from lightning_decgan.gan_trainer.runs.folder import path_option
from lightning_decgan.utils.errors import UsageError, as_usage_error

# Hydra's flags, each with its short form. Any other flag stands for an option.
_SWITCHES = "--help -h", "--hydra-help", "--version", "--resolve", "--run -r", "--multirun -m", "--shell-completion -sc"
_FLAGS = (
    "--cfg -c",
    "--package -p",
    "--config-path -cp",
    "--config-name -cn",
    "--config-dir -cd",
    "--experimental-rerun",
)
_QUESTIONS = {"--help", "--hydra-help", "--version", "--cfg", "--info", "--shell-completion"}

_OPTION = re.compile(r"[+~]*[A-Za-z_][\w./@-]*=.*|~[A-Za-z_][\w./@-]*", re.DOTALL)
_PATH_KEY = re.compile(r"data|resume|.*(root|dir|path|init_from)")
_TEXT_KEYS = "data.labels", "data.background"  # a column's name may have any letter, and a colour begins with #


@dataclass(frozen=True)
class Option:
    """One option of a command line.

    Attributes:
        key: the place in the configuration, or the group.
        name: the key as the user has to type it. It begins with `~` or `+` where that sign is needed.
        text: the value as it was typed.
        values: the value as Hydra reads it. A sweep has all that it lists, and none if it is a range.
        is_sweep: whether the option stands for several values.
        word: the whole option as Hydra gets it.
    """

    key: str
    name: str
    text: str
    values: tuple[Any, ...]
    is_sweep: bool
    word: str


@dataclass(frozen=True)
class CommandLine:
    """The parsed words after `decgan train`.

    Attributes:
        options: in the order in which they were typed.
        flags: Hydra's flags by their long names. A switch has the value "".
    """

    options: tuple[Option, ...]
    flags: Mapping[str, str]

    @property
    def config_flags(self) -> dict[str, str]:
        """The flags that name the user's config folders and file."""
        return {flag: value for flag, value in self.flags.items() if flag.startswith("--config-")}

    @property
    def typed(self) -> dict[str, str]:
        """The text of each option by its name, and the `config_flags`. That is all it takes to repeat a run."""
        return {option.name: option.text for option in self.options} | self.config_flags

    @property
    def is_sweep(self) -> bool:
        """Whether the line asks for several runs."""
        return "--multirun" in self.flags or self.typed.get("hydra.mode", "").upper() == "MULTIRUN"

    @property
    def only_asks(self) -> bool:
        """Whether Hydra answers the line by itself, and nothing is trained."""
        return not _QUESTIONS.isdisjoint(self.flags)

    def value(self, name: str) -> Any:
        """Return an option's value, or the first one of a sweep. Return None if the option was not typed."""
        values = {option.name: option.values for option in self.options}.get(name)
        return values[0] if values else None

    def path(self, name: str) -> str | None:
        """Return the file or folder that an option names. A sweep's list of them is returned as it was typed."""
        is_sweep = any(option.is_sweep for option in self.options if option.name == name)
        value = self.typed[name] if is_sweep else self.value(name)
        return None if value is None else os.path.expanduser(str(value))


def parse(words: Sequence[str]) -> CommandLine:
    """Parse the words after `decgan train`.

    Raises:
        UsageError: if a word is neither a flag, an option nor the folder of images.

    Example:
        >>> line = parse(["photos", "--batch-size", "8", "-m", "loss=hinge,r1"])
        >>> line.typed, line.value("batch_size"), line.is_sweep
        ({'data': 'photos', 'batch_size': '8', 'loss': 'hinge,r1'}, 8, True)
        >>> [option.word for option in line.options]
        ['data=photos', '++batch_size=8', 'loss=hinge,r1']
    """
    flags, rest = _take_flags(words)
    pairs = list(_pairs(rest))
    folders = [text for name, text in pairs if name == "data"]
    if len(folders) > 1 and any(folder in rest for folder in folders):  # one of them is a word alone
        raise UsageError(f"data must be one folder or archive, found {' and '.join(folders)}; options are KEY=VALUE")
    resumes = any(name == "resume" for name, _ in pairs)
    options = []
    for name, text in pairs:
        if name == "mirror" and not any(flag.startswith("--config-") for flag in flags):  # own files may read that key
            name = "model.mirror"
        elif name == "data" and resumes and _exists(text) and text not in options_of("data"):
            name = "data.root"  # the run's images have moved there
        options.append(_parse_option(name, text, flags))
    return CommandLine(tuple(options), flags)


def quoted(text: str) -> str:
    """Return a value that Hydra reads as this text."""
    # Hydra also stores the word as it is, and OmegaConf refuses a ${...} whose own quotes are escaped.
    quote = Quote.double if "'" in text and '"' not in text else Quote.single
    return QuotedString(text, quote).with_quotes()


def _take_flags(words: Sequence[str]) -> tuple[dict[str, str], list[str]]:
    """Return Hydra's flags by their long names, and the other words."""
    parser = Parser("train", "", add_help=False)
    for names in map(str.split, _SWITCHES):
        parser.add_argument(*names, dest=names[0], action="store_const", const="")
    for names in map(str.split, _FLAGS):
        parser.add_argument(*names, dest=names[0])
    parser.add_argument("--info", "-i", dest="--info", nargs="?", const="all")
    found, rest = parser.parse_known_args(words)
    return {flag: value for flag, value in vars(found).items() if value is not None}, rest


def _pairs(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each option, in whichever of the three ways it is written."""
    rest = iter(words)
    for word in rest:
        name, equals, text = word.partition("=")
        if word.startswith("--"):
            name = name.removeprefix("--").replace("-", "_")
            if not equals:
                text = next(rest, "--")
                if text.startswith("--") or ("=" in text and not _exists(text)):
                    raise UsageError(f"{word} needs a value: say {name}=VALUE")
            yield name, text
        elif _OPTION.fullmatch(word) and (equals or not _exists(word)):  # ~anna may be a home folder
            yield name, text
        else:
            yield "data", word


def _parse_option(name: str, text: str, flags: Mapping[str, str]) -> Option:
    key = name.lstrip("+~")
    word = name if name.startswith("~") and not text else f"{name}={text}"
    if literal := _as_literal(key, text):
        word = f"{name}={quoted(path_option(literal) if _exists(text) else literal)}"
    with as_usage_error(OverrideParseException, prefix=f"{name}={text} cannot be parsed: "):
        override = _override(word)
    if not override.is_delete() and _is_plain_value(key, flags):
        # The files do not repeat the defaults of their classes, and Hydra wants ++ before a key that they lack.
        name, word = key, f"++{key}={override.get_value_string()}"
    values = (literal,) if literal else _values(override)
    return Option(key, name, text, values, override.is_sweep_override(), word)


def _as_literal(key: str, text: str) -> str | None:
    """Return the path or the text that a value stands for, if Hydra would refuse it or read it as something else."""
    if key in _TEXT_KEYS:
        return None if re.fullmatch(r"[\w,]*|['\"$].*", text, re.ASCII) else text
    if not _PATH_KEY.fullmatch(key):
        return None
    try:
        _override(f"path={text}")
    except OverrideParseException:
        return os.path.expanduser(text)  # zsh and fish leave a ~ after = as it is
    return text if _exists(text) or text.isdecimal() else None


def _override(word: str) -> Override:
    return OverridesParser.create().parse_overrides([word])[0]


def _values(override: Override) -> tuple[Any, ...]:
    value = override.value()
    if isinstance(value, ChoiceSweep):
        return tuple(each.text if isinstance(each, QuotedString) else each for each in value.list)
    return () if override.is_sweep_override() else (value,)


def _is_plain_value(key: str, flags: Mapping[str, str]) -> bool:
    """Whether a key is known to be no group, and no setting that is Hydra's business alone."""
    if key.startswith("hydra."):
        return key in ("hydra.run.dir", "hydra.sweep.dir", "hydra.mode")
    folders = [flags[flag] for flag in ("--config-dir", "--config-path") if flag in flags]
    is_group = any(Path(folder, key).is_dir() for folder in (str(config_dir()), *folders))
    if is_group or not re.fullmatch(r"[\w.]+", key):
        return False
    # The files in --config-dir may name further folders of groups.
    return "--config-dir" not in flags or "." in key or key in top_level_keys()


def _exists(path: str) -> bool:
    return os.path.exists(os.path.expanduser(path))
