r"""Does decentralized optimistic descent find a stationary point, and what do workers, rounds and the graph change?

    python benchmarks/theory.py

Every worker has an operator `F_i(z) = A_i z + b_i` and noise of its own. They look for a zero of their average F; the
residual is `|F(mean over workers)|^2`. Where workers are alike, the operator is that of a min-max problem:

- bilinear: `x y`, on which gradient descent-ascent diverges;
- strongly monotone: `m x^2 / 2 + x y - m y^2 / 2`;
- weak Minty: the same with m < 0, small enough against the step for optimistic methods to converge;
- beyond it: the same with an m that is too large.

Where they differ, as with shards of different classes, `A_i` and `b_i` are drawn around those of `x y`.

All this is linear, so every measured curve has its exact prediction beside it. With s all workers' anchors, their last
updates and a constant 1, a step and a round are `s <- V (L s + B noise)`, with V the mixing matrix on the anchors and 1
elsewhere, so second moments follow `P <- V (L P L^T + sigma^2 B B^T) V^T`. The measured side averages many runs with
the mixing matrices of `lightning_decgan.topology`; nothing is fitted. `tests/core/test_dposg.py` holds the same
recursion against real processes.
"""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
from support.harness import Result, group, make_parser, markdown_table, measure_all, write_report

from lightning_decgan.topology import Topology, build_topology

Array = npt.NDArray[np.float64]

ALIKE = {"bilinear": 0.0, "strongly monotone": 0.2, "weak Minty": -0.04, "beyond it": -0.25}
"""m of the problems whose workers are alike."""
DIFFERENT = {"different": 0.5, "very different": 0.7}
"""Standard deviation of the entries of `A_i` and `b_i` where workers differ."""
METHODS = ("descent-ascent", "extragradient", "optimistic")
START = np.array([1.0, 1.0])


@dataclass(frozen=True)
class Problem:
    """Every worker's operator, `F_i(z) = operators[i] @ z + offsets[i]`, of shapes (N, 2, 2) and (N, 2)."""

    operators: Array
    offsets: Array

    @classmethod
    def named(cls, name: str, workers: int) -> Problem:
        """A problem of `ALIKE` or `DIFFERENT`."""
        m = ALIKE.get(name, 0.0)
        operators, offsets = np.tile([[m, 1.0], [-1.0, m]], (workers, 1, 1)), np.zeros((workers, 2))
        if name in DIFFERENT:
            draw = np.random.default_rng(0)
            for entries in (operators, offsets):
                drawn = draw.standard_normal(entries.shape)
                entries += DIFFERENT[name] * (drawn - drawn.mean(0))
        return cls(operators, offsets)

    def at(self, points: Array) -> Array:
        """Every worker's own operator at its own point; points of shape (..., N, 2)."""
        return np.einsum("nij,...nj->...ni", self.operators, points) + self.offsets

    def residual(self, mean: Array) -> Array:
        """`|F(mean)|^2` of the average operator; mean of shape (..., 2)."""
        return np.square(mean @ self.operators.mean(0).T + self.offsets.mean(0)).sum(-1)


def one_step(method: str, problem: Problem, h: float) -> tuple[Array, Array]:
    """L and B: a step of size h on the state (anchors, last updates of the optimistic method, 1)."""
    n = problem.offsets.size
    D, c, one = np.zeros((n, n)), problem.offsets.reshape(n, 1), np.eye(n)
    for worker, A in enumerate(problem.operators):
        D[2 * worker : 2 * worker + 2, 2 * worker : 2 * worker + 2] = A
    if method == "optimistic":
        # u' = h (D (x - u) + c + noise), x' = x - u'
        L = np.block([[one - h * D, h * D, -h * c], [h * D, -h * D, h * c]])
        B = np.vstack([-h * one, h * one])
    elif method == "extragradient":
        # x' = x - h (D (x - h (D x + c + noise)) + c + noise')
        L = np.hstack([one - h * D + h * h * D @ D, h * h * D @ c - h * c])
        B = np.hstack([h * h * D, -h * one])
    else:
        L, B = np.hstack([one - h * D, -h * c]), -h * one
    constant = np.eye(1, L.shape[1], L.shape[1] - 1)
    return np.vstack([L, constant]), np.vstack([B, np.zeros((1, B.shape[1]))])


def predict(
    method: str, problem: Problem, h: float, topology: Topology, rounds: int, sigma: float
) -> Iterator[tuple[float, float]]:
    """E|F(mean)|^2 and the mean squared distance to consensus after step 1, 2, ..., without end."""
    L, B = one_step(method, problem, h)
    workers, n, size = topology.workers, problem.offsets.size, len(L)
    assert topology.period is not None, "a random graph has no single prediction"
    mixing = [np.eye(size) for _ in range(topology.period)]
    for round_number, V in enumerate(mixing):
        V[:n, :n] = np.kron(topology.mixing_matrix(round_number), np.eye(2))
    average = np.kron(np.ones((1, workers)) / workers, np.eye(2))
    residual = np.hstack([problem.operators.mean(0) @ average, np.zeros((2, size - n))])
    residual[:, -1] = problem.offsets.mean(0)
    state = np.zeros(size)
    state[:n], state[-1] = np.tile(START, workers), 1.0
    P, Q = np.outer(state, state), sigma**2 * B @ B.T
    for step in itertools.count():
        P = L @ P @ L.T + Q
        for round_number in range(step * rounds, (step + 1) * rounds):
            V = mixing[round_number % topology.period]
            P = V @ P @ V.T
        anchors = P[:n, :n]
        distance = np.trace(anchors) / workers - np.trace(average @ anchors @ average.T)
        yield float(np.trace(residual @ P @ residual.T)), max(float(distance), 0.0)


