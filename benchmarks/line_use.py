"""Is the line the limit? How many of the weights that it carries in one bit does a step swap?

    sudo .venv/bin/python benchmarks/line_use.py

In one bit, a block of 256 weights takes 34 bytes. Workers gossip at their own pace, one on each machine.

GPUs are modelled in virtual time, with 70 M weights and steps of 0.4 s. The real codec runs on a twentieth of the model
and of the line, and with a twentieth of each limit. Each of its waits for the device costs one poll, and its arithmetic
1 ns for each weight of the full model. Headers of TCP take no room on those lines.

The CPU is measured: two processes with 82 M weights and Adam, on an emulated line of 12 Mbit/s. Each behaves as if it
had one core that training needs for 1.2 s in a step. It sleeps for that time, and for the CPU time of its other
threads. So a step grows by all CPU time that gossip takes, with that of the network's thread. Other programs
matter only as they compete for caches and memory.

`real_size.py` uses `gossip_on` for gossip's share of an uplink, and for the delay that it adds to a ping.
"""

from __future__ import annotations

import itertools
import os
import socket
import statistics
import struct
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from support.harness import Result, make_parser, markdown_table, measure_all, run_workers, write_report
from support.shaped_network import HOME, ShapedNetwork

from lightning_decgan import Node
from lightning_decgan.gossip import EventLog, FlatVector
from lightning_decgan.gossip.compression import Auto, auto
from lightning_decgan.gossip.compression.line import Size
from lightning_decgan.gossip.exchange import budget, rounds
from lightning_decgan.gossip.model import memory
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.gossip.tensors import device, fragments
from lightning_decgan.peers.transport.speed import Speed
from lightning_decgan.utils.temporary import changed

sys.path.append(str(Path(__file__).resolve().parents[1]))
from tests.simulation.runners import play

STEP_SECONDS, WARM_SECONDS, TIMED_SECONDS = 0.4, 20.0, 20.0
LOSSY = HOME | {"delay_ms": 50.0, "loss": 0.005}
GPU_WEIGHTS, GPU_SCALE, GPU_WEIGHT_SECONDS, GPU_TIMED_STEPS = 70_000_000, 20, 1e-9, 20
CPU_MILLIONS, CPU_STEP_SECONDS, CPU_WARM_STEPS, CPU_TIMED_STEPS = 82, 1.2, 30, 10
_SO_TIMESTAMP = 29  # asm-generic/socket.h


