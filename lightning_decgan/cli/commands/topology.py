"""`decgan topology`: what a topology costs and how fast it brings workers to agreement, before anything is trained."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

from lightning_decgan.cli.arguments import Parser, integer, number, picture
from lightning_decgan.cli.pages import number as number_text
from lightning_decgan.topology import TOPOLOGIES, Topology, build_topology
from lightning_decgan.utils.errors import UsageError, as_usage_error

TOLERANCE = 1e-2
"""The fraction of the disagreement to which rounds and steps are counted."""

MOST_ROUNDS, MOST_MATRIX_WORKERS, MOST_LISTED_WORKERS, MOST_RATED_WORKERS = 4, 16, 64, 512
MOST_WORKERS_TIMES_ROUNDS = 1_000_000
SAMPLED_STEPS = 64


def main(argv: Sequence[str]) -> int:
    """Runs `decgan topology`.

    Example:
        >>> main(["ring", "--workers", "2"])
        ring, 2 workers, the same in every round
        <BLANKLINE>
        neighbours
          worker 0  1
          worker 1  0
        <BLANKLINE>
        mixing matrix W
          0.500  0.500
          0.500  0.500
        <BLANKLINE>
        spectral gap               1
        rounds to 0.01             1
        steps to 0.01              1
        messages a step            1 a worker
        megabytes a step           11.2 sent by a worker, as many received
        all-reduce for comparison  11.2 sent by a worker
        0
    """
    parser = Parser("topology", "Show who talks to whom, how fast workers come to agree, and what it costs a step.")
    text = f"one of {', '.join(sorted(TOPOLOGIES))}; or a class of your own, as in _target_=mine.Star"
    parser.add_argument("topology", help=text)
    parser.add_argument("options", nargs="*", metavar="KEY=VALUE", help="more arguments for that class")
    parser.add_argument("--workers", type=integer(1, 100_000), required=True, metavar="N", help="how many take part")
    parser.add_argument(
        "--rounds", type=integer(1, 1000), default=1, metavar="T", help="gossip rounds a step (default: 1)"
    )
    parser.add_argument(
        "--seed", type=integer(0, 2**31), default=0, metavar="S", help="of random topologies (default: 0)"
    )
    parser.add_argument(
        "--megabytes", type=number(positive=True), default=11.2, metavar="MB", help="of the model (default: 11.2)"
    )
    parser.add_argument("--plot", type=picture(".png", ".svg", ".pdf"), metavar="FILE", help="draw the graph")
    arguments = parser.parse_args(argv)
    if (work := arguments.workers * arguments.rounds) > MOST_WORKERS_TIMES_ROUNDS:
        raise UsageError(f"--workers times --rounds must be at most {MOST_WORKERS_TIMES_ROUNDS:,}, found {work:,}")
    is_own = "." in arguments.topology or arguments.options
    with as_usage_error(ValueError, TypeError):
        spec = _own_topology([arguments.topology, *arguments.options]) if is_own else arguments.topology
        topology = build_topology(spec, arguments.workers, seed=arguments.seed, rounds=arguments.rounds)
    if arguments.plot is not None:
        from lightning_decgan.cli.drawing.plots import plot_topology  # matplotlib takes a second to import

        plot_topology(topology, arguments.plot)
    print("\n".join(report(topology, arguments.rounds, arguments.megabytes)))
    if arguments.plot is not None:
        print(f"picture                    {arguments.plot}")
    return 0


def _own_topology(words: Sequence[str]) -> Any:
    """Make what `_target_=mine.Star KEY=VALUE` names. The words may also be written as for `decgan train`."""
    from omegaconf import OmegaConf

    from lightning_decgan.cli.own_topology import needs_workers
    from lightning_decgan.compat.hydra_api import instantiate

    first, *others = (word.lstrip("+").removeprefix("topology.") for word in words)
    options = [first if "=" in first else f"_target_={first}", *others]
    section = OmegaConf.from_dotlist(options)
    if not all("=" in option for option in options) or "." not in str(section.get("_target_")):
        raise UsageError(f"topology must be a name, or _target_=MODULE.CLASS and KEY=VALUE, found {' '.join(words)}")
    if needs_workers(section):
        section._partial_ = True
    return instantiate(section)


def report(topology: Topology, rounds: int, megabytes: float) -> Iterator[str]:
    """What the command prints, line by line.

    Args:
        topology: of any class.
        rounds: gossip rounds a step.
        megabytes: of one copy of all parameters, which is one message.
    """
    schedule = {None: "drawn anew for ever", 1: "the same in every round"}.get(
        topology.period, f"a schedule of {topology.period} rounds"
    )
    yield f"{topology.name}, {topology.workers} worker{'s' if topology.workers > 1 else ''}, {schedule}"
    shown = range(min(MOST_ROUNDS, topology.period or MOST_ROUNDS))
    yield from ("", "neighbours" if len(shown) == 1 else f"neighbours in rounds 0 to {shown[-1]}")
    for worker in range(min(topology.workers, MOST_LISTED_WORKERS)):
        lists = [_shorten(topology.neighbors(worker, round_number)) for round_number in shown]
        yield f"  worker {worker}  {' | '.join(lists)}"
    if topology.workers > MOST_LISTED_WORKERS:
        yield f"  ... and {topology.workers - MOST_LISTED_WORKERS} more"
    for round_number in shown if topology.workers <= MOST_MATRIX_WORKERS else ():
        yield from ("", f"mixing matrix W, round {round_number}" if len(shown) > 1 else "mixing matrix W")
        for row in topology.mixing_matrix(round_number):
            yield "  " + "  ".join(f"{entry:.3f}" if entry > 1e-12 else "    ." for entry in row)
    yield ""
    if topology.workers <= MOST_RATED_WORKERS:
        needed = topology.rounds_for(TOLERANCE)
        yield f"spectral gap               {topology.spectral_gap():.6g}"
        yield f"rounds to {TOLERANCE:g}             {needed}"
        yield f"steps to {TOLERANCE:g}              {math.ceil(needed / rounds)}"
    else:  # the time for eigenvalues grows with the cube of the workers
        yield f"spectral gap               computed for at most {MOST_RATED_WORKERS} workers"
    counts = _messages(topology, rounds)
    mean = sum(counts) / len(counts)
    spread = "" if min(counts) == max(counts) else f" on average, {min(counts)} to {max(counts)}"
    yield f"messages a step            {number_text(mean)} a worker{spread}"
    yield f"megabytes a step           {number_text(mean * megabytes)} sent by a worker, as many received"
    all_reduce = 2 * (topology.workers - 1) / topology.workers * megabytes
    yield f"all-reduce for comparison  {number_text(all_reduce)} sent by a worker"


def _shorten(neighbors: Sequence[int]) -> str:
    shown = " ".join(map(str, neighbors[:12])) or "-"
    return shown if len(neighbors) <= 12 else f"{shown} ... ({len(neighbors)})"


def _messages(topology: Topology, rounds: int) -> list[int]:
    """How many each worker sends in each step of a period, or of 64 steps where there is none."""
    # The steps of a period may begin anywhere in it, so as many steps as it has rounds pass through all of them.
    steps = topology.period or max(1, SAMPLED_STEPS // rounds)
    length = topology.period or steps * rounds
    workers = range(topology.workers)
    degrees = [[topology.degree(worker, round_number) for worker in workers] for round_number in range(length)]
    return [
        sum(degrees[(step * rounds + extra) % length][worker] for extra in range(rounds))
        for step in range(steps)
        for worker in workers
    ]
