"""How long does everything take for a GAN of real size between two homes?

    sudo .venv/bin/python benchmarks/real_size.py

The reference case has 70 M parameters, two Adam optimizers, a moving average of the generator, and steps of 0.4 s
(`support/real_size_script.py`). Each home has 20 Mbit/s up and 100 down, and they are 25 ms apart. The parts are:

    together    A friend joins with `decgan run`. Both train, validate and save, and end after about ten minutes.
    troubles    A slower friend joins. Its line fails for 15 s during the copy, and after a validation it sleeps.
    ddp         The script trains a few steps under DDP, for its peak memory.
    devices     A friend joins, trains a minute and ends, once with one device in each home and once with two.
                Steps take 2 s in both runs, as four workers with shorter steps would overload two cores.
    uplink, loss    See `line_use.py`.

"The wire alone" is the time that the busier uplink needs for the bytes that were sent. A silence is a time within `fit`
in which a machine neither ends a batch nor prints a line. Two homes do not share a disk, so the friend's folder is in
memory. It takes 25 minutes, 12 GB of memory and 3 GB of disk. `--millions 7 --minutes 1` tries it out.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import line_use
from support.harness import Result, WorkerFailed, make_parser, markdown_table, measure_all, say, write_report
from support.shaped_network import HOME, ShapedNetwork, why_unavailable

SCRIPT = str(Path(__file__).resolve().parent / "support" / "real_size_script.py")
STEP_SECONDS, SLOWER_SECONDS, DEVICES_SECONDS = 0.4, 0.6, 2.0
OUTAGE_SECONDS, SLEEP_SECONDS = 15.0, 25.0
PATIENCE_SECONDS, SETTLING_SECONDS = 200.0, 40.0
MEMORY = "/dev/shm"
ROWS = {
    "join": "from joining to the first batch",
    "break": "a copy that breaks at 80 %",
    "sleep": "a sleep of 25 s",
    "uplink": "gossip's share of the uplink",
    "loss": "0.5 % loss, round trip of 100 ms",
    "pause": "pause at a validation and its checkpoint, with a slower friend",
    "end": "from the last batch until `fit` returns",
    "silence": "longest silence while somebody waits",
    "broken silence": "the same, with the broken copy and the slower friend",
    "batches": "batches of two machines, to those of one",
    "weights": "final weights of the two machines",
    "devices join": "bytes for joining with 2 x 2 devices, to those with 2 x 1",
    "devices train": "the same for a second of training",
    "devices end": "the same for the last mean",
    "memory 0": "peak memory of the first machine, beyond DDP's rank 0",
    "memory 1": "peak memory of the friend, beyond DDP's rank 1",
}


class Machine:
    """A command that runs the script in a folder of its own. Leaving its block ends all its processes."""

    def __init__(self, name: str, words: Sequence[str], is_verbose: bool, **settings: Any) -> None:
        is_in_memory = name == "friend" and shutil.disk_usage(MEMORY).free > 50e6 * settings["millions"]
        self._temporary = tempfile.TemporaryDirectory(dir=MEMORY if is_in_memory else None)
        self._name, self._is_verbose = name, is_verbose
        self.folder, self.started = Path(self._temporary.name), time.time()
        self.lines: list[tuple[float, str]] = []
        self._events: list[Result] = []
        self._read_bytes = 0
        (self.folder / "events.jsonl").touch()
        launched = "RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"
        variables = {name: value for name, value in os.environ.items() if name not in launched} | {
            "REAL_SIZE": json.dumps(settings), "DECGAN_KEY": "the-key-of-a-benchmark", "TMPDIR": str(self.folder),
            "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "PYTHONWARNINGS": "ignore",
        }  # fmt: skip
        self._process = subprocess.Popen(
            words, cwd=self.folder, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        threading.Thread(target=self._read_terminal, daemon=True).start()

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, *_: object) -> None:
        self.signal(signal.SIGKILL)
        self._process.wait()
        with suppress(OSError):
            self._temporary.cleanup()

    def _read_terminal(self) -> None:
        with self._process.stdout as terminal:
            for line in filter(None, map(str.rstrip, terminal)):
                self.lines.append((time.time(), line))
                if self._is_verbose:
                    say(f"{time.strftime('%X')} {self._name}| {line}")

    def signal(self, number: int) -> None:
        """Send a signal to the command and its workers."""
        if self._process.poll() is None:
            lists = Path(f"/proc/{self._process.pid}/task").glob("*/children")
            for pid in [self._process.pid, *(int(child) for file in lists for child in file.read_text().split())]:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

    def events(self, kind: str, since: float = 0.0, until: float = math.inf) -> list[Result]:
        """The script's events of one kind between two times."""
        with open(self.folder / "events.jsonl", "rb") as file:
            file.seek(self._read_bytes)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        self._events += map(json.loads, lines)
        return [event for event in self._events if event["kind"] == kind and since < event["time"] <= until]

    def wait_for(self, kind: str, since: float = 0.0, fits: Callable[[Result], bool] = bool) -> Result:
        """Return the first fitting event after a time, which may lie ahead."""
        deadline = max(since, time.time()) + PATIENCE_SECONDS
        while True:
            is_over = self._process.poll() is not None or time.time() > deadline
            if event := next(filter(fits, self.events(kind, since)), None):
                return event
            if is_over:
                terminal = "\n".join(line for _, line in self.lines[-30:])
                raise WorkerFailed(f"the event {kind!r} has not come on the machine {self._name!r}:\n{terminal}")
            time.sleep(0.2)

    def sent_bytes(self, moment: float) -> int:
        """The bytes that the machine had sent at the end of the batch that it trained at that time."""
        return self.wait_for("batch", moment)["sent_bytes"]

    def silence_seconds(self, until: float) -> float:
        """The longest time without a batch or a line, from the call of `fit` on."""
        since = self.wait_for("fit")["time"]
        signs = [*((event["time"], "a batch") for event in self.events("batch")), *self.lines]
        signs = [(since, "the call of fit"), *sorted(sign for sign in signs if since < sign[0] < until), (until, "")]
        seconds, before = max((later - earlier, text) for (earlier, text), (later, _) in itertools.pairwise(signs))
        say(f"{self._name} was silent for {seconds:.1f} s after: {before}")
        return seconds


