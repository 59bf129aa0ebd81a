"""A program is a function that two workers call with a common folder. It trains, and asserts what must come of it.

    @program(Setting.FIRST_IS_SLOWER)
    def each_sample_once(folder):
        expect(sorted(joined(Pull().fit(max_epochs=1).samples)), [*range(SAMPLES)])

Name the cheapest setting that would show the fault. Programs take Lightning from `pl`, and import neither it nor this
package at the top of a file: a script must work with both names of Lightning, and with the strategy's name alone.
"""

import importlib
import os
from collections import defaultdict
from enum import Enum

pl = importlib.import_module(os.environ.get("PROGRAMS_LIGHTNING", "lightning.pytorch"))
importlib.import_module(f"{pl.__name__}.tuner")
STRATEGY = os.environ.get("PROGRAMS_STRATEGY", "decentralized_gossip")

_SUBJECTS = (
    "starts", "optimizers", "layers", "gans", "data", "validation", "checkpoints", "logs", "collectives", "averages",
    "skipping",
)  # fmt: skip


class Setting(Enum):
    """Where a program runs. The last three are in the simulation, where a slower worker takes five times as long."""

    ROUNDS = "in two real processes, started as by torchrun"
    SCRIPT = "in a script whose workers Lightning starts, with both names of Lightning"
    EQUAL_WORKERS = "equal workers"
    FIRST_IS_SLOWER = "the first is slower"
    SECOND_IS_SLOWER = "the second is slower"


_programs = defaultdict(dict)


def program(*settings):
    """Put a function into the catalogue."""

    def declare(function):
        for setting in settings:
            assert function.__name__ not in _programs[setting], f"two programs are named {function.__name__}"
            _programs[setting][function.__name__] = function
        return function

    return declare


def programs_in(setting):
    """Return the programs of a setting by their names, in the order of the subjects."""
    for subject in _SUBJECTS:
        importlib.import_module(f"tests.programs.{subject}")
    return _programs[setting]


def run(setting, name, folder):
    """Run a program in this worker, in a folder of its own within `folder`."""
    (folder / name).mkdir(exist_ok=True)
    programs_in(setting)[name](folder / name)


def expect(found, expected):
    """Compare two values and show both, as pytest does not rewrite the assertions in a worker."""
    assert found == expected, f"{found} in the place of {expected}"
