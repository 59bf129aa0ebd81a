"""Finds the user's config files whose line `# @package` Hydra ignores, because it is not their first line."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from lightning_decgan.gan_trainer.options.parse import CommandLine
from lightning_decgan.utils.errors import UsageError

_PACKAGE = re.compile(r"^\ufeff?[ \t]*#\s*@package +(\S+)\s*$", re.MULTILINE)
_READ_BY_HYDRA = re.compile(r"(\s*#\s*@.*\n)*?\s*#\s*@package ")


def check_headers(line: CommandLine) -> list[str]:
    """Return a warning for each such file. Another file's list of defaults may name it.

    Raises:
        UsageError: if the command line itself chooses such a file.
    """
    chosen = {Path(option.key, str(value)).as_posix() for option in line.options for value in option.values}
    folders = [Path(line.flags[flag]).expanduser() for flag in ("--config-dir", "--config-path") if flag in line.flags]
    warnings = []
    for folder in folders:
        for file, package in _ignored_packages(folder):
            text = (
                f"{file} must begin with its line `# @package {package}`, because Hydra ignores that line after a"
                " comment, `---` or a byte order mark: move it to the top"
            )
            name = file.relative_to(folder)
            if chosen & {name.as_posix(), name.with_suffix("").as_posix()}:
                raise UsageError(text)
            warnings.append(text)
    return warnings


def _ignored_packages(folder: Path) -> Iterator[tuple[Path, str]]:
    """Yield each file of a group whose options would end up elsewhere than it says, and the place that it names."""
    for file in filter(Path.is_file, sorted([*folder.glob("*/*.yaml"), *folder.glob("*/*/*.yaml")])):
        text = file.read_text(encoding="utf-8", errors="replace")
        usual = "_group_", ".".join(file.parent.relative_to(folder).parts)
        if (found := _PACKAGE.search(text)) and found[1] not in usual and not _READ_BY_HYDRA.match(text):
            yield file, found[1]
