"""Does gossip keep up when the host runs ahead of its device, as with a GPU? And what memory does it take there?

    python benchmarks/device.py    # needs g++

Two workers train on the stand-in for a GPU of `tests/standin`. A step is 100 ms of the device and 20 ms of the host.
"Waits" is a script that reads a result after each batch, so that its host is never ahead. The stand-in's kernels run on
the processor: an exchange takes it much longer than it would take a GPU, so only ratios of bytes say something.

The second table is the most memory that gossip has taken on the device, beside the model, where time is no limit.
"""

from __future__ import annotations

import argparse
import time
from typing import Any

import torch
from support.harness import Result, group, make_parser, markdown_table, measure_all, run_workers, write_report

from lightning_decgan import Node, OuterNesterov, PowerGossip
from tests import standin

DEVICE_SECONDS, HOST_SECONDS, WARM_STEPS = 0.1, 0.02, 30
COMPRESSIONS: dict[str, dict[str, Any]] = {
    "exact": {"compression": "exact"},
    "bfloat16": {"compression": "bfloat16"},
    "int8": {"compression": "int8"},
    "sparse": {"compression": "sparse"},
    "PowerGossip": {"compression": PowerGossip(1)},
    "auto": {"compression": "auto"},
    "auto, 100 Mbit/s": {"max_mbit": 100},
    "auto, outer step": {"compression": "auto", "outer": OuterNesterov()},
}


def make_model(millions: int) -> tuple[torch.nn.ParameterList, torch.optim.Optimizer]:
    """Weights on the device, and an optimizer that has nothing to do."""
    model = torch.nn.ParameterList(torch.ones(1000, 1000) for _ in range(millions)).to(standin.load())
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train(case: Result, steps: int) -> Result:
    """What one worker sends in a step, how long a step takes, and how often its threads wait for the device."""
    model, optimizer = make_model(16)
    with Node(model, [optimizer], compression="auto", pace=case["pace"]) as node:
        totals, own_waits, counts = node.engine.gossiper.totals, 0, []
        while node.progress < WARM_STEPS + steps:
            standin.compute(DEVICE_SECONDS)
            time.sleep(HOST_SECONDS)
            optimizer.step()
            if case["host"] == "waits":
                standin.sleep_until_done()
            before = standin.waits()
            node.step()
            own_waits += standin.waits() - before
            counts.append((time.perf_counter(), totals.swaps, totals.bytes_sent, own_waits))
    first, last = counts[WARM_STEPS], counts[-1]
    names, counted = ("seconds", "swaps", "bytes", "waits"), len(counts) - 1 - WARM_STEPS
    return {name: (end - start) / counted for name, start, end in zip(names, first, last, strict=True)}


def take_memory(compression: str, millions: int) -> Result:
    """The most bytes on the device beside the model, over some steps that are long enough for any fragment."""
    model, optimizer = make_model(millions)
    model_bytes, settings = standin.used_bytes(), COMPRESSIONS[compression]
    with Node(model, [optimizer], **settings) as node:
        standin.take_peak_bytes()
        for _ in range(12 if "auto" in compression and "outer" not in compression else 2):
            standin.compute(2.0 if "auto" in compression else 0.0)
            optimizer.step()
            standin.sleep_until_done()  # with a host that runs ahead, fragments grow only after a dozen steps
            node.step()
        node.engine.gossiper.finish()
        return {"model": model_bytes, "gossip": standin.take_peak_bytes() - model_bytes}


def measure(case: Result, options: argparse.Namespace) -> Result:
    """One row, as the first worker has seen it."""
    if "compression" in case:
        return run_workers(2, take_memory, case["compression"], options.millions)[0]
    return run_workers(2, train, case, options.steps)[0]


def tables(results: list[Result]) -> str:
    """The table of times, and that of memory."""
    rows = []
    for pace, its in group([each for each in results if "pace" in each], "pace").items():
        waiting, ahead = (next(each for each in its if each["host"] == host) for host in ("waits", "runs ahead"))
        rows.append(
            [pace, f"{ahead['bytes'] / waiting['bytes']:.2f}", f"{ahead['swaps'] / waiting['swaps']:.2f}",
             f"{ahead['swaps']:.2f}", f"{ahead['waits']:g}", f"{ahead['seconds'] / DEVICE_SECONDS:.2f}"]
        )  # fmt: skip
    heading = ["pace", "bytes, to a host that waits", "swaps, to it", "swaps in a step", "waits in a step"]
    memory = [
        [each["compression"], *(f"{each[name] / 1e6:.0f}" for name in ("model", "gossip")),
         f"{each['gossip'] / each['model']:.2f}"]
        for each in results if "compression" in each
    ]  # fmt: skip
    times = markdown_table([*heading, "a step, to no gossip"], rows)
    return f"{times}\n\n{markdown_table(['compression', 'model (MB)', 'gossip (MB)', 'in models'], memory)}"


def main() -> None:
    """Measure, and write the tables."""
    parser = make_parser(__doc__, "device")
    parser.add_argument("--steps", type=int, default=150)
    parser.add_argument("--compressions", nargs="*", default=[*COMPRESSIONS], choices=COMPRESSIONS)
    parser.add_argument("--millions", type=int, default=64, help="of parameters, for the table of memory")
    options = parser.parse_args()
    standin.build()
    cases: list[Result] = [{"pace": p, "host": host} for p in ("equal", "own") for host in ("waits", "runs ahead")]
    cases += [{"compression": name} for name in options.compressions]
    write_report(tables(measure_all(cases, lambda case: measure(case, options), options, "steps", "millions")), options)


if __name__ == "__main__":
    main()
