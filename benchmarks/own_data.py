"""Do four sites that keep their own pictures learn what they would from all pictures pooled?

    .venv/bin/python benchmarks/own_data.py

Fashion-MNIST is cut into four parts, either sorted by class or mixed. "Pooled" is one worker with all pictures and four
times the batch, which is what DDP computes. `support/site_tasks.py` has the models, and `support/simulated_sites.py`
plays the sites on a line of so many bits for each weight and step. In the row "real", four processes train with
`Node(data="own", pace="own")`, as under `decgan run` on a fast line.

A message costs far more time than such a model's step. So a simulation trains three seeds side by side, each with its
own initial weights and batches, and the package takes them for one model of three times the size.

A GAN's score is the mean of four from the last quarter of its run. The table also has that of the quarter before, which
shows whether the score has levelled off, and the factor to which the sites have lowered their learning rates.
"""

from __future__ import annotations

import multiprocessing
import statistics
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import torch
from support.harness import Result, make_parser, markdown_table, measure_all, own_number, run_workers, write_report
from support.simulated_sites import gossiping
from support.site_tasks import SITES, TASKS
from torch import Tensor, nn

from lightning_decgan import Node

SEEDS, SCORES = 3, 16
WIDE, THIN = 1.0, 0.15  # bits for each weight and step
KEYS = "task", "data", "line", "correction"


class Training:
    """The data, the moving averages and the scores of one case.

    Attributes:
        initial: for each network, the flat initial weights of each seed, `(seeds, weights)`.
        like: for each network, tensors with the shapes of its weights.
        parts: the indices of each site's pictures, `(sites, seeds, pictures)`.
        curves: each seed's scores so far.
    """

    def __init__(self, case: Result, seeds: int) -> None:
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        torch.manual_seed(0)
        self.task = TASKS[case["task"]]
        drawn = [self.task.initial_weights() for _ in range(seeds)]
        self.initial, self.like = [torch.stack([*map(flat, same)]) for same in zip(*drawn, strict=True)], drawn[0]
        self._pictures, self._labels = self.task.data()
        order = torch.arange if case["data"] == "sorted" else torch.randperm
        sites = 1 if case["data"] == "pooled" else SITES
        self.parts = torch.stack([order(len(self._labels)).view(sites, -1) for _ in range(seeds)], 1)
        self._batch_size = self.task.batch_size * SITES // sites
        self._averages = self.initial[-1].clone()
        self.curves: list[list[float]] = [[] for _ in range(seeds)]

    def optimizer(self, parameters: Any) -> torch.optim.Optimizer:
        """Return the optimizer of one network."""
        return torch.optim.Adam(parameters, self.task.rate, self.task.betas, fused=True)

    def batch(self, parts: Tensor) -> tuple[Tensor, Tensor]:
        """Draw pictures and labels for each row of indices."""
        chosen = parts.gather(1, torch.randint(parts.shape[1], (len(parts), self._batch_size)))
        return self._pictures[chosen], self._labels[chosen]

    def follow(self, steps: int, weights: Tensor) -> None:
        """Average each seed's flat weights of the last network, and now and then score them."""
        self._averages.lerp_(weights, 1 - self.task.average_decay)
        if steps * SCORES >= self.task.steps * (len(self.curves[0]) + 1):
            for curve, average in zip(self.curves, self._averages, strict=True):
                curve.append(round(self.task.score(shaped(average[None], self.like[-1])), 2))


def flat(tensors: Any) -> Tensor:
    """Return a copy of tensors as one vector."""
    return nn.utils.parameters_to_vector(tensors).detach()


