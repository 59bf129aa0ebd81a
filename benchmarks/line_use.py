"""How much of a home's line does gossip use, and how much of a model does it send when steps are short?

    sudo .venv/bin/python benchmarks/line_use.py

Workers with the same initial weights gossip at their own pace: two on equal lines, or three with unequal uplinks. Their
steps sleep, as a host does while its GPU computes, and their messages are made on the CPU. Only the bodies of finished
swaps count as gossip. With the headers and acknowledgements of TCP, 0.91 of the line is the most that they can reach.
A swap has the same size in both directions, so no worker can send more than the others together. Each worker also pings
a further node.

Messages shrink if their arithmetic has to wait for a core. The last column shows whether other programs were running.

Short steps on a GPU are modelled. The real codec runs with a GPU's chunks, each of its waits for the device costs one
poll, and its arithmetic takes 1 ms for the whole model.
"""

from __future__ import annotations

import os
import socket
import statistics
import struct
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch
from harness import Result, make_parser, markdown_table, measure_all, run_workers, write_report
from shaped_network import HOME, ShapedNetwork

from lightning_decgan import Node
from lightning_decgan.gossip import EventLog, FlatVector
from lightning_decgan.gossip.compression import Auto, auto
from lightning_decgan.gossip.exchange.budget import Budget
from lightning_decgan.gossip.model import memory
from lightning_decgan.gossip.tensors import device, fragments
from lightning_decgan.peers.transport.speed import Speed
from lightning_decgan.utils.temporary import changed

STEP_SECONDS, WARM_SECONDS, TIMED_SECONDS = 0.4, 20.0, 20.0
LOSSY = HOME | {"delay_ms": 50.0, "loss": 0.005}
LINES = {
    "20 Mbit/s": HOME,
    "20 Mbit/s, 0.5 % loss, round trip of 100 ms": LOSSY,
    "100 Mbit/s": HOME | {"mbit": 100.0},
    "40, 20 and 5 Mbit/s": HOME | {"uplinks": (40.0, 20.0, 5.0)},
}
_SO_TIMESTAMP = 29  # asm-generic/socket.h


def gossip_on(line: Mapping[str, Any], millions: int = 70, has_bbr: bool = True) -> list[Result]:
    """Gossip on a line for 40 s.

    Returns:
        For each worker, `mbit` and `share` of its uplink; `ping_ms`, by which nine of ten pings have grown at most;
        `part` of the model in its largest message, and its `bits` a number; `cpu_ms` of the whole process in a step.
    """
    uplinks = line.get("uplinks", [line["mbit"]] * 2)
    workers = run_workers(len(uplinks), _gossip, millions, has_bbr, network={**line, "bystanders": 1}, seconds=300)
    for found, mbit in zip(workers.values(), uplinks, strict=True):
        ping_ms = 1e3 * statistics.quantiles(found.pop("pings"), n=10)[-1] - 2 * line["delay_ms"]
        found |= {"share": found["mbit"] / mbit, "ping_ms": ping_ms}
    return [*workers.values()]


def short_steps_part(step_seconds: float = 0.015, millions: int = 11) -> float:
    """The part of the model in a message, on a modelled GPU with a link of 10 Gbit/s."""
    vector = FlatVector([("weight", torch.randn(millions * 1_000_000))])
    codec, snapshot = Auto().codec(vector, (0, 1), 0, 0), fragments.Fragments(vector)
    budget = Budget(EventLog(0), 1, memory.most_fragment_bytes(vector.size_bytes))
    budget.step_seconds, budget.has_rounds = step_seconds, False
    waits = 0

    def counted(wait: Callable[..., Any], *arguments: Any) -> Any:
        nonlocal waits
        waits += 1
        return wait(*arguments)

    with ExitStack() as stack:
        stack.enter_context(changed(auto, _CPU_BLOCKS=auto._DEVICE_BLOCKS))
        for module, name in (auto, "move"), (auto, "copy_"), (fragments, "move"):
            stack.enter_context(changed(module, **{name: partial(counted, getattr(module, name))}))
        for number in range(100):
            part, message = codec.size.blocks / codec.blocks.count, torch.empty(codec.message_bytes, dtype=torch.uint8)
            snapshot.take([codec.span])
            snapshot.norm()
            budget.count_post(codec)
            codec.encode(number, snapshot, message)
            codec.decode(number, message, message, snapshot)
            budget.follow(codec, 1, Speed(1.25e9, 1e-4, is_lower_bound=True), number)
            budget.end_exchange(0.0, waits * device._POLL_SECONDS + 0.001 * part)
            waits = 0
    return part


