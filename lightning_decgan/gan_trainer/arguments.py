"""The arguments that the commands for trained GANs have in common. This module imports no torch."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import Any

from lightning_decgan.cli.arguments import Parser, integer, number, picture
from lightning_decgan.gan_trainer.runs.folder import SMALL_GENERATOR


class RunParser(Parser):
    """The command line of a command that reads a run of `decgan train`."""

    def add_run(self, several: bool = False) -> None:
        """RUN, which every command takes alike."""
        text = "the folder of a run of decgan train, or a checkpoint" + "; or a sweep's folder" * several
        self.add_argument("run", metavar="RUN", type=_existing, nargs="+" if several else None, help=text)

    def add_model(self) -> None:
        """RUN and how images are drawn from its model."""
        text = "the folder of a run, or a checkpoint (default: a small generator of clothes, part of this package)"
        self.add_argument("run", metavar="RUN", nargs="?", default=SMALL_GENERATOR, type=_existing, help=text)
        self.add_argument("--seed", type=integer(0, 2**31), default=0, metavar="S", help="of the samples (default: 0)")
        self.add_argument(
            "--trust-targets",
            action="store_true",
            help="also load classes of other packages that the checkpoint names, which runs their code",
        )

    def add_drawing(self) -> None:
        """Which images a generator draws."""
        self.add_argument("--class", dest="label", metavar="NAME", help="of a conditional GAN: draw this class only")
        text = "draw from the generator of the last step, not from its moving average"
        self.add_argument("--no-ema", action="store_true", help=text)
        text = "shrink the latents by this factor: 0.7 gives more typical samples with less variety (default: 1)"
        self.add_argument("--truncation", type=number(), default=1.0, metavar="PSI", help=text)

    def add_output(self, default: str, *endings: str) -> None:
        """-o, a picture that goes into the run's folder by default."""
        text = f"a {' or '.join(endings)} (default: {default} in the run's folder)"
        self.add_argument("-o", "--output", type=picture(*endings), metavar="FILE", help=text)

    def parse_args(self, *args: Any, **kwargs: Any) -> Any:
        """Read the command line, as argparse does."""
        arguments = super().parse_args(*args, **kwargs)
        if getattr(arguments, "run", None) is SMALL_GENERATOR:
            text = f"no RUN was named, so this is the package's small generator of clothes; for yours: {self.prog} RUN"
            print(f"{self.prog}: {text}", file=sys.stderr, flush=True)
        return arguments


def _existing(text: str) -> Path:
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"must be a run's folder or a checkpoint, found no {text}")
    return Path(text)
