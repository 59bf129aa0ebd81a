"""Finds flags of `decgan run` that stand behind the script's name, where the script would get them and ignore them."""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from lightning_decgan.cli.arguments import UsageError
from lightning_decgan.cli.launch.command import is_python_file

# Each flag with a placeholder for its value, and the values with which it can only be meant for `decgan run`.
_OWN_FLAGS = {
    "--data": ("DATA", "own"),
    "--join": ("ADDRESS:PORT/KEY", r".+:\d+(/.*)?"),
    "--max-mbit": ("MBIT", r"[\d.]+"),
    "--min-workers": ("N", r"\d+"),
    "--own-attribute": ("NAME", ".+"),
    "--shared-attribute": ("NAME", ".+"),
    "--pace": ("PACE", "own|equal"),
}
# Many scripts have flags of these names, but `decgan train` has none.
_COMMON_FLAGS = {
    "--workers": "N",
    "--address": "ADDRESS",
    "--port": "PORT",
    "--wait": "SECONDS",
    "--restarts": "N",
    "--lr-scale": "X",
}


def check_flags(arguments: argparse.Namespace) -> None:
    """Raise a UsageError for a misplaced flag. A script gets one that its file names, or that is also given before."""
    script, flags = arguments.script, _OWN_FLAGS
    is_train = script == "train" and not arguments.module
    # Its file shows which flags a script has. A module or a command has no such file.
    files = arguments.arguments[:1] if script in ("python", "python3") else [script]
    file = None if is_train or arguments.module else next(filter(is_python_file, files), None)
    if is_train:
        flags = flags | {flag: (placeholder, ".*") for flag, placeholder in _COMMON_FLAGS.items()}
    elif file is None:
        flags = {"--join": flags["--join"]}
    source = "" if file is None else Path(file).read_text(errors="replace")
    words = [part for word in arguments.arguments for part in (word.split("=", 1) if word[:2] == "--" else [word])]
    for flag, value in zip(words, [*words[1:], ""], strict=False):
        if flag not in flags or not re.fullmatch(flags[flag][1], value):
            continue
        name = flag[2:].replace("-", "_")
        is_named = flag in source or ("_" in name and name in source)  # Typer and Fire make flags of arguments
        if is_train or not (is_named or getattr(arguments, name, None) is not None):
            line = f"decgan run {flag} {flags[flag][0]} {'-m ' * arguments.module}{script} ..."
            raise UsageError(f"{flag} belongs before {script}, which gets all that follows its name: {line}")
