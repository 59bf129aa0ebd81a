"""Do four sites that keep their own pictures learn what they would from all pictures pooled?

    .venv/bin/python benchmarks/own_data.py

Fashion-MNIST is cut into four parts, either sorted by class or mixed. "Pooled" is one worker with all pictures and four
times the batch, which is what DDP computes. `site_tasks.py` has the models, and `simulated_sites.py` plays the sites on
a line of so many bits for each weight and step. In the rows "real", four processes train with `Node(data="own")`
and its defaults, as under `decgan run` on a fast line.
A GAN's score is the mean of four from the last quarter of its run. A "favoured" discriminator gets four fifths of
the line; the package has no such setting.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from harness import Result, group, make_parser, markdown_table, measure_all, own_number, run_workers, write_report
from simulated_sites import gossiping
from site_tasks import SITES, TASKS
from torch import Tensor, nn

from lightning_decgan import Node

SCORES = 16
WIDE, THIN = 1.2, 0.15  # bits for each weight and step; the first carries the whole model in one bit a number
KEYS = "task", "data", "line", "correction", "lr_scale"


class Training:
    """The data, the moving average and the scores of one case."""

    def __init__(self, case: Result) -> None:
        torch.set_flush_denormal(True)
        torch.manual_seed(case["seed"])
        self.task = TASKS[case["task"]]
        self.initial = self.task.initial_weights()
        self._pictures, self._labels = self.task.data()
        order = (torch.arange if case["data"] == "sorted" else torch.randperm)(len(self._labels))
        self.parts = order.view(1 if case["data"] == "pooled" else SITES, -1)
        self._batch_size = self.task.batch_size * SITES // len(self.parts)
        self._average = flat(self.initial[-1])[None]
        self._curve: list[float] = []

    def optimizer(self, parameters: Any) -> torch.optim.Optimizer:
        """Return the optimizer of one network."""
        return torch.optim.Adam(parameters, self.task.rate, self.task.betas, fused=True)

    def batch(self, parts: Tensor) -> tuple[Tensor, Tensor]:
        """Draw pictures and labels for each of these parts."""
        chosen = parts.gather(1, torch.randint(parts.shape[1], (len(parts), self._batch_size)))
        return self._pictures[chosen], self._labels[chosen]

    def follow(self, steps: int, weights: Tensor) -> None:
        """Average the flat weights of the last network, and now and then score them."""
        self._average.lerp_(weights, 1 - self.task.average_decay)
        if steps * SCORES >= self.task.steps * (len(self._curve) + 1):
            self._curve.append(round(self.task.score(shaped(self._average, self.initial[-1])), 2))

    def result(self) -> Result:
        """Return the final score, and those on the way."""
        last = self._curve[-SCORES // 4 if self.task.average_decay else -1 :]
        return {"score": statistics.fmean(last), "curve": self._curve}


def flat(tensors: Any) -> Tensor:
    """Return a copy of tensors as one vector."""
    return nn.utils.parameters_to_vector(tensors).detach()


def shaped(rows: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """View each site's flat weights as the tensors of a network."""
    parts = rows.split([tensor.numel() for tensor in like], 1)
    return [part.unflatten(1, tensor.shape) for part, tensor in zip(parts, like, strict=True)]


def simulate(case: Result) -> Result:
    """Train all sites in this thread. To save time, the package sees each network as one flat parameter."""
    training = Training(case)
    task, sites = training.task, len(training.parts)
    rows = [flat(tensors).repeat(sites, 1) for tensors in training.initial]
    networks = [[part.data.requires_grad_() for part in parts] for parts in map(shaped, rows, training.initial)]
    modules = [nn.ParameterList(network[site] for network in rows) for site in range(sites)]
    optimizers = [[training.optimizer([parameter]) for parameter in module] for module in modules]
    bits, sizes = case["line"] or 1, [network.shape[1] for network in rows]
    lines = [
        (
            [each[i : i + 1] for each in modules],
            [own[i : i + 1] for own in optimizers],
            bits * share * sum(sizes) / sizes[i],
        )
        for i, share in enumerate(task.line_shares)
    ] or [(modules, optimizers, bits)]
    with ExitStack() as stack:
        gossips = [stack.enter_context(gossiping(*line, case["correction"], case["lr_scale"])) for line in lines]
        for step in range(task.steps):
            for index, loss in enumerate(task.losses(networks, *training.batch(training.parts))):
                gradients = [each.flatten(1) for each in torch.autograd.grad(sites * loss, networks[index])]
                for own, gradient in zip(optimizers, torch.cat(gradients, 1), strict=True):
                    (settings,) = own[index].param_groups
                    settings["params"][0].grad, settings["lr"] = gradient, task.rate_at(step)
                    own[index].step()
            for gossip in gossips:
                gossip()
            training.follow(step + 1, rows[-1].mean(0))
    return training.result()


