"""What all benchmarks share: cases that are measured in turn and can be resumed, worker processes and tables.

A benchmark lists its cases, has a function that measures one of them, and writes a report of all results:

    options = make_parser(__doc__, "name").parse_args()
    cases = [{"form": form, "seed": seed} for seed in range(3) for form in ("DDP", "ring")]
    results = measure_all(cases, measure, options)
    write_report(table(results), options)
"""

from __future__ import annotations

import argparse
import ctypes
import functools
import json
import logging
import multiprocessing
import os
import queue
import shlex
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import date
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import Strategy

from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.invitation import Invitation
from support.shaped_network import NetworkUnavailable, ShapedNetwork

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"
UNKNOWN_COMMIT = "unknown"
Result = dict[str, Any]

os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # of the workers: nodes of a network have no host names
_CONTEXT = multiprocessing.get_context("forkserver")
# Imported once: a worker then starts in a fraction of a second.
_CONTEXT.set_forkserver_preload(
    ["lightning.pytorch", "lightning_decgan.strategy.gossip_strategy", "lightning_decgan.gan", "networkx"]
)


# ---- cases and results ----


def make_parser(text: str, name: str) -> argparse.ArgumentParser:
    """A command line with what every benchmark understands."""
    parser = argparse.ArgumentParser(description=text, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--name", default=name, help="of the files of results")
    parser.add_argument("--output", type=Path, default=RESULTS, help="folder of results")
    parser.add_argument("--resume", action="store_true", help="keep the results of that name, measure what is missing")
    return parser


def measure_all(
    cases: Sequence[Result],
    measure: Callable[[Result], Result],
    options: argparse.Namespace,
    *same: str,
    together: int = 1,
) -> list[Result]:
    """Measure one case after another and keep all results in a file, also those of a run that is ended early.

    Args:
        cases: what tells one result from another, such as `{"form": "ring", "seed": 1}`.
        measure: from a case to what was found. A `WorkerFailed` is noted, and the next case follows.
        options: of `make_parser`.
        same: options that all results of a file must have in common.
        together: how many cases are measured at a time, in threads; for cases that mostly sleep.

    Returns:
        The cases that could be measured, each with what was found.
    """
    path = options.output / f"{options.name}.json"
    settings = {name: getattr(options, name) for name in same}
    results: list[Result] = []
    commits: list[str] = []
    if options.resume and path.exists():
        kept = json.loads(path.read_text())
        if kept["settings"] != settings:
            sys.exit(f"--resume: {path} has results with {kept['settings']}, not {settings}; choose another --name")
        results = [result for result in kept["results"] if "error" not in result]
        commits = kept.get("commits", [UNKNOWN_COMMIT])
    missing = [case for case in cases if not any(case.items() <= result.items() for result in results)]
    commits = [*dict.fromkeys([*commits, current_commit()])]
    started = time.perf_counter()
    for number, (case, outcome) in enumerate(_outcomes(missing, measure, together), start=1):
        title = f"[{number}/{len(missing)}] {', '.join(str(value) for value in case.values())}"
        try:
            found = outcome()
        except WorkerFailed as error:
            found = {"error": str(error)}
            say(f"{title} failed: {error}")
        except NetworkUnavailable as error:
            sys.exit(f"error: {error}")
        results.append({**case, **found})
        save_results(path, settings, results, commits)
        minutes_left = (time.perf_counter() - started) / number * (len(missing) - number) / 60
        say(f"{title}: done, about {minutes_left:.0f} min left")
    return [result for result in results if "error" not in result]


def _outcomes(
    cases: Sequence[Result], measure: Callable[[Result], Result], together: int
) -> Iterator[tuple[Result, Callable[[], Result]]]:
    """Yield each case with a function that returns what was found, or raises what `measure` has raised."""
    if together == 1:
        yield from ((case, functools.partial(measure, case)) for case in cases)
        return
    threads = ThreadPoolExecutor(together)
    try:
        yield from [(case, threads.submit(measure, case).result) for case in cases]
    finally:
        threads.shutdown(cancel_futures=True)


def save_results(path: Path, settings: Mapping[str, Any], results: Sequence[Result], commits: Sequence[str]) -> None:
    """Write a JSON file with one result a line."""
    head = {"command": command_line(), "machine": machine_line(), "commits": commits, "settings": settings}
    lines = [f"{json.dumps(name)}: {json.dumps(value)}" for name, value in head.items()]
    rows = ",\n".join(json.dumps(result) for result in results)
    path.parent.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(".tmp")
    unfinished.write_text("{" + ",\n".join([*lines, f'"results": [\n{rows}\n]']) + "}\n")
    unfinished.replace(path)


def group(results: Sequence[Result], *names: str) -> dict[Any, list[Result]]:
    """The results with the same values of one name or of several, in the order in which they were measured.

    Example:
        >>> group([{"form": "ring", "ms": 2}, {"form": "DDP", "ms": 3}, {"form": "ring", "ms": 1}], "form")["ring"]
        [{'form': 'ring', 'ms': 2}, {'form': 'ring', 'ms': 1}]
    """
    groups: dict[Any, list[Result]] = {}
    for result in results:
        values = tuple(result[name] for name in names)
        groups.setdefault(values if len(names) > 1 else values[0], []).append(result)
    return groups


def write_report(text: str, options: argparse.Namespace) -> None:
    """Print a table and write it beside the results, under a line with the command, the machine and the commits."""
    path, measured = (options.output / f"{options.name}.{ending}" for ending in ("md", "json"))
    commits = json.loads(measured.read_text()).get("commits", [UNKNOWN_COMMIT]) if measured.exists() else []
    measured_on = " and ".join(commits or [current_commit()])
    path.write_text(f"`{command_line()}`; {machine_line()}; commit {measured_on}\n\n{text}\n")
    print(f"{text}\n\n{path}")


def say(text: str) -> None:
    """Tell how far the benchmark is."""
    print(text, file=sys.stderr, flush=True)


def machine_line() -> str:
    """Processor, cores, GPU, version of torch, and the date."""
    lines = Path("/proc/cpuinfo").read_text().splitlines() if Path("/proc/cpuinfo").exists() else []
    processor = next((line.split(": ")[1] for line in lines if line.startswith("model name")), "unknown processor")
    gpu = f"{torch.cuda.get_device_name()}, " if torch.cuda.is_available() else ""
    return f"{gpu}{processor}, {os.cpu_count()} cores, torch {torch.__version__}, {date.today()}"


@functools.cache
def current_commit() -> str:
    """The commit that is checked out. Says so if the package, its recipes or a benchmark's code differ from it."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()

    try:
        changes = git("status", "--porcelain", "--", "lightning_decgan", "conf", "benchmarks/*.py")
        return git("rev-parse", "--short", "HEAD") + (" with changes" if changes else "")
    except (OSError, subprocess.CalledProcessError):  # there is no git, or this is no checkout
        return UNKNOWN_COMMIT


def command_line() -> str:
    """What was typed, without the folder of results and with a word in the place of each other absolute path."""
    words = ["PATH" if Path(word).is_absolute() else word for word in sys.argv[1:]]
    if "--output" in words:
        place = words.index("--output")
        del words[place : place + 2]
    return shlex.join(["python", f"benchmarks/{Path(sys.argv[0]).name}", *words])


def mean_and_deviation(values: Sequence[float], digits: int = 2) -> str:
    """Mean and standard deviation as text; one value has no deviation."""
    deviation = f" ± {statistics.stdev(values):.{digits}f}" if len(values) > 1 else ""
    return f"{statistics.mean(values):.{digits}f}{deviation}"


def mean_and_range(values: Sequence[float], digits: int = 2) -> str:
    """The mean of several seeds and their range, as text.

    Example:
        >>> mean_and_range([1.0, 2.0, 6.0], digits=1), mean_and_range([1.0]), mean_and_range([])
        ('3.0 (1.0 to 6.0)', '1.00 (one seed)', 'not measured')
    """
    if len(values) < 2:
        return f"{values[0]:.{digits}f} (one seed)" if values else "not measured"
    return f"{statistics.fmean(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def markdown_table(heading: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table, the first column aligned to the left and the others to the right.

    Example:
        >>> print(markdown_table(["form", "ms"], [["ring", "12.5"]]))
        | form |   ms |
        | :--- | ---: |
        | ring | 12.5 |
    """
    widths = [max(4, *map(len, column)) for column in zip(heading, *rows, strict=True)]
    rule = [":" + "-" * (widths[0] - 1), *("-" * (width - 1) + ":" for width in widths[1:])]
    return "\n".join(
        "| " + " | ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])]) + " |"
        for row in [heading, rule, *rows]
    )


# ---- workers ----


class WorkerFailed(RuntimeError):
    """A worker raised, was lost, or did not end in time; the message has its traceback."""


def run_workers(
    workers: int,
    function: Callable[..., Any],
    *args: Any,
    network: Mapping[str, float] | None = None,
    devices: int = 1,
    is_open: bool = False,
    min_workers: int | None = None,
    survivors: bool = False,
    seconds: float = 3600.0,
) -> dict[int, Any]:
    """Call `function(*args)` in new processes that look to Lightning as if torchrun had started them.

    Args:
        workers: how many.
        function: at the top level of a module; what it returns must be picklable, without tensors.
        *args: its arguments.
        network: `mbit`, `delay_ms` and `loss` of an emulated network, on which each machine is a node;
            without them they meet over loopback.
        devices: how many workers share a machine of that network, and its uplink.
        is_open: as if `decgan run` had started them instead: the first begins a run, and the others join it.
        min_workers: that command's flag `--min-workers`.
        survivors: some workers are expected to be lost or to raise; the others go on.
        seconds: the time after which they are ended.

    Returns:
        The answers by worker. With `survivors`, that of a worker that raised is `{"error": its traceback}`, and a lost
        one has none.

    Raises:
        WorkerFailed: without `survivors`, a worker raised or was lost; in any case, the time is over.
        NetworkUnavailable: this machine cannot emulate one.
    """
    answers: dict[int, Any] = {}
    results = _CONTEXT.Queue()
    shaped = ShapedNetwork(workers // devices, **network) if network else nullcontext()
    with shaped as nodes, hold_port() as holder, tempfile.TemporaryDirectory() as folder:
        meeting = ("127.0.0.1", holder.getsockname()[1]) if nodes is None else (nodes.address(0), 29_500)
        processes = []
        for worker in range(workers):
            namespace = None if nodes is None else nodes.namespace(worker // devices)
            notes = Path(folder, str(worker)) if is_open else None
            place = (results, worker, workers, devices, meeting, namespace, notes, min_workers)
            processes.append(_CONTEXT.Process(target=_main, args=(place, function, args)))
            processes[-1].start()
        try:
            deadline = time.perf_counter() + seconds
            while len(answers) < workers:
                ended = {worker for worker, process in enumerate(processes) if not process.is_alive()}
                try:
                    worker, answer, error = results.get(timeout=0.2)
                except queue.Empty:
                    lost = ended - set(answers)
                    if lost and not survivors:
                        raise WorkerFailed(f"worker {min(lost)} was lost") from None
                    if len(ended) == workers:
                        break
                    if time.perf_counter() > deadline:
                        raise WorkerFailed(f"not all workers ended within {seconds:g} s") from None
                    continue
                if error is not None and not survivors:
                    raise WorkerFailed(f"worker {worker}: {error}")
                answers[worker] = answer if error is None else {"error": error}
        finally:
            for process in processes:
                process.join(5.0 if len(answers) == workers else 0.0)
                process.kill()
                process.join()
    return dict(sorted(answers.items()))


def hold_port() -> socket.socket:
    """Return a socket that keeps a port from everybody who does not ask to share it, as servers do.

    The port is free on all addresses. Otherwise the first worker would listen at another, where nobody looks for it.
    """
    holder = socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET)
    if holder.family == socket.AF_INET6:
        holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    holder.bind(("", 0))
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    return holder


def _main(place: Any, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
    results, worker, workers, devices, (address, port), namespace, folder, min_workers = place
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG: end with the benchmark
    if namespace is not None:
        ShapedNetwork.enter(namespace)
    here = workers if namespace is None else devices  # a node of an emulated network is a machine of its own
    os.environ.update(
        GLOO_SOCKET_IFNAME="lo" if namespace is None else ShapedNetwork.interface, OMP_NUM_THREADS="1",
        BENCHMARK_WORKER=str(worker),
    )  # fmt: skip
    if folder is None:
        os.environ.update(
            RANK=str(worker), WORLD_SIZE=str(workers), LOCAL_RANK=str(worker % here), LOCAL_WORLD_SIZE=str(here),
            GROUP_RANK=str(worker // here), MASTER_ADDR=address, MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="benchmark",
        )  # fmt: skip
    else:
        _invite(folder, address, port, may_begin=worker == 0, min_workers=min_workers)
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    for name in ("lightning.pytorch", "lightning.fabric", "lightning_decgan"):
        logging.getLogger(name).setLevel(logging.ERROR)
    try:
        results.put((worker, function(*args), None))
    except BaseException:
        results.put((worker, None, traceback.format_exc()))
    results.close()
    results.join_thread()


def _invite(folder: Path, address: str, port: int, may_begin: bool, min_workers: int | None) -> None:
    """Make this process a worker of `decgan run`, whose machine keeps its notes in this folder."""
    folder.mkdir(exist_ok=True)
    if not (file := folder / "invitations").exists():
        file.write_text(f"{Invitation(address, port, 'the-key-of-a-benchmark')}\n")
    options = {"min_workers": min_workers} if min_workers else {}
    os.environ.update(Launch(str(file), options=options, wait=600, may_begin=may_begin).variables())
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", WORLD_SIZE="1")


def own_number() -> int:
    """Which of the workers of `run_workers` this is."""
    return int(os.environ["BENCHMARK_WORKER"])


def make_trainer(strategy: Strategy | str, **settings: Any) -> Trainer:
    """A Trainer for workers of `run_workers` that prints and writes nothing, unless the settings say so."""
    here, workers = int(os.environ["LOCAL_WORLD_SIZE"]), int(os.environ["WORLD_SIZE"])
    usual = {
        "accelerator": "cpu", "devices": here, "num_nodes": workers // here, "logger": False, "num_sanity_val_steps": 0,
        "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False,
    }  # fmt: skip
    return Trainer(strategy=strategy, **(usual | settings))
