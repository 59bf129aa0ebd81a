"""The command `decgan`: finds the sub-command, hands it the rest of the line, and makes one line of its errors."""

from __future__ import annotations

import errno
import os
import select
import sys
import traceback
from collections.abc import Sequence
from importlib import import_module, metadata

from lightning_decgan.utils.errors import UsageError, one_line
from lightning_decgan.version import __version__

GOSSIP_COMMANDS = {
    "run": "run a script for Lightning or torchrun on this machine, together with other machines",
    "status": "show who takes part in a run, and how far they are",
    "compare": "find out on one machine whether gossip would help a Lightning script, beside DDP",
    "check": "try gossip on this machine's GPU or CPU, and print what to paste into a bug report",
    "plan": "compare the steps of DDP and gossip on a network, which it can measure",
    "topology": "show who talks to whom, how fast it mixes and what it costs",
}
GAN_COMMANDS = {
    "train": "train a GAN on several workers that average with their neighbours (a Hydra application)",
    "sample": "draw images from a run: a grid, class by class, or worker by worker",
    "interpolate": "walk through a run's latent space, as a strip of images or an animation",
    "evaluate": "score a run's samples against real images",
    "export": "write a run's generator to a file for other programs (ONNX, torch.export)",
    "report": "write a page about a run, also while it trains, or one that compares several",
    "timeline": "make an animation of a run's sample grids",
}
COMMANDS = GOSSIP_COMMANDS | GAN_COMMANDS

HELP = """usage: decgan [--help] [--version] COMMAND ...

Decentralized training of GANs: workers average with a few neighbours instead of all-reducing with everybody.

commands:
{commands}

`decgan COMMAND --help` says more. The demonstration: decgan train experiment=digits"""


def main(argv: Sequence[str] | None = None) -> int:
    """Runs `decgan`.

    Args:
        argv: the words after `decgan`; None: those of the process.

    Returns:
        The exit code: 0 done, 2 bad input, 130 interrupted; 75 where training lost workers and ended well.

    Example:
        >>> main(["paint"])
        2
    """
    words = list(sys.argv[1:] if argv is None else argv)
    if not words or words[0] in ("-h", "--help", "help"):
        print(HELP.format(commands="\n".join(f"  {name:<11} {text}" for name, text in COMMANDS.items())))
        return 0 if words else 2
    if words[0] in ("-V", "--version"):
        print(f"decgan {__version__}")
        return 0
    command = words[0]
    if command not in COMMANDS:
        print(f"decgan: error: unknown command {command!r}; there are {', '.join(COMMANDS)}", file=sys.stderr)
        return 2
    package = "gan_trainer" if command in GAN_COMMANDS else "cli"
    try:
        code = int(import_module(f"lightning_decgan.{package}.commands.{command}").main(words[1:]))
        print(end="", flush=True)  # here, where it is no error if the reader has gone
        return code
    except KeyboardInterrupt:
        print(f"decgan {command}: interrupted", file=sys.stderr)
        return 130
    except BrokenPipeError:
        if hasattr(select, "poll"):  # Windows cannot tell whose pipe it was
            output = select.poll()
            output.register(sys.stdout, 0)
            if not output.poll(0):  # somebody else has gone, such as the process that a logger writes to
                raise
        # the reader, such as head, has seen enough; nothing may be flushed into the pipe at exit
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except Exception as error:
        text = bad_input(error)
        if text is None:
            raise
        if os.environ.get("HYDRA_FULL_ERROR") == "1":
            traceback.print_exc()
        print(f"decgan {command}: error: {text}", file=sys.stderr)
        return 2


def bad_input(error: Exception) -> str | None:
    """What to tell a user whose input, or installation, cannot be used; None for an accident, which has a traceback.

    Example:
        >>> bad_input(UsageError("steps must be an integer")), bad_input(RuntimeError("out of memory"))
        ('steps must be an integer', None)
    """
    if isinstance(error, UsageError) or type(error).__module__.startswith(("hydra.", "omegaconf.", "PIL", "yaml.")):
        return one_line(error).partition(" Config search path: ")[0]
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    if isinstance(error, OSError) and error.errno == errno.ENOSPC:
        return "the disk is full: make room, or write to another one"
    if isinstance(error, RuntimeError) and str(error).startswith("operator torchvision::"):
        # importing torchmetrics, and so Lightning, imports torchvision where there is one
        torchvision, torch = (f"{name} {metadata.version(name)}" for name in ("torchvision", "torch"))
        return f"{torchvision} was not built for {torch} ({error}); install the torchvision that was, or none"
    return None


if __name__ == "__main__":
    sys.exit(import_module("lightning_decgan.cli.main").main())  # the very function that the installed command calls
