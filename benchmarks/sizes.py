"""Does any command or reader grow faster than its job?

    python benchmarks/sizes.py [--before CHECKOUT] [--only WORD ...]

Each job of `support/sized_jobs.py` runs at its usual size and at ten times that, in a fork of a process that has
imported everything already. So the times leave out the seconds that importing torch takes, while the memory includes
what the imports hold. The times are processor seconds of all the job's processes, which a busy machine changes little.
The memory is the peak of the largest process. A process is ended when it exceeds `--gigabytes` or `--seconds`.

`--before` measures another checkout too, such as the last release. The benchmark needs Linux.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from support import sized_jobs
from support.harness import ROOT, Result, group, make_parser, markdown_table, measure_all, write_report


def main() -> None:
    """Measure every job at both sizes, and write the table."""
    parser = make_parser(__doc__, "sizes")
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="another checkout to measure")
    parser.add_argument("--only", nargs="+", default=[""], metavar="WORD", help="of the names of the jobs to measure")
    parser.add_argument("--gigabytes", type=float, default=3.0, help="the cap on the memory of a process")
    parser.add_argument("--seconds", type=int, default=60, help="the cap on the processor time of a process")
    options = parser.parse_args()
    checkouts = {"before": options.before, "now": ROOT} if options.before else {"now": ROOT}
    cases = [
        {"checkout": checkout, "job": name, "size": size}
        for checkout in checkouts
        for name, job in sized_jobs.JOBS.items()
        if any(word in name for word in options.only)
        for size in job.sizes
    ]
    with ExitStack() as stack:
        servers: dict[str, subprocess.Popen] = {}

        def measure(case: Result) -> Result:
            if case["checkout"] not in servers:
                folder = stack.enter_context(tempfile.TemporaryDirectory())
                servers[case["checkout"]] = stack.enter_context(start_server(checkouts[case["checkout"]], folder))
            server = servers[case["checkout"]]
            request = [case["job"], case["size"], options.gigabytes, options.seconds]
            print(json.dumps(request), file=server.stdin, flush=True)
            return json.loads(server.stdout.readline())

        results = measure_all(cases, measure, options, "gigabytes", "seconds")
    write_report(table(results), options)


def start_server(checkout: Path, folder: str) -> subprocess.Popen:
    """Start the process that measures the jobs with the package of this checkout."""
    environment = os.environ | {"PYTHONPATH": str(checkout.absolute()), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-P", sized_jobs.__file__]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    return subprocess.Popen(command, cwd=folder, env=environment, **pipes)


def table(results: Sequence[Result]) -> str:
    """Return a row for each job, with its time and memory in each checkout at both sizes."""
    checkouts = sorted(group(results, "checkout"))
    cells = {(result["job"], result["checkout"], result["size"]): describe(result) for result in results}
    heading = ["job", "sizes", *(f"{checkout}, {size}" for checkout in checkouts for size in ("usual", "ten times"))]
    rows = []
    for name, job in sized_jobs.JOBS.items():
        if name in group(results, "job"):
            measured = [cells.get((name, checkout, size), "") for checkout in checkouts for size in job.sizes]
            rows.append([name, f"{job.sizes[0]:,} and {job.sizes[1]:,} {job.unit}", *measured])
    return markdown_table(heading, rows)


def describe(result: Result) -> str:
    """Return the cell of one measurement."""
    cost = f"{result['seconds']:.1f} s, {result['megabytes']:,.0f} MB"
    return f"{result['failure']} at {cost}" if result["failure"] else cost


if __name__ == "__main__":
    main()
