"""Does a script for torchrun learn the same under `decgan run`, and how long does it take?

    pip install accelerate
    sudo .venv/bin/python benchmarks/torchrun.py

The scripts in torchrun_scripts/ know nothing of this package. Each is started by the real commands on two emulated
machines, with a folder each, and trains one model for each seed. The time runs from the first command to the end of the
last, with the imports. Lower scores are better. The models have 10,000 to 20,000 parameters, so DDP's time is mostly
the delay of the line.
"""

from __future__ import annotations

import argparse
import os
import re
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from harness import Result, WorkerFailed, make_parser, markdown_table, measure_all, write_report
from shaped_network import ShapedNetwork

SCRIPTS = {
    "two_wrappers": "GAN with two wrappers: Fréchet distance of pixels",
    "with_accelerate": "Accelerate: held-out loss",
    "with_trainer": "Hugging Face's Trainer: held-out loss",
}
LAUNCHERS = "torchrun", "decgan run", "decgan run --lr-scale 1"
MOST_SECONDS = 3600


def launch(launcher: str, machine: int, first: str) -> list[str]:
    """What is typed before the script's name on one of the machines."""
    if launcher == "torchrun":
        return f"torch.distributed.run --nnodes 2 --node-rank {machine} --master-addr {first}".split()
    flags = f"--join {first}:7117 --wait 60" if machine else f"--address {first} --min-workers 2"
    return f"{launcher} --workers 1 {flags}".replace("decgan", "lightning_decgan.cli.main").split()


def measure(case: Result, options: argparse.Namespace) -> Result:
    """The score of each seed, and the seconds for all of them."""
    script = Path(__file__).resolve().with_name("torchrun_scripts") / f"{case['script']}.py"
    variables = {"DECGAN_KEY": secrets.token_hex(12), "GLOO_SOCKET_IFNAME": ShapedNetwork.interface}
    environment = os.environ | variables | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    with ExitStack() as stack:
        network = stack.enter_context(ShapedNetwork(2, options.mbit, options.delay_ms))
        logs = [Path(stack.enter_context(tempfile.TemporaryDirectory()), "log") for _ in range(2)]
        began, processes = time.perf_counter(), []
        for machine, log in enumerate(logs):
            command = ["ip", "netns", "exec", Path(network.namespace(machine)).name, sys.executable, "-m"]
            command += [*launch(case["launcher"], machine, network.address(0)), str(script)]
            command += map(str, range(options.seeds))
            file = stack.enter_context(log.open("w"))
            process = subprocess.Popen(command, cwd=log.parent, env=environment, stdout=file, stderr=file)
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        while (codes := [process.poll() for process in processes]) != [0, 0]:
            if any(codes) or time.perf_counter() - began > MOST_SECONDS:
                raise WorkerFailed("\n".join([f"exit codes {codes}", *(log.read_text()[-3000:] for log in logs)]))
            time.sleep(0.1)
        seconds, output = time.perf_counter() - began, logs[0].read_text()
    if options.verbose:
        print(output)
    scores = [float(score) for score in re.findall(r"^score (\S+)$", output, re.MULTILINE)]
    return {"scores": scores, "seconds": seconds, "load": os.getloadavg()[0]}


def table(results: Sequence[Result]) -> str:
    """A row for each script and launcher."""
    rows = [
        [SCRIPTS[result["script"]], result["launcher"], f"{statistics.mean(result['scores']):.3f}",
         f"{min(result['scores']):.3f} to {max(result['scores']):.3f}", f"{result['seconds']:.0f}",
         f"{result['load']:.1f}"]
        for result in sorted(results, key=lambda result: (result["script"], LAUNCHERS.index(result["launcher"])))
    ]  # fmt: skip
    return markdown_table(["script and score", "launcher", "mean", "range", "all seeds (s)", "load average"], rows)


def main() -> None:
    """Measure the scripts."""
    parser = make_parser(__doc__, "torchrun")
    parser.add_argument("--scripts", nargs="+", default=[*SCRIPTS], choices=SCRIPTS)
    parser.add_argument("--launchers", nargs="+", default=LAUNCHERS[:2], choices=LAUNCHERS)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--mbit", type=float, default=20)
    parser.add_argument("--delay-ms", type=float, default=15, help="one way")
    parser.add_argument("--verbose", action="store_true", help="print the first machine's terminal")
    options = parser.parse_args()
    cases = [{"script": script, "launcher": launcher} for script in options.scripts for launcher in options.launchers]
    results = measure_all(cases, lambda case: measure(case, options), options, "seeds", "mbit", "delay_ms")
    line = f"Two machines, {options.mbit:g} Mbit/s, {options.delay_ms:g} ms one way, {options.seeds} seeds."
    if any(result["load"] > 1.5 * (os.cpu_count() or 1) for result in results):
        line += " The times were taken on a busy machine: other work shared its cores."
    write_report(f"{line}\n\n{table(results)}", options)


if __name__ == "__main__":
    main()
