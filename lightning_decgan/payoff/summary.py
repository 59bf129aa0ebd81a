"""Puts the machines' figures into words: first what was measured, then what is estimated from it."""

from __future__ import annotations

import math
import statistics
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from lightning_decgan.payoff.figures import Machine
from lightning_decgan.payoff.worth import ENOUGH_BITS, LOW_END, WORTHWHILE, gain, lowest, worth
from lightning_decgan.peers.transport.waits import Wait
from lightning_decgan.utils.terminal import COLUMNS

_LEAST_SECONDS = 10.0  # figures travel once a second, so a shorter time gives no rate
_NOTICEABLE = 0.05  # a loss of speed that gets advice, as a fraction of the fastest machine's
_LESS_WAITING = {
    Wait.WORKERS: "fewer places where all workers meet, such as short epochs, collectives or steps at equal pace",
    Wait.GOSSIP: "longer steps, a free processor core for gossip, or the defaults of `decgan run` if you use others",
    Wait.MEANS: "a longer run, fewer validations and checkpoints, or a faster line",
    Wait.JOINING: "a longer run, or a steadier line",
}


class Estimate(NamedTuple):
    """How many times as fast as the fastest machine with DDP the run learns, and what holds it back.

    Attributes:
        least, most: the range for a model that a larger batch helps.
        advice: what would make the run faster.
        own: the fraction of its own speed that the fastest machine keeps in the run.
    """

    least: float
    most: float
    advice: list[str]
    own: float = 1.0

    @property
    def can_pay(self) -> bool:
        """Whether the machines and their lines are good enough. The rest depends on the model."""
        return self.least >= WORTHWHILE

    @property
    def verdict(self) -> str:
        """The estimate in a few words. It is never "pays", because the range for any model begins below 1."""
        return "can pay" if self.can_pay else "may not pay" if self.most >= WORTHWHILE else "does not pay"


def describe(machines: Sequence[Machine], is_running: bool = False) -> list[str]:
    """Return the lines for a terminal."""
    if not machines:
        return []
    cells = table(machines)
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = ["Measured so far:" if is_running else "Measured:"]
    for host, *numbers, waits in cells:
        start = "  ".join(["", host.ljust(widths[0]), *map(str.rjust, numbers, widths[1:]), ""])
        width = max(COLUMNS, len(start) + 20)
        lines += textwrap.wrap(waits, width, initial_indent=start, subsequent_indent=" " * len(start))
    lines += _indented(measured(machines))
    if sentences := estimated(machines):
        lines += ["Estimated:", *_indented(sentences)]
    return lines


def describe_slow_line(host: str, bits: float, mbit: float) -> list[str]:
    """Return a warning if a joining machine's line is too slow even for a machine as fast as the fastest."""
    if (found := Estimate(*worth(others=1.0, bits=bits), [_explain_slow_line(host, bits, mbit)])).can_pay:
        return []
    verdict = f"Training together with {host} {found.verdict}."
    return [f"Estimated from the speed at which {host} downloads the model:", *_indented([verdict, *found.advice])]


def table(machines: Sequence[Machine]) -> list[tuple[str, ...]]:
    """Return a heading, and a row for each machine."""
    rows: list[tuple[str, ...]] = [("machine", _unit(machines), "time", "whole model exchanged", "waited for")]
    for machine in machines:
        longest_first = sorted(machine.waits.items(), key=lambda wait: -wait[1])
        waits = ", ".join(f"{reason} {_duration(seconds)}" for reason, seconds in longest_first if round(seconds))
        exchanged = f"{_number(machine.models)} times"
        rows.append((machine.host, f"{machine.samples:,}", _duration(machine.seconds), exchanged, waits or "nothing"))
    return rows


def measured(machines: Sequence[Machine]) -> list[str]:
    """Return sentences on the speed of the run and of its fastest machine."""
    if not _can_compare(machines):
        return []
    fastest, witness = _fastest(machines), _witness(machines)
    unit = f"{_unit(machines)} a second"
    return [
        f"Together, for {_duration(witness.shared_seconds)}: {_number(witness.run_rate, 3)} {unit}.",
        f"The fastest machine alone ({fastest.host}, without its waits): {_number(fastest.own_rate, 3)} {unit}.",
    ]