def on_gpus(lab: Any, machines: int, mbit: float) -> Result:
    """Play a run on modelled GPUs, and return the `weights` and `bytes` that a worker swaps in a step, and `growth`."""
    rounds.has_streams = lambda _: True  # type: ignore[assignment]
    memory._LEAST_FRAGMENT_BYTES //= GPU_SCALE
    auto._FEW_BLOCKS //= GPU_SCALE
    swapped, steps = _count_swaps(), []

    def compute(codec: auto.AutoCodec, span: fragments.Span, *tensors: torch.Tensor) -> Any:
        time.sleep(GPU_SCALE * span.blocks * fragments.BLOCK * GPU_WEIGHT_SECONDS / 2)  # to encode, or to decode
        return chunks(codec, span, *tensors)

    def work() -> None:
        model = torch.nn.ParameterList([torch.zeros(GPU_WEIGHTS // GPU_SCALE)])
        node = Node(model, [optimizer := torch.optim.SGD(model.parameters())], pace="own")
        while True:
            began = time.perf_counter()
            time.sleep(seconds := STEP_SECONDS * lab.random.uniform(0.98, 1.02))
            optimizer.step()
            node.step()
            steps.append((time.perf_counter() - began) / seconds)

    chunks = auto.AutoCodec._chunks
    with _waits_for_device(time.sleep, GPU_SCALE), changed(auto.AutoCodec, _chunks=compute):
        lab.torchrun(work, [lab.network.add(mbit=mbit / GPU_SCALE) for _ in range(machines)])
        lab.wait(WARM_SECONDS)
        swapped.clear()
        steps.clear()
        lab.wait(GPU_TIMED_STEPS * STEP_SECONDS)
    found = {name: GPU_SCALE * total / len(steps) for name, total in swapped.items()}
    return found | {"growth": statistics.fmean(steps) - 1}


def on_a_busy_cpu() -> Result:
    """Train as one of two workers, and return what `on_gpus` does."""
    # The budget sees a training thread that never waits.
    budget.time = SimpleNamespace(perf_counter=time.perf_counter, thread_time=time.perf_counter)  # type: ignore[assignment]
    model, swapped = _layers(CPU_MILLIONS), _count_swaps()
    gradient = torch.randn_like(model[0])
    optimizer = torch.optim.Adam(model.parameters(), fused=True)
    node = Node(model, [optimizer], pace="own")
    for step in range(CPU_WARM_STEPS + CPU_TIMED_STEPS):
        if step in (0, CPU_WARM_STEPS):
            swapped.clear()
            first_seconds, training_seconds = time.process_time(), 0.0
        began, began_here, began_everywhere = time.perf_counter(), time.thread_time(), time.process_time()
        for parameter in model:
            parameter.grad = gradient
        optimizer.step()
        time.sleep(max(began + CPU_STEP_SECONDS - time.perf_counter(), 0.0))
        own_seconds = time.thread_time() - began_here
        training_seconds += own_seconds
        time.sleep(max(time.process_time() - began_everywhere - own_seconds, 0.0))
        node.step()
    gossip_seconds = time.process_time() - first_seconds - training_seconds
    found = {name: total / CPU_TIMED_STEPS for name, total in swapped.items()}
    _leave(node)
    return found | {"growth": gossip_seconds / CPU_TIMED_STEPS / CPU_STEP_SECONDS}


def gossip_on(line: Mapping[str, Any], millions: int = 70) -> list[Result]:
    """Let two workers gossip on a line for 40 s. Their steps sleep, and each of them also pings a further node.

    Returns:
        For each worker, the `mbit` of its finished swaps and their `share` of its uplink, of which TCP leaves 0.91;
        and `ping_ms`, by which nine of ten pings have grown at most.
    """
    workers = run_workers(2, _gossip, millions, network={**line, "bystanders": 1}, seconds=300)
    for found in workers.values():
        ping_ms = 1e3 * statistics.quantiles(found.pop("pings"), n=10)[-1] - 2 * line["delay_ms"]
        found |= {"share": found["mbit"] / line["mbit"], "ping_ms": ping_ms}
    return [*workers.values()]


def short_steps_part(step_seconds: float = 0.015, millions: int = 11) -> float:
    """The part of the model in a message, on a modelled GPU that needs 1 ms for all of it, with 10 Gbit/s."""
    vector = FlatVector([("weight", torch.randn(millions * 1_000_000))])
    codec, snapshot = Auto().codec(vector, (0, 1), 0, 0), fragments.Fragments(vector)
    limits = budget.Budget(EventLog(0), 1, memory.most_fragment_bytes(vector.size_bytes), keeps_swaps_open=True)
    limits.begin_exchange(FinishedStep(seconds=step_seconds))
    waits: list[float] = []
    with _waits_for_device(waits.append):
        for number in range(100):
            part, message = codec.size.blocks / codec.blocks.count, torch.empty(codec.message_bytes, dtype=torch.uint8)
            snapshot.take([codec.span])
            snapshot.norm()
            limits.count_post(codec)
            codec.encode(number, snapshot, message)
            codec.decode(number, message, message, snapshot)
            limits.follow(codec, 1, Speed(1.25e9, 1e-4, is_lower_bound=True), number)
            limits.end_exchange(0.0, sum(waits) + 0.001 * part)
            waits.clear()
    return part


@contextmanager
def _waits_for_device(wait: Callable[[float], object], scale: int = 1) -> Iterator[None]:
    """Give the codec a GPU's chunks, divided by `scale`, and call `wait` with the seconds of each poll."""

    def waiting(function: Callable[..., Any], *arguments: Any) -> Any:
        wait(device._POLL_SECONDS)
        return function(*arguments)

    with ExitStack() as stack:
        stack.enter_context(changed(fragments, _CPU_BLOCKS=fragments._DEVICE_BLOCKS // scale))
        for module, name in (auto, "move"), (auto, "copy_"), (fragments, "move"):
            stack.enter_context(changed(module, **{name: partial(waiting, getattr(module, name))}))
        yield


def _count_swaps() -> Counter[str]:
    """Return the sums of the `weights` and `bytes` in the messages that this process decodes from now on."""
    swapped, decode = Counter[str](), auto.AutoCodec.decode

    def counting(codec: auto.AutoCodec, number: int, sent: Any, received: Any, difference: Any, weight: float) -> float:
        norm = decode(codec, number, sent, received, difference, weight)
        swapped.update(weights=sum(map(len, difference.sections)), bytes=len(sent))
        return norm

    auto.AutoCodec.decode = counting  # type: ignore[assignment]
    return swapped


def _layers(millions: int) -> torch.nn.ParameterList:
    layer = torch.randn(1000, 1000, generator=torch.Generator().manual_seed(0))
    return torch.nn.ParameterList(layer.clone() for _ in range(millions))


def _leave(node: Node) -> None:
    node.engine._parts.peers.collectives.gather_values("the end of the benchmark", None)
    node.engine.release()  # without a last mean


def _gossip(millions: int) -> Result:
    model = _layers(millions)
    optimizer = torch.optim.SGD(model.parameters())
    node = Node(model, [optimizer], pace="own")

    def train(seconds: float) -> tuple[float, int]:
        for _ in range(round(seconds / STEP_SECONDS)):
            time.sleep(STEP_SECONDS)
            optimizer.step()
            node.step()
        return time.perf_counter(), node.engine.measurements.totals.bytes_sent

    before = train(WARM_SECONDS)
    with ThreadPoolExecutor(1) as thread:
        pings = thread.submit(_ping, ShapedNetwork.address(node.world_size), TIMED_SECONDS)
        after = train(TIMED_SECONDS)
    seconds, sent_bytes = (end - start for start, end in zip(before, after, strict=True))
    _leave(node)
    return {"mbit": 8e-6 * sent_bytes / seconds, "pings": pings.result()}


def _ping(address: str, seconds: float) -> list[float]:
    """The round trips to a node. The kernel notes when an answer comes, so a busy processor does not add to them."""
    trips, end = [], time.perf_counter() + seconds
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as stream:
        stream.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
        stream.settimeout(1.0)
        while (began := time.perf_counter()) < end:
            sent = time.time()
            stream.sendto(struct.pack("!BBHI", 8, 0, 0xF7FF, 0), (address, 0))  # an echo request, with its checksum
            with suppress(TimeoutError):
                _, [(_, _, stamp)], *_ = stream.recvmsg(100, 100)
                whole_seconds, microseconds = struct.unpack("ll", stamp)
                trips.append(whole_seconds + microseconds / 1e6 - sent)
            time.sleep(max(0.0, began + 0.17 - time.perf_counter()))  # out of phase with the steps
    return trips


def measure(case: Result) -> Result:
    """Measure one row of the table."""
    if case["device"] == "busy CPU":
        found = run_workers(2, on_a_busy_cpu, network=HOME | {"mbit": case["mbit"]}, seconds=300)[0]
        return found | {"load": os.getloadavg()[0]}
    found, error, story = play(on_gpus, case["machines"], case["mbit"])
    if error:
        raise RuntimeError(f"{story}\n{error}")
    return {**found}


def describe(result: Result) -> list[str]:
    """Return a result's row of the table."""
    is_cpu = result["device"] == "busy CPU"
    weights, step_seconds = (1e6 * CPU_MILLIONS, CPU_STEP_SECONDS) if is_cpu else (GPU_WEIGHTS, STEP_SECONDS)
    carried = result["mbit"] * 1e6 / 8 * step_seconds / Size(1, bits=1).bytes * fragments.BLOCK
    return [
        result["device"],
        f"{result['mbit']:g}",
        str(result["machines"]),
        f"{carried / weights:.1%}",
        f"{result['weights'] / weights:.1%}",
        f"{result['weights'] / carried:.2f}",
        f"{8 * result['bytes'] / result['weights']:.1f}",
        f"{result['growth']:.1%}",
    ]


def main() -> None:
    """Measure all cases, and write the table."""
    options = make_parser(__doc__, "line_use").parse_args()
    torch.set_num_threads(1)
    rows = [*itertools.product(["modelled GPU"], (20.0, 100.0), (2, 4, 8, 16)), ("busy CPU", 12.0, 2)]
    cases = [{"device": name, "mbit": mbit, "machines": machines} for name, mbit, machines in rows]
    results = measure_all(cases, measure, options)
    heading = ["device", "Mbit/s", "machines", "the line carries", "a step swaps", "ratio", "bits", "steps grow by"]
    loaded = f"The CPU was measured at a load average of {results[-1]['load']:.1f}."
    modelled = f"With GPU steps of 15 ms (modelled), a message carries {short_steps_part():.0%} of 11 M parameters."
    write_report(f"{markdown_table(heading, [*map(describe, results)])}\n\n{loaded}\n\n{modelled}", options)


if __name__ == "__main__":
    main()