def shaped(rows: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """View each row of flat weights as the tensors of a network."""
    parts = rows.split([tensor.numel() for tensor in like], 1)
    return [part.unflatten(1, tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def simulate(case: Result, seeds: int = SEEDS) -> Result:
    """Train all sites and seeds in this thread. The package sees the seeds of a network as one parameter."""
    training = Training(case, seeds)
    task, sites, parts = training.task, len(training.parts), training.parts.flatten(0, 1)
    weights = [initial.repeat(sites, 1, 1) for initial in training.initial]
    networks = [
        [tensor.data.requires_grad_() for tensor in shaped(rows.flatten(0, 1), like)]
        for rows, like in zip(weights, training.like, strict=True)
    ]
    modules = [nn.ParameterList(rows[site] for rows in weights) for site in range(sites)]
    optimizers = [[training.optimizer([parameter]) for parameter in module] for module in modules]
    with gossiping(modules, optimizers, case["line"] or 1, case["correction"]) as gossip:
        for step in range(task.steps):
            for index, loss in enumerate(task.losses(networks, *training.batch(parts))):
                gradients = [each.flatten(1) for each in torch.autograd.grad(len(parts) * loss, networks[index])]
                for own, gradient in zip(optimizers, torch.cat(gradients, 1).split(seeds), strict=True):
                    (settings,) = own[index].param_groups
                    settings["params"][0].grad, settings["lr"] = gradient, task.rate_at(step)
                    own[index].step()
            damping = gossip()
            training.follow(step + 1, weights[-1].mean(0))
    return {"curves": training.curves, "damping": damping}


def train_site(case: Result) -> Result:
    """Train one site with one seed in a process of its own. The first site scores its own weights."""
    training = Training(case, seeds=1)
    task, part = training.task, training.parts[own_number()]
    torch.manual_seed(own_number())
    networks = [[nn.Parameter(tensor[None]) for tensor in tensors] for tensors in training.like]
    module, optimizers = nn.ModuleList(map(nn.ParameterList, networks)), [*map(training.optimizer, networks)]
    settings = {"data": "own", "pace": "own", "min_workers": SITES, "site_correction": case["correction"]}
    with Node(module, optimizers, **settings) as node:
        while node.progress < task.steps:
            for optimizer, loss in zip(optimizers, task.losses(networks, *training.batch(part)), strict=True):
                optimizer.zero_grad()
                loss.backward()
                optimizer.param_groups[0]["lr"] = task.rate_at(node.progress)
                optimizer.step()
            node.step()
            if not own_number():
                training.follow(node.progress, flat(networks[-1]))
    return {"curves": training.curves}


def all_cases() -> list[Result]:
    """Return the cases of the table, the most important first."""
    forms = [("pooled", None, False), ("sorted", THIN, True), ("sorted", WIDE, True), ("mixed", THIN, True)]
    cases = [(task, *form) for form in forms for task in ("DCGAN", "GAN", "classifier")]
    cases += [("DCGAN", "sorted", THIN, False), ("classifier", "sorted", "real", True)]
    return [dict(zip(KEYS, case, strict=True)) for case in cases]


def quarter_scores(result: Result, quarter: int = 4) -> list[float]:
    """Return each seed's score at the end of a quarter of the run; for a GAN, the mean over that quarter."""
    end = quarter * SCORES // 4
    count = SCORES // 4 if TASKS[result["task"]].average_decay else 1
    return [statistics.fmean(curve[end - count : end]) for curve in result["curves"]]


def table(results: Sequence[Result]) -> str:
    """A row for each case."""
    rows = []
    for result in sorted(results, key=lambda result: [str(result[key]) for key in KEYS]):
        task, data, line, correction = map(result.get, KEYS)
        scores, earlier = quarter_scores(result), quarter_scores(result, 3)
        rows.append(
            [task, data, str(line or ""), "yes" if correction else "no",
             f"{statistics.fmean(scores):.1f}", ", ".join(f"{score:.1f}" for score in scores),
             f"{statistics.fmean(earlier):.1f}", f"{result['damping']:.2f}" if "damping" in result else ""]
        )  # fmt: skip
    return markdown_table([*KEYS, "score", "by seed", "a quarter earlier", "damping"], rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "own_data")
    parser.add_argument("--tasks", nargs="+", default=[*TASKS], choices=TASKS)
    parser.add_argument("--together", type=int, default=2, help="cases at a time")
    options = parser.parse_args()
    cases = [case for case in all_cases() if case["task"] in options.tasks]
    with ProcessPoolExecutor(options.together, multiprocessing.get_context("forkserver")) as pool:

        def measure(case: Result) -> Result:
            if case["line"] == "real":
                return run_workers(SITES, train_site, case, is_open=True)[0]
            return pool.submit(simulate, case).result()

        results = measure_all(cases, measure, options, together=options.together)
    write_report(table(results), options)


if __name__ == "__main__":
    main()
