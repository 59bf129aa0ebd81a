"""`decgan plan`: the traffic, memory and step times on a network, which is given in numbers or measured."""

from __future__ import annotations

import argparse
import math
import os
import re
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from lightning_decgan.cli.agent.inviting import hide_key, invite, printed
from lightning_decgan.cli.arguments import Parser, announce_torch, integer, number
from lightning_decgan.cli.planning.trial import STEPS, count_trained
from lightning_decgan.cli.sandbox import sandbox
from lightning_decgan.launch.invitation import Invitation
from lightning_decgan.utils.errors import UsageError, as_usage_error
from lightning_decgan.utils.terminal import short

if TYPE_CHECKING:
    from lightning_decgan.peers.transport.speed import Speed

_MEASURE_SECONDS = 3.0
_BETWEEN_SECONDS = 0.1
_PATIENCE_SECONDS = 30.0
_OWN_FLAGS = "--mbit", "--latency-ms", "--step-ms", "--max-mbit", "--megabytes", "--join", "--writable", "--unprotected"
_SHORT_WAIT = 0.1  # DDP hardly waits if its all-reduce takes at most this part of a step


def main(argv: Sequence[str]) -> int:
    """Runs `decgan plan`.

    Example:
        >>> main("--mbit 100 --latency-ms 1 --step-ms 100 --megabytes 11 --workers 4".split())
        100 Mbit/s, latency 1 ms, steps of 100 ms
        <BLANKLINE>
        gossip   messages of 709 kB carry the whole model in 2 bits a number: 56.7 Mbit/s each way
        mean     1.32 s for the exact mean, at each validation, checkpoint and end of an epoch
        memory   44 MB to train with Adam; in main memory 16.5 MB more for gossip, and 22 MB for the mean
        <BLANKLINE>
        A step takes about
          with DDP             1.43 s
          with DDP in 16 bits  0.766 s
          with gossip          0.1 s
        0
    """
    parser = Parser(
        "plan",
        "Say what gossip will send, how much memory it takes, and how long a step takes with DDP and with gossip."
        " Without --mbit, the network to a second machine is measured: type the printed line there.",
    )
    parser.add_argument("--mbit", type=number(positive=True), metavar="MBIT", help="bandwidth of a connection")
    parser.add_argument("--latency-ms", type=number(), default=0.0, metavar="MS", help="one way (default: 0)")
    parser.add_argument(
        "--step-ms", type=number(positive=True), nargs="+", default=[100.0], metavar="MS",
        help="of all workers, or of each (default: 100)",
    )  # fmt: skip
    parser.add_argument(
        "--workers", type=integer(2, 100_000), metavar="N",
        help="default: as many as --step-ms or --gpus has numbers, or 2",
    )  # fmt: skip
    parser.add_argument(
        "--gpus", type=int, nargs="+", default=[1], metavar="N",
        help="of all machines, or of each; a machine with its GPUs counts as one worker (default: 1)",
    )  # fmt: skip
    parser.add_argument("--max-mbit", type=number(positive=True), metavar="MBIT", help="that gossip may use")
    text = "of the weights that are trained, in float32 (default: those of SCRIPT, or else 11.2)"
    parser.add_argument("--megabytes", type=number(positive=True), metavar="MB", help=text)
    text = "a Python file and its arguments; it runs for a few steps in a copy of its folder, to count what it trains"
    parser.add_argument("script", nargs="?", metavar="SCRIPT ...", help=text)
    sandbox.add_flags(parser)
    # The first machine waits until the user has typed its line on the other one.
    own_words, script = _split(argv)
    parser.add_meeting(wait=30 if any(word.startswith("--j") for word in own_words) else 600)
    arguments = parser.parse_args(own_words)
    if arguments.script is not None:
        raise UsageError(f"SCRIPT must be a Python file, found no {arguments.script}")
    steps, gpus, workers = arguments.step_ms, arguments.gpus, arguments.workers
    workers = max(len(steps), len(gpus), 2) if workers is None else workers
    if len(steps) not in (1, workers):
        raise UsageError(f"--workers must be as many as --step-ms has numbers, found {workers}")
    if min(gpus) < 1 or len(gpus) not in (1, workers):
        raise UsageError(
            f"--gpus must be one number above 0, or one for each of {workers} machines, found {_words(gpus)}"
        )
    if arguments.join:
        hide_key(arguments.join)
    megabytes = _count_megabytes(script, arguments) if script else arguments.megabytes or 11.2
    announce_torch("plan")
    from lightning_decgan.peers.transport.speed import Speed

    if arguments.mbit is not None:
        speed = Speed(arguments.mbit * 1e6 / 8, arguments.latency_ms / 1e3)
    elif arguments.join is not None:
        speed = _measure(arguments.join, arguments.wait)
    else:
        here, listener = invite(arguments.address, arguments.port)
        same = f"--step-ms {_words(steps)} --workers {workers} --megabytes {megabytes:g}"
        same += f" --gpus {_words(gpus)}" if max(gpus) > 1 else ""
        print("On the other machine:", f"  decgan plan --join {printed(here)} {same}", "", sep="\n", flush=True)
        speed = _measure(here, arguments.wait, listener)
    seconds = [ms / 1e3 for ms in steps] * (workers // len(steps))
    print("\n".join(report(megabytes * 1e6, speed, seconds, arguments.max_mbit or math.inf, max(gpus))))
    return 0


def _split(argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Return this command's words, and the script with its own. argparse would take it for a number of --step-ms."""
    for place, (before, word) in enumerate(zip(["", *argv], argv, strict=False)):
        is_script = word.endswith(".py") or (os.path.isfile(word) and not re.fullmatch(r"[\d.]+", word))
        if is_script and before != "--writable" and not word.startswith("-"):
            return argv[:place], argv[place:]
    return argv, []


def _count_megabytes(words: Sequence[str], arguments: argparse.Namespace) -> float:
    """Run the script that the words begin with, and return the size of the weights that it trains."""
    script, *its_arguments = words
    if not os.path.isfile(script):
        raise UsageError(f"SCRIPT must be a Python file, found no {script}")
    if arguments.megabytes is not None:
        raise UsageError(f"say either --megabytes or a script, found both: {arguments.megabytes:g} and {script}")
    source = Path(script).read_text(errors="replace")
    for flag in (word.partition("=")[0] for word in its_arguments):
        if flag in _OWN_FLAGS and flag not in source:
            raise UsageError(f"{flag} belongs before {script}, which gets all that follows its name")
    box = sandbox.Sandbox(Path(script), arguments.writable, arguments.unprotected)
    for line in (*box.notes(), f"running {script} for its first steps ..."):
        print(f"decgan plan: {line}", file=sys.stderr, flush=True)
    weights, steps = count_trained(box, its_arguments)
    megabytes = 4 * weights / 1e6
    first_steps = "first step" if steps == 1 else f"first {min(steps, STEPS)} steps"
    print(f"{script} trains {weights:,} weights in its {first_steps}: {short(megabytes)} MB.", flush=True)
    print("Frozen weights are not sent, and not counted below. For those that it unfreezes later, say --megabytes.\n")
    return megabytes


def _words(numbers: Sequence[float]) -> str:
    return " ".join(f"{each:g}" for each in numbers)


def all_reduce_seconds(size_bytes: float, workers: int, speed: Speed) -> float:
    """Return the time of a ring all-reduce: each worker sends 2 (N - 1) messages in turn, with 1 / N of the bytes."""
    return 2 * (workers - 1) * (size_bytes / workers / speed.bytes_a_second + speed.latency_seconds)


def report(size_bytes: float, speed: Speed, steps: Sequence[float], max_mbit: float, gpus: int) -> Iterator[str]:
    """Yield the lines that the command prints.

    Args:
        size_bytes: the size of the model in float32.
        speed: the speed of a connection between two machines.
        steps: the seconds that each machine computes for a step.
        max_mbit: the limit on gossip's traffic; infinite if there is none.
        gpus: the most GPUs in one machine.
    """
    from lightning_decgan.gossip.compression.line import Line, choose, choose_streamed
    from lightning_decgan.gossip.model.memory import MEAN_MODELS, ORIGIN_MODELS, TRAINING_MODELS, public_models
    from lightning_decgan.gossip.tensors.fragments import BLOCK

    workers = len(steps)
    step = max(steps)  # under DDP, and by default with gossip, all wait for the slowest machine
    line = Line(speed.bytes_a_second, speed.latency_seconds, step)
    yield from (str(line), "")

    line = line._replace(bytes_a_second=min(speed.bytes_a_second, max_mbit * 1e6 / 8))
    blocks = math.ceil(size_bytes / 4 / BLOCK)
    size = choose_streamed(line.room_bytes, blocks, blocks, 32) or choose(line.room_bytes, blocks, 32)
    yield f"gossip   {size.describe(blocks)}: {short(8e-6 * size.bytes / line.steps / step)} Mbit/s each way"
    mean_seconds = 2 * (size_bytes * (workers - 1) / workers / speed.bytes_a_second + speed.latency_seconds)
    yield f"mean     {short(mean_seconds)} s for the exact mean, at each validation, checkpoint and end of an epoch"

    models = TRAINING_MODELS, ORIGIN_MODELS + (0 if size.is_exact else public_models(workers)), gpus * MEAN_MODELS
    training, gossip, mean = (f"{short(each * size_bytes / 1e6)} MB" for each in models)
    training += " on each GPU" if gpus > 1 else ""
    yield f"memory   {training} to train with Adam; in main memory {gossip} more for gossip, and {mean} for the mean"

    wait, wait_in_16_bits = (all_reduce_seconds(each, workers, speed) for each in (size_bytes, size_bytes / 2))
    own_pace = f", or {short(min(steps))} s on the fastest machine with --pace own" if min(steps) < step else ""
    yield from ("", "A step takes about")
    yield f"  with DDP             {short(step + wait)} s"
    yield f"  with DDP in 16 bits  {short(step + wait_in_16_bits)} s"
    yield f"  with gossip          {short(step)} s{own_pace}"
    if wait <= _SHORT_WAIT * step:
        yield "Use DDP: it would hardly wait on this network, and it usually learns more in a step."
    elif wait_in_16_bits <= _SHORT_WAIT * step:
        yield "Use DDP with torch's fp16_compress_hook: it would hardly wait, and it usually learns more in a step."
    if math.isfinite(max_mbit):
        yield f"DDP has no limit on its traffic. To keep gossip to yours: decgan run --max-mbit {max_mbit:g}"


def _measure(place: Invitation, seconds: float, listener: socket.socket | None = None) -> Speed:
    """How fast the connection of two machines is in its slower direction. The first machine has a `listener`."""
    from lightning_decgan.peers import PeerError
    from lightning_decgan.peers.rendezvous.meeting import meet
    from lightning_decgan.peers.transport.place import Place
    from lightning_decgan.peers.transport.security import Key
    from lightning_decgan.peers.transport.speed import Speed

    first, keys = (place.address, place.port), {Key.SECRET: place.key}
    with as_usage_error(PeerError, TimeoutError):
        if listener is None:
            own = Place(1, 2, [first], keys)
        else:
            own = Place(0, 2, [], keys, place.port, place.address, listener=listener)
        mesh, _, collectives, _ = meet(own, world_timeout=seconds)
        began, other = time.perf_counter(), 1 - own.worker
        while (
            speed := mesh.measure(other, _BETWEEN_SECONDS)
        ) is None or time.perf_counter() - began < _MEASURE_SECONDS:
            if time.perf_counter() - began > _PATIENCE_SECONDS:
                raise TimeoutError(f"the other machine has not answered within {_PATIENCE_SECONDS:.0f} s")
            time.sleep(_BETWEEN_SECONDS)
        speeds = [Speed(*found) for found in collectives.gather_values("decgan plan", speed).values()]
        mesh.close()
    return Speed(min(speed.bytes_a_second for speed in speeds), max(speed.latency_seconds for speed in speeds))