class Table:
    """Measures the rows, part by part. `found` holds the rows so far, and the numbers that later parts need."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self.found: Result = {}
        if options.resume and (kept := options.output / f"{options.name}.json").exists():
            for result in json.loads(kept.read_text())["results"]:
                self.found |= result

    def measure(self, case: Result) -> Result:
        """Run a part. If it fails, its rows so far stay in the table, and the next part follows."""
        before = dict(self.found)
        try:
            getattr(self, case["part"])()
        except Exception as error:
            raise WorkerFailed(traceback.format_exc()) from error
        return {name: value for name, value in self.found.items() if before.get(name) != value}

    def text(self) -> str:
        """The table in Markdown."""
        rows = [[title, *self.found.get(name, ["not measured", ""])] for name, title in ROWS.items()]
        return markdown_table([f"{self._options.millions:g} M parameters", "measured", "the wire alone"], rows)

    def _add(self, name: str, measured: str, sent_bytes: float | None = None, wire: str = "") -> None:
        if sent_bytes is not None:
            wire = f"{8e-6 * sent_bytes / HOME['mbit']:.1f} s for {sent_bytes / 1e6:.1f} MB"
        self.found[name] = [measured, wire]
        print(f"{ROWS[name]}: {measured}{wire and f' (the wire alone: {wire})'}", flush=True)

    @contextmanager
    def _homes(
        self, alone_seconds: float, step_seconds: tuple[float, float], validate_every: int, devices: int = 1
    ) -> Iterator[tuple[Any, ...]]:
        """Yield the network, a machine that has trained alone for a time, and its friend, which has just started."""
        with ShapedNetwork(2, **HOME) as network, ExitStack() as stack:

            def start(node: int, name: str, *flags: str) -> Machine:
                inside = "ip", "netns", "exec", Path(network.namespace(node)).name
                flags += "--workers", str(devices), "--group-devices", "--pace", "own", "--evaluate", "fast"
                words = [*inside, sys.executable, "-m", "lightning_decgan.cli.main", "run", *flags, SCRIPT]
                settings = {"millions": self._options.millions, "val_check_interval": validate_every}
                return stack.enter_context(
                    Machine(name, words, self._options.verbose, step_seconds=step_seconds[node], **settings)
                )

            first = start(0, "first", "--address", network.address(0))
            first.wait_for("batch", first.wait_for("batch")["time"] + alone_seconds)
            yield network, first, start(1, "friend", "--join", f"{network.address(0)}:7117")

    # ---- the parts ----

    def together(self) -> None:
        """Two equal machines, from the friend's command to the end."""
        with self._homes(8.0, (STEP_SECONDS, STEP_SECONDS), validate_every=500) as (_, first, friend):
            alone = [event["time"] for event in first.events("batch", until=friend.started)]
            alone_seconds = statistics.median(later - earlier for earlier, later in itertools.pairwise(alone))
            called, joined = friend.wait_for("fit")["time"], friend.wait_for("batch")["time"]
            self.found["copy_bytes"] = copy_bytes = first.sent_bytes(joined - STEP_SECONDS)
            self._add("join", f"{joined - called:.0f} s ({joined - friend.started:.0f} s from the command)", copy_bytes)

            training_seconds = 0.93 * 60 * self._options.minutes  # the rest is for the last mean
            friend.wait_for("batch", friend.started + training_seconds)
            (first.folder / "stop").touch()
            ends = {machine: machine.wait_for("returned") for machine in (first, friend)}
            lasts = {machine: machine.events("batch")[-1] for machine in ends}
            ended, last_batch = (max(event["time"] for event in each.values()) for each in (ends, lasts))
            mean_bytes = max(ends[machine]["sent_bytes"] - lasts[machine]["sent_bytes"] for machine in ends)
            self._add("end", f"{ended - last_batch:.0f} s", mean_bytes)
            self._add("silence", f"{max(machine.silence_seconds(end['time']) for machine, end in ends.items()):.1f} s")
            batches, seconds = sum(len(each.events("batch", friend.started)) for each in ends), ended - friend.started
            most = 2 - 8e-6 * (copy_bytes + 2 * mean_bytes) / HOME["mbit"] / seconds
            self._add("batches", f"{batches * alone_seconds / seconds:.2f} in {seconds:.0f} s", wire=f"{most:.2f}")
            self.found["peak_bytes"] = [end["peak_bytes"] for end in ends.values()]
            moments = first.wait_for("batch", friend.started), first.wait_for("batch", joined), *lasts.values()
            text = "peak GB of the first alone {:.2f}, after the copy {:.2f}; of both at the last batch {:.2f}, {:.2f}"
            say(text.format(*(event["peak_bytes"] / 1e9 for event in moments)))
            own, theirs = (machine.wait_for("weights")["checksums"] for machine in ends)
            self._add("weights", "the same" if own == theirs else "different")

    def troubles(self) -> None:
        """A slower friend whose copy breaks, and who later sleeps."""
        copy_bytes = self._of_together("copy_bytes")
        with self._homes(0.0, (STEP_SECONDS, SLOWER_SECONDS), validate_every=60) as (network, first, friend):
            first.wait_for("batch", fits=lambda event: event["sent_bytes"] > 0.8 * copy_bytes)
            network.split([1])
            time.sleep(OUTAGE_SECONDS)
            network.split()
            joined = friend.wait_for("batch", time.time())["time"]
            sent_bytes, seconds = first.sent_bytes(joined - SLOWER_SECONDS), joined - friend.wait_for("fit")["time"]
            self._add("break", f"{sent_bytes / copy_bytes:.2f} copies, {seconds:.0f} s with the outage", sent_bytes)

            validated = first.wait_for("validation", joined + 10.0)["time"]
            before, after = first.events("batch", until=validated)[-1], first.wait_for("batch", validated)
            pause_seconds = after["time"] - before["time"] - STEP_SECONDS
            saving_seconds = after["time"] - STEP_SECONDS - first.wait_for("saving", before["time"])["time"]
            text = f"{pause_seconds:.1f} s, of which {saving_seconds:.1f} s to write the file"
            self._add("pause", text, after["sent_bytes"] - before["sent_bytes"])
            asleep = friend.wait_for("batch", after["time"] + 1.0)["time"]
            self._add("broken silence", f"{max(machine.silence_seconds(asleep) for machine in (first, friend)):.1f} s")

            friend.signal(signal.SIGSTOP)
            time.sleep(SLEEP_SECONDS)
            woken = time.time()
            friend.signal(signal.SIGCONT)
            back = first.wait_for("batch", woken, fits=lambda event: event["workers"] == 2)
            sent_bytes = back["sent_bytes"] - first.events("batch", until=woken)[-1]["sent_bytes"]
            seconds = friend.wait_for("batch", back["time"])["time"] - woken
            self._add("sleep", f"{sent_bytes / copy_bytes:.2f} copies, back after {seconds:.0f} s", sent_bytes)

    def devices(self) -> None:
        """The bytes that both homes send together, with groups of two devices and with one device."""
        for phase, one, two in zip(("join", "train", "end"), self._bytes(1), self._bytes(2), strict=True):
            self._add(f"devices {phase}", f"{two / one:.2f} ({two / 1e6:.2f} MB to {one / 1e6:.2f})")

    def _bytes(self, devices: int) -> tuple[float, float, float]:
        """Return the bytes for joining, for a second of training, and for the end."""
        with self._homes(8.0, (DEVICES_SECONDS, DEVICES_SECONDS), validate_every=500, devices=devices) as (
            _,
            *machines,
        ):
            joined = machines[1].wait_for("batch")["time"]
            copy_bytes = machines[0].sent_bytes(joined - 2 * DEVICES_SECONDS)
            settled = [machine.wait_for("batch", joined + SETTLING_SECONDS) for machine in machines]
            machines[1].wait_for("batch", joined + SETTLING_SECONDS + 60.0)
            (machines[0].folder / "stop").touch()
            ends = [machine.wait_for("returned") for machine in machines]
            lasts = [machine.events("batch")[-1] for machine in machines]
        spans = [*zip(settled, lasts, ends, strict=True)]
        rates = (
            (last["sent_bytes"] - first["sent_bytes"]) / (last["time"] - first["time"]) for first, last, _ in spans
        )
        return copy_bytes, sum(rates), sum(end["sent_bytes"] - last["sent_bytes"] for _, last, end in spans)

    def ddp(self) -> None:
        """The peak memory of two processes under DDP, with their last checkpoint."""
        peaks, millions = self._of_together("peak_bytes"), self._options.millions
        settings = {"strategy": "ddp_find_unused_parameters_true", "devices": 2, "max_steps": 6, "step_seconds": 0.0}
        with Machine("DDP", [sys.executable, SCRIPT], self._options.verbose, millions=millions, **settings) as machine:
            end = machine.wait_for("returned")
            ends = end, machine.wait_for("returned", fits=lambda event: event is not end)
        for end in ends:
            ours, ddps = peaks[end["rank"]], end["peak_bytes"]
            text = f"{(ours - ddps) / (4e6 * millions):.1f} models ({ours / 1e9:.2f} GB; DDP {ddps / 1e9:.2f})"
            self._add(f"memory {end['rank']}", text)

    def uplink(self) -> None:
        found, _ = line_use.gossip_on(HOME, math.ceil(self._options.millions))
        self._add("uplink", f"{found['share']:.2f}, ping {found['ping_ms']:+.0f} ms")

    def loss(self) -> None:
        found, _ = line_use.gossip_on(line_use.LOSSY, math.ceil(self._options.millions))
        self._add("loss", f"{found['mbit']:.1f} Mbit/s", wire=f"{HOME['mbit']:g} Mbit/s")

    def _of_together(self, name: str) -> Any:
        if name not in self.found:
            raise WorkerFailed(f"this part needs {name} from the part 'together'")
        return self.found[name]


def main() -> None:
    """Measure, and write the table even if the benchmark is interrupted."""
    parts = ["together", "ddp", "troubles", "devices", "uplink", "loss"]
    parser = make_parser(__doc__, "real_size")
    parser.add_argument("--millions", type=float, default=70.0, help="of parameters")
    parser.add_argument("--minutes", type=float, default=10.0, help="from the friend's command to the end")
    parser.add_argument("--parts", nargs="+", default=parts, choices=parts)
    parser.add_argument("--verbose", action="store_true", help="show the machines' terminals")
    options = parser.parse_args()
    if min(options.millions, options.minutes) <= 0:
        parser.error(f"--millions and --minutes must be above 0, found {options.millions:g} and {options.minutes:g}")
    if reason := why_unavailable():
        sys.exit(f"error: {reason}")
    table = Table(options)
    options.output.mkdir(parents=True, exist_ok=True)
    try:
        measure_all([{"part": part} for part in options.parts], table.measure, options, "millions", "minutes")
    finally:
        write_report(table.text(), options)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines are ended too
    main()
