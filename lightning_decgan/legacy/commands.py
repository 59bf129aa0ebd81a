"""The commands and flags that `decgan` once had. Like `cli/main.py`, it imports no torch."""

from __future__ import annotations

import os
import sys
from argparse import SUPPRESS, Namespace
from collections.abc import Sequence
from typing import Any

from lightning_decgan.cli import main
from lightning_decgan.cli.arguments import Parser, integer
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.restore import Function

_CACHE = "DECGAN_CACHE_DIR"


class _OrAuto(tuple[str, ...]):
    """The choices of `--scorer`, and one that the help does not list."""

    def __contains__(self, choice: object) -> bool:
        return choice == "auto" or super().__contains__(choice)


@restore.around(main, "main")
def _main(run: Function, argv: Sequence[str] | None = None) -> int:
    words, commands, cache = list(sys.argv[1:] if argv is None else argv), main.COMMANDS, os.environ.get(_CACHE)
    if words[:1] == ["curves"]:
        from lightning_decgan.legacy import curves

        restore.tell("decgan curves", "decgan report")
        sys.modules["lightning_decgan.cli.commands.curves"], main.COMMANDS = curves, {**commands, "curves": ""}
    try:
        return run(words)
    finally:
        main.COMMANDS = commands
        os.environ.pop(_CACHE, None)  # --cache-dir holds for one command
        os.environ.update({} if cache is None else {_CACHE: cache})


@restore.around(Parser, "parse_args")
def _parse(parse: Function, self: Parser, *args: Any, **kwargs: Any) -> Namespace:
    adapt = {"decgan evaluate": _evaluate, "decgan sample": _sample, "decgan topology": _topology}.get(self.prog)
    return parse(self, *args, **kwargs) if adapt is None else adapt(self, lambda: parse(self, *args, **kwargs))


def _evaluate(parser: Parser, parse: Function) -> Namespace:
    parser.add_argument("--cache-dir", help=SUPPRESS)
    scorer = parser._option_string_actions["--scorer"]
    scorer.choices = _OrAuto(scorer.choices or ())
    arguments = parse()
    if arguments.cache_dir is not None:
        restore.tell("--cache-dir", f"the environment variable {_CACHE}")
        os.environ[_CACHE] = arguments.cache_dir
    if arguments.scorer == "auto":
        restore.tell("--scorer auto", "the default")
        arguments.scorer = None
    return arguments


def _sample(parser: Parser, parse: Function) -> Namespace:
    samples = parser._option_string_actions["--samples"]
    for group in parser._mutually_exclusive_groups:
        group._group_actions[:] = [action for action in group._group_actions if action is not samples]
    arguments = parse()
    if arguments.samples != samples.default and (arguments.by_class or arguments.per_worker):
        restore.tell("--samples with --by-class or --per-worker", "--columns: --samples has no effect here")
    return arguments


def _topology(parser: Parser, parse: Function) -> Namespace:
    parser.add_argument("--parameters", type=integer(1, 10**15), help=SUPPRESS)
    parser.add_argument("--dtype-bytes", type=integer(1, 1024), help=SUPPRESS)
    arguments = parse()
    if arguments.parameters or arguments.dtype_bytes:
        restore.tell("--parameters or --dtype-bytes", "--megabytes")
        if arguments.megabytes is parser.get_default("megabytes"):
            arguments.megabytes = (arguments.parameters or 2_800_000) * (arguments.dtype_bytes or 4) / 1e6
        elif arguments.parameters:
            parser.error("--parameters and --megabytes both give the size of the model: use one of them")
    return arguments
