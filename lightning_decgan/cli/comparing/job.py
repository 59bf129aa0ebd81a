"""One run of a script by `decgan compare`. The description travels in an environment variable."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

VARIABLE = "DECGAN_COMPARE"
ALONE = "single"
"""The preset of `conf/strategy/` for one machine."""


@dataclass(frozen=True)
class Job:
    """What the script is to do.

    Attributes:
        method: the name of a preset in `conf/strategy/`.
        workers: how many machines it stands for.
        steps: the most batches that each trains on.
        network: the arguments of `Network`.
        folder: where the job writes.
        began: when the command began, in seconds since 1970. Older files are the user's.
    """

    method: str
    workers: int
    steps: int
    network: dict[str, Any]
    folder: str
    began: float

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

    @property
    def refusal_file(self) -> Path:
        """The file in which the script's process says why it cannot be compared."""
        return Path(self.folder, "refusal.txt")
