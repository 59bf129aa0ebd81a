"""What `decgan run` tells a worker when it starts it. Each field travels in an environment variable, DECGAN_<FIELD>."""

from __future__ import annotations

import json
import os
import signal
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from lightning_decgan.launch.invitation import Invitation
from lightning_decgan.launch.journal import Journal, Note

ENDING_SIGNALS = [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGUSR1", "SIGHUP") if hasattr(signal, name)]
"""The signals at which the workers of `decgan run` save their model and leave."""

_TEXTS = "invitations", "address"  # the other fields are written as JSON


@dataclass(frozen=True)
class Launch:
    """The description of one worker's launch. Its ranks are in torchrun's variables, where scripts read them.

    Attributes:
        invitations: the file in the command's private folder that lists the run's address and key. It is empty if
            `decgan run` has not started this process.
        address: where other machines reach this one. If it is empty, they use the address that it calls from.
        options: the settings of the strategy that the command was given as flags.
        wait: how many seconds the worker looks for the run.
        may_begin: whether it starts the run if all addresses belong to this machine and no worker listens at them.
        joins: whether this machine joins a run that another command has begun.
        port_is_taken: whether another command on this machine has reserved the run's port.
        worker_per_gpu: whether the command has started a worker for each GPU, because it was not told a number.
        parent: the command's process ID.
        began: when the command began, in seconds since 1970. If it is set, `autoload.py` takes the script over.
    """

    invitations: str = ""
    address: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    wait: float = 0
    may_begin: bool = False
    joins: bool = False
    port_is_taken: bool = False
    worker_per_gpu: bool = False
    parent: int | None = None
    began: float | None = None

    @classmethod
    def read(cls) -> Launch:
        """Return the launch of this process."""
        texts = {each.name: text for each in fields(cls) if (text := os.environ.get(_variable(each.name)))}
        values: dict[str, Any] = {name: text if name in _TEXTS else json.loads(text) for name, text in texts.items()}
        return cls(**values)

    def variables(self) -> dict[str, str]:
        """Return the environment variables from which `read` makes this description."""
        values = {name: value for name, value in asdict(self).items() if value is not None}
        return {_variable(name): value if name in _TEXTS else json.dumps(value) for name, value in values.items()}

    @property
    def journal(self) -> Journal:
        """The command's journal. Without a command it stays empty, as no file can be made below the null device."""
        return Journal(Path(self.invitations).parent if self.invitations else Path(os.devnull))

    def first_invitations(self) -> list[Invitation]:
        """Return the invitation that the command has printed or was given, and then other addresses of that worker."""
        return [*map(Invitation.parse, Path(self.invitations).read_text().splitlines())]

    def contacts(self) -> list[Invitation]:
        """Return where to look for the run: at the workers that this machine has seen last, if it has taken part."""
        return [*map(Invitation.parse, self.journal.text(Note.CONTACTS).splitlines())] or self.first_invitations()


def _variable(name: str) -> str:
    return f"DECGAN_{name.upper()}"