def train_site(case: Result) -> Result:
    """Train one site in a process of its own, and score its own weights."""
    training = Training(case)
    task, part = training.task, training.parts[own_number()][None]
    networks = [[nn.Parameter(tensor[None]) for tensor in tensors] for tensors in training.initial]
    module, optimizers = nn.ModuleList(map(nn.ParameterList, networks)), [*map(training.optimizer, networks)]
    with Node(module, optimizers, data="own", min_workers=SITES, site_correction=case["correction"]) as node:
        while node.progress < task.steps:
            for optimizer, loss in zip(optimizers, task.losses(networks, *training.batch(part)), strict=True):
                optimizer.zero_grad()
                loss.backward()
                optimizer.param_groups[0]["lr"] = task.rate_at(node.progress)
                optimizer.step()
            node.step()
            if not own_number():
                training.follow(node.progress, flat(networks[-1]))
        restarts = node.correction.ledger.generation
    return {} if own_number() else training.result() | {"restarts": restarts}


def measure(case: Result) -> Result:
    """Run one case."""
    return run_workers(SITES, train_site, case, is_open=True)[0] if case["line"] == "real" else simulate(case)


def all_cases() -> list[Result]:
    """Return the cases of the table."""
    plain = "GAN", "DCGAN", "classifier"
    forms = [  # the values of `KEYS` without the task, the number of seeds, and the tasks
        (("pooled", None, False, None), 3, [*plain, "GAN, twice as long"]),
        (("pooled", None, False, None), 1, ["DCGAN, twice as long", "GAN, site as class"]),
        *((("sorted", line, True, None), 3, plain) for line in (WIDE, THIN)),
        *((("sorted", line, False, None), 1, plain) for line in (WIDE, THIN)),
        (("sorted", THIN, True, None), 1, ["GAN, discriminator favoured", "DCGAN, discriminator favoured"]),
        (("sorted", THIN, True, None), 1, ["GAN, site as class", "classifier, momentum 0.5"]),
        (("sorted", THIN, True, 0.5), 1, plain),
        (("sorted", WIDE, True, 1), 3, ["DCGAN"]),
        (("sorted", "real", True, None), 1, ["GAN", "classifier"]),
        (("mixed", "real", True, None), 1, ["classifier"]),
        *((("mixed", WIDE, is_on, None), 3, ["classifier"]) for is_on in (True, False)),
        *((("mixed", THIN, is_on, None), 3, ["GAN", "classifier"]) for is_on in (True, False)),
    ]
    return [
        dict(zip(KEYS, (task, *form), strict=True), seed=seed)
        for form, seeds, tasks in forms
        for task in tasks
        for seed in range(seeds)
    ]


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "own_data")
    parser.add_argument("--tasks", nargs="+", default=[*TASKS], choices=TASKS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    results = measure_all([case for case in all_cases() if case["task"] in options.tasks], measure, options)
    rows = []
    for (task, data, line, correction, lr_scale), runs in sorted(group(results, *KEYS).items(), key=str):
        scores = [run["score"] for run in runs]
        how = [str(line or ""), "yes" if correction else "no", str(lr_scale or "")]
        rows.append([task, data, *how, f"{statistics.fmean(scores):.1f}", ", ".join(f"{s:.1f}" for s in scores)])
    write_report(markdown_table([*KEYS, "score", "by seed"], rows), options)


if __name__ == "__main__":
    main()
