"""What does the factor on learning rates give, by default and with slow momentum, beside one machine and DDP?

    python benchmarks/factor.py

Four small trainings have one Adam each: a transformer on letters, a perceptron that has learned five classes of
Fashion-MNIST and is tuned on all ten, and two games whose gradients are reversed between the players. All methods take
400 steps with the same batch on each machine. The good rate is the one with which one machine does best, and the low
rate is a quarter of it. A score is that of the workers' mean, and lower is better.

The workers share one thread. They use the package's factor, slow momentum, exchange, forecast and codec, and only the
line is imitated. It carries 0.15 bit for each weight and step, and all eight weights of the smaller game. DDP is one
process with all batches.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from contextlib import nullcontext

import torch
from support.factor_tasks import TASKS
from support.harness import Result, group, make_parser, markdown_table, mean_and_range, measure_all, write_report
from support.quality_tasks import schedule
from support.simulated_sites import gossiping
from torch import nn

STEPS, LOW_RATE_PART, _SCORED_STEPS = 400, 0.25, 8
SINGLE, DDP, DEFAULT, SLOW = "one machine", "DDP", "gossip", "slow_momentum=True"


def measure(case: Result) -> Result:
    """Train, and return the `score`."""
    task, is_gossip = TASKS[case["task"]], case["method"] in (DEFAULT, SLOW)
    torch.manual_seed(case["seed"])
    start = task.start()
    workers, batch_size = (case["workers"], task.batch_size) if is_gossip else (1, case["workers"] * task.batch_size)
    stacked = [torch.stack([tensor] * workers).requires_grad_() for tensor in start]  # one pass serves all workers
    modules = [nn.ParameterList(tensor.data[worker] for tensor in stacked) for worker in range(workers)]
    optimizers = [[torch.optim.Adam(module, fused=True)] for module in modules]
    line = nullcontext(lambda: None)
    if is_gossip:
        line = gossiping(modules, optimizers, task.bits, is_corrected=False, slow_momentum=case["method"] == SLOW)
    scores = []
    with line as gossip:
        for step in range(STEPS):
            gradients = torch.autograd.grad(workers * task.loss(stacked, batch_size), stacked)
            for worker, (module, (optimizer,)) in enumerate(zip(modules, optimizers, strict=True)):
                for weight, gradient in zip(module.parameters(), gradients, strict=True):
                    weight.grad = gradient[worker].contiguous()
                optimizer.param_groups[0]["lr"] = case["rate"] * (1 if task.is_game else schedule(step, STEPS))
                optimizer.step()
            gossip()
            if step == STEPS - 1 or (task.is_game and step > 2 * STEPS / 3 and step % _SCORED_STEPS == 0):
                scores.append(task.score([tensor.detach().mean(0) for tensor in stacked]))
    return {"score": round(statistics.fmean(scores), 4)}


def case(task: str, rate: float, method: str, workers: int, seed: int) -> Result:
    """Return what tells a run from the others."""
    return locals()


def good_rates(results: Sequence[Result]) -> dict[str, float]:
    """Return the rate with which one machine does best in each task."""
    alone = group([each for each in results if each["method"] == SINGLE], "task", "rate")
    scores = {key: statistics.fmean(each["score"] for each in runs) for key, runs in alone.items()}
    return {name: min(task.rates, key=lambda rate: scores[name, rate]) for name, task in TASKS.items()}


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "factor")
    parser.add_argument("--seeds", type=int, default=2)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    seeds = range(options.seeds)
    trials = [(name, rate, SINGLE, 1) for name, task in TASKS.items() for rate in task.rates]
    rates = good_rates(measure_all([case(*trial, seed) for trial in trials for seed in seeds], measure, options))
    options.resume = True
    rows = [
        (name, kind, part * rate, workers)
        for name, rate in rates.items()
        for kind, part in (("good", 1), ("low", LOW_RATE_PART))
        for workers in (4, 16)
    ]
    methods = SINGLE, DDP, DEFAULT, SLOW
    cells = [[(name, rate, method, workers) for method in methods] for name, _, rate, workers in rows]
    for row, (name, kind, rate, _) in zip(cells, rows, strict=True):
        row[0] = name, rate, SINGLE, 1
        if TASKS[name].is_game and kind == "low":  # nobody should declare it for a game, so one rate is enough
            row.pop()
    keys = dict.fromkeys(cell for row in cells for cell in row)
    results = measure_all([case(*key, seed) for seed in seeds for key in keys], measure, options)
    runs, table = group(results, "task", "rate", "method", "workers"), []
    for (name, kind, rate, workers), row in zip(rows, cells, strict=True):
        scores = [mean_and_range([each["score"] for each in runs[cell]], 1 if "%" in name else 3) for cell in row]
        table.append([name, f"{kind}, {rate:g}", str(workers), *scores, *[""] * (len(methods) - len(row))])
    write_report(markdown_table(["task", "rate", "machines", *methods], table), options)


if __name__ == "__main__":
    main()
