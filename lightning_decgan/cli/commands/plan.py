"""`decgan plan`: what some machines and their line will give, from numbers or measured between two machines."""

from __future__ import annotations

import math
import socket
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from lightning_decgan.cli.arguments import Parser, UsageError, announce_torch, as_usage_error, number
from lightning_decgan.cli.launch.inviting import hide_key, invite, printed
from lightning_decgan.launch.invitation import Invitation

if TYPE_CHECKING:
    from lightning_decgan.gossip.compression.line import Size
    from lightning_decgan.peers.transport.speed import Speed

_MEASURE_SECONDS = 3.0
_BETWEEN_SECONDS = 0.1
_PATIENCE_SECONDS = 30.0


def main(argv: Sequence[str]) -> int:
    """Runs `decgan plan`.

    Example:
        >>> main("--mbit 100 --latency-ms 1 --step-ms 100 --megabytes 11 --workers 4".split())
        100 Mbit/s, latency 1 ms, steps of 100 ms
        <BLANKLINE>
        gossip   messages of 709 kB carry the whole model in 2 bits a number: 56.7 Mbit/s each way
        mean     1.32 s for the exact mean, at the end and for some validations
        memory   44 MB to train with Adam; in main memory 16.5 MB more for gossip, and 22 MB for the mean
        <BLANKLINE>
        4 workers may be worth 0.9 to 3.5 times the fastest alone.
        This rests on our runs of small models.
        The low end is for a model that a larger batch does not help. You can try that on one machine.
        0
    """
    parser = Parser(
        "plan",
        "Say what gossip will send, how much memory it takes, and whether several machines beat the fastest alone."
        " Without --mbit, the network to a second machine is measured: type the printed line there.",
    )
    parser.add_argument("--mbit", type=number(positive=True), metavar="MBIT", help="bandwidth of a connection")
    parser.add_argument("--latency-ms", type=number(), default=0.0, metavar="MS", help="one way (default: 0)")
    parser.add_argument(
        "--step-ms", type=number(positive=True), nargs="+", default=[100.0], metavar="MS",
        help="of all workers, or of each (default: 100)",
    )  # fmt: skip
    parser.add_argument(
        "--workers", type=int, metavar="N", help="default: as many as --step-ms or --gpus has numbers, or 2"
    )
    parser.add_argument(
        "--gpus", type=int, nargs="+", default=[1], metavar="N",
        help="of all machines, or of each; a machine with its GPUs counts as one worker (default: 1)",
    )  # fmt: skip
    parser.add_argument("--max-mbit", type=number(positive=True), metavar="MBIT", help="that gossip may use")
    parser.add_argument(
        "--megabytes", type=number(positive=True), default=11.2, metavar="MB", help="of the model (default: 11.2)"
    )
    # The first machine waits until the user has typed its line on the other one.
    parser.add_meeting(wait=30 if any(word.startswith("--j") for word in argv) else 600)
    arguments = parser.parse_args(argv)
    steps, gpus, workers = arguments.step_ms, arguments.gpus, arguments.workers
    workers = max(len(steps), len(gpus), 2) if workers is None else workers
    if workers < 2 or len(steps) not in (1, workers):
        raise UsageError(f"--workers must be 2 or more, and as many as --step-ms has numbers, found {workers}")
    if min(gpus) < 1 or len(gpus) not in (1, workers):
        raise UsageError(
            f"--gpus must be one number above 0, or one for each of {workers} machines, found {_words(gpus)}"
        )
    if arguments.join:
        hide_key(arguments.join)
    announce_torch("plan")
    from lightning_decgan.peers.transport.speed import Speed

    if arguments.mbit is not None:
        speed = Speed(arguments.mbit * 1e6 / 8, arguments.latency_ms / 1e3)
    elif arguments.join is not None:
        speed = _measure(arguments.join, arguments.wait)
    else:
        here, listener = invite(arguments.address, arguments.port)
        same = f"--step-ms {_words(steps)} --workers {workers} --megabytes {arguments.megabytes:g}"
        same += f" --gpus {_words(gpus)}" if max(gpus) > 1 else ""
        print("On the other machine:", f"  decgan plan --join {printed(here)} {same}", "", sep="\n", flush=True)
        speed = _measure(here, arguments.wait, listener)
    seconds = [ms / 1e3 for ms in steps] * (workers // len(steps))
    gpus = gpus * (workers // len(gpus))
    print("\n".join(report(arguments.megabytes * 1e6, speed, seconds, arguments.max_mbit or math.inf, gpus)))
    return 0


def _words(numbers: Sequence[float]) -> str:
    return " ".join(f"{each:g}" for each in numbers)


def report(
    size_bytes: float, speed: Speed, steps: Sequence[float], max_mbit: float = math.inf, gpus: Sequence[int] = ()
) -> Iterator[str]:
    """What the command prints, line by line, for a model in float32, and each machine's seconds a step and GPUs."""
    from lightning_decgan.gossip.compression.line import Line, short
    from lightning_decgan.gossip.model.memory import MEAN_MODELS, ORIGIN_MODELS, TRAINING_MODELS, public_models
    from lightning_decgan.payoff.worth import LOW_END, WORTHWHILE, lowest

    workers, step, most_gpus = len(steps), min(steps), max(gpus, default=1)
    size, blocks, bits = _traffic(size_bytes, speed, step, max_mbit)
    mbit = 1e-6 * bits * size_bytes / 4 / step
    mean_seconds = 2 * (size_bytes * (workers - 1) / workers / speed.bytes_a_second + speed.latency_seconds)
    models = TRAINING_MODELS, ORIGIN_MODELS + (0 if size.is_exact else public_models(workers)), most_gpus * MEAN_MODELS
    training, gossip, mean = (f"{short(each * size_bytes / 1e6)} MB" for each in models)
    training += " on each GPU" if most_gpus > 1 else ""
    yield from (str(Line(speed.bytes_a_second, speed.latency_seconds, step)), "")
    yield f"gossip   {size.describe(blocks)}: {short(mbit)} Mbit/s each way"
    yield f"mean     {short(mean_seconds)} s for the exact mean, at the end and for some validations"
    yield f"memory   {training} to train with Adam; in main memory {gossip} more for gossip, and {mean} for the mean"
    yield ""
    least, most = worth(size_bytes, speed, steps, max_mbit, gpus)
    who, alone = ("machines", "alone with DDP on all its GPUs") if most_gpus > 1 else ("workers", "alone")
    if most < WORTHWHILE:
        yield f"Train on the fastest machine {alone}: {workers} {who} may be worth only {most:.2f} times as much."
        return
    yield f"{workers} {who} may be worth {lowest(least):.1f} to {most:.1f} times the fastest {alone}."
    if most_gpus > 1:
        least, most = worth(size_bytes, speed, steps, max_mbit, gpus, is_grouped=False)
        times = f"{lowest(least):.1f} to {most:.1f} times"
        yield f"If a machine's GPUs form no group, and each gossips separately: {times}."
    yield "This rests on our runs of small models."
    yield LOW_END
    if math.isfinite(max_mbit):
        yield f"To keep to the limit: decgan run --max-mbit {max_mbit:g}"


def worth(
    size_bytes: float,
    speed: Speed,
    steps: Sequence[float],
    max_mbit: float = math.inf,
    gpus: Sequence[int] = (),
    is_grouped: bool = True,
) -> tuple[float, float]:
    """Return the range of how many times as fast the machines learn as the fastest does with DDP on all its GPUs.

    It is for a model that a larger batch helps.
    """
    from lightning_decgan.payoff import worth as model

    _, _, bits = _traffic(size_bytes, speed, min(steps), max_mbit)
    machines = zip(gpus or [1] * len(steps), steps, strict=True)
    *rest, (best_rate, best_groups) = sorted((count / step, 1 if is_grouped else count) for count, step in machines)
    rates = [rate for rate, _ in rest]
    ranges = [model.worth(sum(rates) / best_rate, bits, (best_groups, groups)) for _, groups in rest]
    least, most = (statistics.fmean(ends, rates) for ends in zip(*ranges, strict=True))
    return least, most


def _traffic(size_bytes: float, speed: Speed, step_seconds: float, max_mbit: float) -> tuple[Size, int, float]:
    """Return the size of a message, the blocks of the model, and the bits that are sent for each weight and step."""
    from lightning_decgan.gossip.compression.line import Line, choose, choose_streamed
    from lightning_decgan.gossip.tensors.fragments import BLOCK

    weights = size_bytes / 4
    blocks = math.ceil(weights / BLOCK)
    line = Line(min(speed.bytes_a_second, max_mbit * 1e6 / 8), speed.latency_seconds, step_seconds)
    size = choose_streamed(line.room_bytes, blocks, blocks, 32) or choose(line.room_bytes, blocks, 32)
    return size, blocks, 8 * size.bytes / line.steps / weights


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