def simulate(
    method: str, problem: Problem, h: float, topology: Topology, rounds: int, sigma: float, runs: int
) -> Iterator[tuple[float, float]]:
    """The same two figures, averaged over so many runs."""
    draw = np.random.default_rng(0)
    x = np.tile(START, (runs, topology.workers, 1))
    u = np.zeros_like(x)

    def gradient(at: Array) -> Array:
        return problem.at(at) + sigma * draw.standard_normal(at.shape)

    for step in itertools.count():
        if method == "optimistic":
            u = h * gradient(x - u)
            x = x - u
        elif method == "extragradient":
            x = x - h * gradient(x - h * gradient(x))
        else:
            x = x - h * gradient(x)
        for round_number in range(step * rounds, (step + 1) * rounds):
            x = topology.mixing_matrix(round_number) @ x
        mean = x.mean(-2)
        distance = np.square(x - mean[..., None, :]).sum(-1).mean()
        yield float(problem.residual(mean).mean()), float(distance)


def all_cases() -> list[Result]:
    """A question to each panel; the curve says what is changed in it."""
    usual = {"problem": "bilinear", "method": "optimistic", "topology": "ring", "workers": 8, "rounds": 1}
    cases = [
        {"panel": f"{problem}: which method?", "curve": method, **usual, "problem": problem, "method": method}
        for problem in ALIKE
        for method in METHODS
    ]
    cases += [
        {"panel": "bilinear: how many workers?", "curve": f"{workers} workers", **usual, "workers": workers}
        for workers in (1, 2, 4, 8, 16, 32)
    ]
    for problem, topologies in (
        ("different", ("ring", "one_peer_exponential", "exponential")),
        ("very different", ("ring",)),
    ):
        cases += [
            {"panel": f"workers {problem}: which graph, how many rounds?", "curve": f"{topology}, {rounds} rounds",
             **usual, "problem": problem, "topology": topology, "rounds": rounds}
            for topology in topologies
            for rounds in (1, 2, 3)
        ]  # fmt: skip
    return cases


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Residuals at some iterations, and what residual and distance are on average in the second half."""
    topology = build_topology(case["topology"], case["workers"])
    problem = Problem.named(case["problem"], case["workers"])
    how = (case["method"], problem, options.step, topology, case["rounds"], options.sigma)
    at = np.unique(np.geomspace(1, options.steps, 40).astype(int)) - 1
    found: Result = {"iterations": (at + 1).tolist()}
    with np.errstate(over="ignore", invalid="ignore"):
        for side, figures in (("measured", simulate(*how, options.runs)), ("predicted", predict(*how))):
            residual, distance = np.array(list(itertools.islice(figures, options.steps))).T
            ends = [float(series[options.steps // 2 :].mean()) for series in (residual, distance)]
            found |= {side: residual[at].tolist(), f"{side}_ends": ends}
    return found


def table(results: Sequence[Result]) -> str:
    """One line a curve."""
    rows = [
        [result["panel"], result["curve"], *(
            f"{result[f'{side}_ends'][which]:.3g}" for which in (0, 1) for side in ("measured", "predicted")
        )]
        for result in results
    ]  # fmt: skip
    heading = ["question", "", "residual", "predicted", "distance", "predicted"]
    return markdown_table(heading, rows) + (
        "\n\nResidual: |F(mean)|^2. Distance: mean squared distance to consensus. Both on average in the second half."
    )


def draw(results: Sequence[Result], path: Path) -> None:
    """Residuals by iteration: lines are measured, dots predicted."""
    from matplotlib.figure import Figure

    panels = group(results, "panel")
    lines = -(-len(panels) // 3)
    figure = Figure(figsize=(16, 3.6 * lines), layout="constrained")
    for place, (title, curves) in enumerate(panels.items(), start=1):
        axis = figure.add_subplot(lines, 3, place)
        for curve in curves:
            (line,) = axis.loglog(curve["iterations"], curve["measured"], label=curve["curve"])
            axis.loglog(curve["iterations"], curve["predicted"], "o", color=line.get_color(), markersize=3)
        axis.set(title=title, xlabel="iteration", ylabel=r"$|F(\bar x)|^2$", ylim=(1e-5, 1e3))
        axis.legend(fontsize=8)
        axis.grid(alpha=0.3)
    figure.savefig(path, dpi=100)


def main() -> None:
    """Simulate, predict, write."""
    parser = make_parser(__doc__, "theory")
    parser.add_argument("--steps", type=int, default=3000)
    parser.add_argument("--step", type=float, default=0.1, help="the step size")
    parser.add_argument("--sigma", type=float, default=0.05, help="standard deviation of the noise in a coordinate")
    parser.add_argument("--runs", type=int, default=200, help="averaged over")
    options = parser.parse_args()
    results = measure_all(all_cases(), lambda case: measure(case, options), options, "steps", "step", "sigma", "runs")
    write_report(table(results), options)
    draw(results, options.output / f"{options.name}.png")


if __name__ == "__main__":
    main()