def _gossip(millions: int, has_bbr: bool) -> Result:
    if not has_bbr:
        _refuse_bbr()
    layer = torch.randn(1000, 1000, generator=torch.Generator().manual_seed(0))
    model = torch.nn.ParameterList(layer.clone() for _ in range(millions))
    optimizer = torch.optim.SGD(model.parameters())
    node = Node(model, [optimizer], pace="own")

    def train(seconds: float) -> tuple[float, float, int, int]:
        for _ in range(round(seconds / STEP_SECONDS)):
            time.sleep(STEP_SECONDS)
            optimizer.step()
            node.step()
        return time.perf_counter(), time.process_time(), node.engine.gossiper.totals.bytes_sent, node.engine.steps

    before = train(WARM_SECONDS)
    with ThreadPoolExecutor(1) as thread:
        pings = thread.submit(_ping, ShapedNetwork.address(node.world_size), TIMED_SECONDS)
        after = train(TIMED_SECONDS)
    seconds, cpu_seconds, sent_bytes, steps = (end - start for start, end in zip(before, after, strict=True))
    codec = max((link.auto for link in node.engine.gossiper.exchange._links.values()), key=lambda each: each.size.bytes)
    node.engine.peers.collectives.gather_values("the end of the benchmark", None)
    node.engine.release()  # without a last mean
    return {
        "mbit": 8e-6 * sent_bytes / seconds,
        "pings": pings.result(),
        "part": codec.size.blocks / codec.blocks.count,
        "bits": codec.size.bits,
        "cpu_ms": 1e3 * cpu_seconds / steps,
    }


def _refuse_bbr() -> None:
    """Let this process fail to choose a congestion control, as on a system that has not loaded BBR."""
    set_option = socket.socket.setsockopt

    def refusing(stream: socket.socket, level: int, option: int, value: Any) -> None:
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_CONGESTION):
            raise FileNotFoundError("no such congestion control")
        set_option(stream, level, option, value)

    socket.socket.setsockopt = refusing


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


def main() -> None:
    """Measure each line with and without BBR, and write the table."""
    parser = make_parser(__doc__, "line_use")
    parser.add_argument("--millions", type=int, default=70, help="of parameters")
    options = parser.parse_args()

    def measure(case: Result) -> Result:
        workers = gossip_on(LINES[case["line"]], options.millions, case["tcp"] == "BBR")
        return {"workers": workers, "load": os.getloadavg()[0]}

    columns = {
        "gossip (Mbit/s)": "{mbit:.1f}",
        "share": "{share:.2f}",
        "ping grows by (ms)": "{ping_ms:.0f}",
        "a message": "{part:.0%} in {bits} bit",
        "CPU a step (ms)": "{cpu_ms:.0f}",
    }
    cases = [{"line": line, "tcp": tcp} for tcp in ("BBR", "CUBIC") for line in LINES]
    rows = []
    for each in measure_all(cases, measure, options, "millions"):
        shown = each["workers"] if "uplinks" in LINES[each["line"]] else each["workers"][:1]
        cells = (", ".join(map(form.format_map, shown)) for form in columns.values())
        rows.append([each["line"], each["tcp"], *cells, f"{each['load']:.1f}"])
    heading = ["uplink", "TCP", *columns, "load average"]
    modelled = f"With GPU steps of 15 ms (modelled), a message carries {short_steps_part():.0%} of 11 M parameters."
    write_report(f"{markdown_table(heading, rows)}\n\n{modelled}", options)


if __name__ == "__main__":
    main()
