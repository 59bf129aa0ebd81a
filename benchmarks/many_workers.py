"""What are sixteen workers on a slow line worth, beside sixteen under DDP without a network? A simulation.

    python benchmarks/many_workers.py

All workers train the language model in one process, at one pace. They swap through the package's `Exchange` with
`compression="auto"` and the default topology, and add what comes of it a step later. The line carries the model as fast
as `--mbit` carries 11 MB in steps of 0.1 s. DDP is one model with everybody's batches. "Worth" is how many times the
steps one worker needs for the same loss. All have the rate that is best for one worker, unless `--rate` names another.
"""

from __future__ import annotations

import argparse
import copy
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import repeat
from typing import Any

import torch
from harness import Result, make_parser, markdown_table, measure_all, write_report
from language_model import BATCH, USUAL_RATE, LanguageModel, dictionary, read_text
from simulated import SimulatedSwaps
from tasks import STEP_SECONDS, USUAL_BYTES, worth

from lightning_decgan.gossip import Exchange, FlatVector, Neighborhood
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.model.lr_scale import LearningRateScale
from lightning_decgan.gossip.model.optimizers import Optimizers
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.peers.transport.speed import Speed
from lightning_decgan.topology import build_topology

ALONE, DDP, GOSSIP = "one worker", "DDP", "gossip"


def connect(models: list[LanguageModel], mbit: float) -> list[Exchange]:
    """An exchange for each model."""
    queues: dict[tuple[int, int], Any] = {}
    topology, exchanges = build_topology("one_peer_exponential", len(models)), []
    for worker, model in enumerate(models):
        vector, swaps = FlatVector(model.named_parameters()), SimulatedSwaps(worker, queues)
        swaps.speed = Speed(mbit * 1e6 / 8 * vector.size_bytes / USUAL_BYTES, 0.0)
        (origin := Origin()).take(vector)
        exchanges.append(Exchange(vector, Neighborhood(worker, topology), swaps, compression=Auto(), origin=origin))
        exchanges[-1].budget.step_seconds, exchanges[-1].budget.has_rounds = STEP_SECONDS, False
    return exchanges


def train(form: str, steps: int, rate: float, options: argparse.Namespace) -> float:
    """The loss of the mean of all workers, on held-back text."""
    torch.manual_seed(0)
    first = LanguageModel(USUAL_RATE * rate, dictionary())
    models = [copy.deepcopy(first) for _ in range(options.workers if form == GOSSIP else 1)]
    exchanges = connect(models, options.mbit) if form == GOSSIP else []
    optimizers = [model.make_optimizer(steps) for model in models]
    pieces, batch = read_text(first.text, is_held_back=False), BATCH * (options.workers if form == DDP else 1)
    scaled = Optimizers(first, lambda: [optimizer for optimizer, _ in optimizers], LearningRateScale("auto"))
    scaled.is_training, scaled.scale.workers = True, len(models)
    with ThreadPoolExecutor(len(models)) as threads, closing(scaled):
        for step in range(steps):
            for model, (optimizer, schedule) in zip(models, optimizers, strict=True):
                optimizer.zero_grad()
                model(pieces[torch.randint(len(pieces), (batch,))]).backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
                optimizer.step()
                schedule.step()
            for exchange in exchanges:
                exchange.add_increments()
                exchange.prepare(step)
            list(threads.map(Exchange.run, exchanges, repeat(step), repeat(step)))
    states = [model.state_dict() for model in models]
    first.load_state_dict({name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]})
    return first.held_back_loss()


def measure(case: Result, options: argparse.Namespace) -> Result:
    """The loss of a row."""
    return {"loss": train(case["form"], case["length"] * options.steps, options.rate, options)}


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "many_workers")
    parser.add_argument("--workers", type=int, default=16)
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--rate", type=float, default=0.5, help=f"times {USUAL_RATE}")
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--lengths", nargs="+", type=int, default=[3, 5, 8], help="of one worker's runs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    cases = [{"form": form, "length": 1} for form in (GOSSIP, DDP)]
    cases += [{"form": ALONE, "length": length} for length in options.lengths]
    results = measure_all(cases, lambda case: measure(case, options), options, "workers", "mbit", "steps", "rate")
    alone = {each["length"]: each["loss"] for each in results if each["form"] == ALONE}
    rows = [
        [each["form"], str(each["length"] * options.steps), f"{each['loss']:.3f}",
         worth(each["loss"], alone)]
        for each in results
    ]  # fmt: skip
    table = markdown_table(["form", "steps", "loss", "worth"], rows)
    setting = f"{options.workers} workers, {options.mbit:g} Mbit/s, a rate of {options.rate * USUAL_RATE:g}, one seed."
    write_report(f"{setting}\n\n{table}", options)


if __name__ == "__main__":
    main()
