"""What do two machines send, and how long do they take, when they fine-tune a language model with LoRA?

    sudo .venv/bin/python benchmarks/lora.py

`examples/lora.py` trains distilgpt2 on the English dictionary in Debian's dict-gcide. Each machine has one core, a
folder of its own, and a link with 20 Mbit/s up. Traffic is all that the kernels count, in both directions together.

With a late join and a resume, the second machine's command is typed when the first has begun to train.
Both lose their power after the checkpoint in the middle, and the same commands are typed again.
"""

from __future__ import annotations

import argparse
import functools
import gzip
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from huggingface_hub import snapshot_download
from safetensors.torch import load_file
from support.harness import ROOT, Result, make_parser, markdown_table, measure_all, write_report
from support.machines import Machine
from support.shaped_network import HOME, ShapedNetwork

MODEL, LETTERS = "distilbert/distilgpt2", 90_000
ALONE, DDP, GOSSIP, INTERRUPTED = "one machine", "DDP", "gossip", "gossip, with a late join and a resume"


def write_text(file: Path) -> None:
    """Write short passages from all over the dictionary."""
    book = gzip.decompress(Path("/usr/share/dictd/gcide.dict.dz").read_bytes()).decode("latin-1")
    starts = range(100_000, len(book), len(book) * 500 // LETTERS)
    file.write_text("\n".join(" ".join(book[start : start + 500].split()) for start in starts), encoding="utf-8")


def run_interrupted(first: Machine, second: Machine, address: str, script: Sequence[str]) -> None:
    """Let the second machine join late, cut the power of both in the middle, and start them again."""
    first.decgan("run", "--address", address, *script)
    first.wait_for_file("outputs/lightning_logs")
    second.decgan("run", "--join", first.wait_for(r"--join (\S+)"), *script)
    first.wait_for_file("outputs/lora/last.ckpt")
    time.sleep(3)  # they train a few steps more, which are lost
    second.kill()
    first.kill()
    first.decgan("run", "--address", address, *script)
    second.decgan("run", "--join", first.wait_for(r"--join (\S+)"), *script)


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Train, and return the last validation loss, the whole time, the traffic and the adapter's size."""
    form = case["form"]
    script = [str(ROOT / "examples/lora.py"), str(options.runs / "dictionary.txt"), f"--model={MODEL}"]
    script += [f"--steps={options.steps}", f"--validate-every={options.steps // 2}", "--batch-size=1", "--length=64"]
    with ShapedNetwork(2, **HOME) as network, ExitStack() as stack:
        machines = [Machine(options.runs / f"{form} {node}", network.namespace(node)) for node in range(2)]
        (first, second), address = machines, network.address(0)
        for machine in machines:
            stack.callback(machine.kill)
        if form == ALONE:
            machines.remove(second)
            first.python(*script, GLOO_SOCKET_IFNAME="lo")
        elif form == DDP:
            meeting = {"MASTER_ADDR": address, "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": network.interface}
            for node, machine in enumerate(machines):
                machine.python(*script, NODE_RANK=str(node), PL_TRAINER_NUM_NODES="2", **meeting)
        elif form == GOSSIP:
            first.decgan("run", "--address", address, "--min-workers", "2", *script)
            second.decgan("run", "--join", first.wait_for(r"--join (\S+)"), *script)
        else:
            run_interrupted(first, second, address, script)
        for machine in machines:
            machine.finish()
        seconds, sent = time.time() - first.began, sum(machine.bytes_sent() for machine in machines)
    adapter = load_file(first.folder / "outputs/adapter/adapter_model.safetensors")
    loss = float(first.wait_for(r"Last validation loss: (\S+)"))
    return {"loss": loss, "seconds": seconds, "bytes": sent, "adapter": sum(each.nbytes for each in adapter.values())}


def table(results: Sequence[Result], steps: int) -> str:
    """Return a row for each form, and what the adapter alone would need."""
    rows = [
        [each["form"], f"{each['loss']:.3f}", f"{each['seconds']:.0f}", f"{each['bytes'] / 1e6:.1f}"]
        for each in results
    ]
    adapter = results[0]["adapter"] / 1e6
    return (
        f"{markdown_table(['', 'validation loss', 'seconds', 'MB sent'], rows)}\n\nThe adapter has {adapter:.2f} MB."
        f" Swapping all of it in each of the {steps} steps would take {2 * steps * adapter:.0f} MB."
    )


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "lora")
    parser.add_argument("--steps", type=int, default=160)
    parser.add_argument("--forms", nargs="+", default=[GOSSIP, INTERRUPTED, ALONE, DDP])
    parser.add_argument("--runs", type=lambda text: Path(text).resolve(), default="outputs/lora")
    options = parser.parse_args()
    snapshot_download(MODEL, allow_patterns=["*.json", "merges.txt", "model.safetensors"], ignore_patterns="*/*")
    options.runs.mkdir(parents=True, exist_ok=True)
    write_text(options.runs / "dictionary.txt")
    cases = [{"form": form} for form in options.forms]
    results = measure_all(cases, functools.partial(measure, options=options), options, "steps")
    write_report(table(results, options.steps), options)


if __name__ == "__main__":
    main()