def estimated(machines: Sequence[Machine]) -> list[str]:
    """Return the verdict, and advice if the run may not pay."""
    if (found := estimate(machines)) is None:
        return []
    times = " to ".join(dict.fromkeys(f"{end:.1f}" for end in (lowest(found.least, found.own), found.most)))
    fastest = _fastest(machines)
    with_ddp = f", with DDP among its {fastest.workers} workers" if fastest.workers > 1 else ""
    verdict = (
        f"Training together {found.verdict}: the model learns about {times} times as fast as on"
        f" {fastest.host} alone{with_ddp}."
    )
    basis = f"This rests on the speeds, the traffic and our runs of small models, and not on your loss. {LOW_END}"
    return [verdict, *([] if found.can_pay else found.advice), basis]


def estimate(machines: Sequence[Machine]) -> Estimate | None:
    """Estimate what the run is worth. None if it is too short, or if no machine has all the data to train alone."""
    if not _can_compare(machines) or any(machine.has_own_data for machine in machines):
        return None
    fastest = _fastest(machines)
    rest = [machine for machine in machines if machine is not fastest]
    speed = _witness(machines).run_rate / fastest.own_rate
    own = min(1 - fastest.waiting, speed)
    others = speed - own
    ranges = [worth(others, machine.bits, (fastest.groups, machine.groups), own) for machine in rest]
    samples = [machine.samples for machine in rest]
    least, most = (statistics.fmean(ends, samples) for ends in zip(*ranges, strict=True))

    advice = []
    if (divided := max(machines, key=lambda machine: machine.groups)).groups > 1:
        advice.append(
            f"On {divided.host}, {divided.groups} workers gossip separately, and so learn less than with DDP."
            " What would help: group_devices=True (--group-devices), with which they average their gradients."
        )
    thinnest = min(rest, key=lambda machine: machine.bits)
    if gain(others, ENOUGH_BITS)[0] - gain(others, thinnest.bits)[0] > _NOTICEABLE:
        advice.append(_explain_slow_line(thinnest.host, thinnest.bits, thinnest.mbit))
    if fastest.waiting > _NOTICEABLE:
        reason = _longest_shared_wait(fastest)
        advice.append(
            f"{fastest.host} waits {100 * fastest.waiting:.0f} % of the time together, mostly for {reason.value}."
            f" What would help: {_LESS_WAITING[reason]}."
        )
    too_slow = f"The other machines are too slow: they add {100 * others:.0f} % to the {_unit(machines)}."
    return Estimate(least, most, advice or [too_slow], own)


def _longest_shared_wait(machine: Machine) -> Wait:
    """Return what a machine has waited for most while it trained with others. Its first download came before that."""
    seconds: dict[Wait, float] = {wait: machine.waits[wait.value] for wait in Wait if wait is not Wait.JOINING}
    seconds[Wait.JOINING] = machine.waiting * machine.shared_seconds - sum(seconds.values())
    return max(seconds, key=lambda wait: seconds[wait])


def _explain_slow_line(host: str, bits: float, mbit: float) -> str:
    if not bits:
        return f"No gossip of {host} has reached another machine."
    factor = ENOUGH_BITS / bits
    return (
        f"The network is too slow for this model: at {_number(mbit)} Mbit/s of gossip, little of what"
        f" {host} learns reaches the others. What would help: {_number(factor * mbit)} Mbit/s each way"
        f" (check max_mbit and gossip_every), a model {_number(factor)} times smaller, or steps that much longer"
        " (larger batches, or accumulated gradients)."
    )


def _can_compare(machines: Sequence[Machine]) -> bool:
    return len(machines) > 1 and _witness(machines).shared_seconds >= _LEAST_SECONDS and _fastest(machines).own_rate > 0


def _fastest(machines: Sequence[Machine]) -> Machine:
    return max(machines, key=lambda machine: machine.own_rate)


def _witness(machines: Sequence[Machine]) -> Machine:
    """Return the machine that has seen most of the run."""
    return max(machines, key=lambda machine: machine.shared_seconds)


def _unit(machines: Sequence[Machine]) -> str:
    return "batches" if all(machine.samples == machine.batches for machine in machines) else "samples"


def _indented(sentences: Sequence[str]) -> list[str]:
    return [f"  {line}" for sentence in sentences for line in textwrap.wrap(sentence, COLUMNS - 2)]


def _number(value: float, digits: int = 2) -> str:
    """Format a number with at least this many digits, and no exponent.

    Example:
        >>> _number(0.01234), _number(3.14), _number(12345.6), _number(0)
        ('0.012', '3.1', '12,346', '0')
    """
    decimals = max(digits - 1 - math.floor(math.log10(value)), 0) if value > 0 else 0
    return f"{value:,.{decimals}f}"


def _duration(seconds: float) -> str:
    if seconds < 300:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
