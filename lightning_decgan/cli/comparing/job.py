"""One run of a script by `decgan compare`. The description travels in a variable, and the answers in files."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NoReturn

VARIABLE = "DECGAN_COMPARE"
ALONE = "single"
"""The preset of `conf/strategy/` for one machine."""

_REFUSALS, _WARNINGS = "refusal.txt", "warnings.txt"


@dataclass(frozen=True)
class Job:
    """What the script is to do.

    Attributes:
        method: the name of a preset in `conf/strategy/`.
        workers: how many machines it stands for.
        steps: the most batches that each trains on.
        network: the arguments of `Network`.
        folder: where the job writes.
    """

    method: str
    workers: int
    steps: int
    network: dict[str, Any]
    folder: str

    @classmethod
    def read(cls) -> Job:
        """Return the job of this process."""
        return cls(**json.loads(os.environ[VARIABLE]))

    def variables(self) -> dict[str, str]:
        """Return the environment variable from which `read` makes this job."""
        return {VARIABLE: json.dumps(asdict(self))}

    @property
    def summary_file(self) -> Path:
        """The file with the job's results."""
        return Path(self.folder, "summary.json")

    def refuse(self, reason: str) -> NoReturn:
        """End this process of the script, and tell the command why the script cannot be compared."""
        self._append(_REFUSALS, reason)
        sys.exit(2)

    def refusal(self) -> str | None:
        """Return why the script cannot be compared, if one of its processes has said so."""
        return next(iter(self._texts(_REFUSALS)), None)

    def add_warning(self, text: str) -> None:
        """Pass a warning of the script on to the command."""
        self._append(_WARNINGS, text)

    def warnings(self) -> list[str]:
        """Return the warnings of all of the script's processes so far, each once."""
        return self._texts(_WARNINGS)

    def _append(self, name: str, text: str) -> None:
        with Path(self.folder, name).open("ab", buffering=0) as file:  # one write, as the workers share the file
            file.write(f"{' '.join(text.split())}\n".encode(errors="backslashreplace"))

    def _texts(self, name: str) -> list[str]:
        file = Path(self.folder, name)
        if not file.is_file():
            return []
        whole_lines = file.read_text("utf-8", errors="replace").split("\n")[:-1]
        return [*dict.fromkeys(whole_lines)]
