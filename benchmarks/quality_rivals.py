"""Who learns soonest on a home's line: this package, hivemind, or torchft's Streaming DiLoCo?

    sudo .venv-rivals/bin/python benchmarks/quality_rivals.py

`rivals-requirements.txt` says how to make that environment. Four processes train the transformer of
`support/quality_tasks.py`, each behind an emulated uplink of 0.15 bit for each weight and step. The forward and
backward pass sleep to a fixed length, as a host does while its GPU computes. The optimizer's step and all that a
library does come on top. The clock runs from before the workers connect until their last average is done. A loss is
that of the workers' mean weights.

So small a model would get 640 bytes a step, and headers and heartbeats would decide the race. So the model carries
ballast: copies of its weights, which every library has to send and the loss never reads. The line is as much faster.

Each rival's settings were chosen from about a dozen simulated trials:

    torchft 0.2.0    It sends one of 8 fragments every 50 steps, and applies it 49 steps later, with an outer momentum
                     of 0.75. Its 8-bit messages need a GPU, so a second form imitates them: it sends a quarter of the
                     bytes without any rounding error, every 14 steps.
    hivemind 1.1.12  It averages the weights in 8 bits every 630 steps, at 1.33 times the learning rate. The overlapped
                     form calls its `TrainingStateAverager` directly, every 120 steps. That can stall: two of five
                     runs did, and the stored table leaves them out. Its averaging of gradients is not measured.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from support import quality_rivals_libraries as libraries
from support import quality_tasks as task
from support.harness import Result, make_parser, measure_all, own_number, run_workers, write_report
from support.quality_rivals_report import report
from support.shaped_network import ShapedNetwork
from torch import Tensor, nn

WORKERS, BITS, FRAGMENTS, COPIES = 4, 0.15, 8, 32
_BALLAST_STEPS = 20  # the ballast is renewed this often, so that it is as hard to compress as the weights
_SLOW_IMPORTS = ["lightning.pytorch", "lightning_decgan.node", "torch._dynamo", "scipy.optimize", "networkx"]
_POINTS = 20, 40, 60, 70, 80, 85, 90, 95, 100  # of a curve, in percent of the steps


class Form(NamedTuple):
    """A way to train.

    Attributes:
        connect: a function of `support/quality_rivals_libraries.py`.
        package: the library that it needs.
        settings: its arguments, and `rate_factor`, by which one machine's best learning rate is multiplied.
        workers: the number of machines.
        copies: the size of the model with its ballast, as a multiple of the trained weights.
        is_open: whether the workers start as under `decgan run`; otherwise as under torchrun.
        timed_steps: if not 0, the form is too slow to train, and only this many steps are timed.
    """

    connect: Callable[..., Any]
    package: str
    settings: dict[str, float]
    workers: int = WORKERS
    copies: int = COPIES
    is_open: bool = False
    timed_steps: int = 0


_DILOCO_32 = {"rate_factor": 1, "every": 50, "outer_rate": 1.0, "momentum": 0.75, "alpha": 0.25}
_DILOCO_8 = {"rate_factor": 1, "every": 14, "outer_rate": 1.0, "momentum": 0.8, "alpha": 0.25}
_OVERLAPPED = {"rate_factor": 1.33, "every": 120, "alpha": 0.5}
FORMS = {
    "gossip": Form(libraries.gossip, "lightning_decgan.node", {}, is_open=True),
    "hivemind": Form(libraries.hivemind_optimizer, "hivemind", {"rate_factor": 1.33, "every": 630}),
    "hivemind, overlapped": Form(libraries.hivemind_averager, "hivemind", _OVERLAPPED),
    "torchft": Form(libraries.streaming_diloco, "torchft", _DILOCO_32),
    # Its 8-bit messages need a GPU. A quarter of the numbers takes the same bytes, and has no rounding error.
    "torchft, as if in 8 bits": Form(libraries.streaming_diloco, "torchft", _DILOCO_8, copies=COPIES // 4),
    "one machine": Form(libraries.alone, "torch", {}, workers=1),
    "DDP": Form(libraries.all_reduce, "torch", {}, timed_steps=3),
}


class BallastedTransformer(nn.ModuleList):
    """The transformer's weights in equal fragments, as a deep model has layers. Each is followed by its ballast."""

    def __init__(self, copies: int) -> None:
        matrices = task.initial_weights()
        parts = nn.utils.parameters_to_vector(matrices).chunk(FRAGMENTS)
        super().__init__(nn.ParameterList([part.clone(), part.repeat(copies - 1, 1)]) for part in parts)
        self._shapes = [matrix.shape for matrix in matrices]

    def vector(self) -> Tensor:
        """Return the trained weights in one row."""
        return torch.cat([fragment[0] for fragment in self])

    def matrices(self, vector: Tensor) -> list[Tensor]:
        """Cut such a row into the transformer's matrices."""
        return [*map(Tensor.view, vector.split([shape.numel() for shape in self._shapes]), self._shapes)]

    @torch.no_grad()
    def renew_ballast(self) -> None:
        """Copy the trained weights into the ballast."""
        for weights, ballast in self:
            ballast.copy_(weights)

    def forward(self, batch: Tensor) -> Tensor:
        return task.loss([matrix[None] for matrix in self.matrices(self.vector())], batch[None])


class Pace:
    """Gives steps a fixed length. What a busy processor adds to one step is taken off the sleep of the next ones."""

    def __init__(self, step_seconds: float) -> None:
        self._step_seconds, self._due = step_seconds, time.perf_counter()
        self.late_seconds: list[float] = []

    @contextmanager
    def after_step(self) -> Iterator[None]:
        """Sleep until the step is over. The block's time comes on top, except where it waits for a processor."""
        self._due += self._step_seconds
        time.sleep(max(0.0, self._due - time.perf_counter()))
        self.late_seconds.append(time.perf_counter() - self._due)
        began = _unhindered_seconds()
        yield
        self._due += _unhindered_seconds() - began


def _unhindered_seconds() -> float:
    """Read a clock that stands still while this thread is ready to run and has no processor."""
    return -int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9 + time.perf_counter()


def train(form: Form, seed: int, data: np.ndarray, step_seconds: float, folder: Path) -> Result:
    """Be one worker. Return its weights at the points of the curve and at the end, with their times."""
    libraries.load(form.package)
    torch.set_flush_denormal(True)
    torch.manual_seed(seed)
    model, settings = BallastedTransformer(form.copies), dict(form.settings)
    rate = settings.pop("rate_factor", 1) * task.RATES["best"]
    optimizer = task.make_optimizer(model.parameters(), rate)
    worker = libraries.Worker(own_number(), form.workers, model, optimizer, folder, {})
    batches = torch.from_numpy(data[worker.number]).long()
    steps = len(batches)
    worker.meet("start")
    started, step, points = time.perf_counter(), 0, []
    with form.connect(worker, **settings) as update:
        connected, pace = time.perf_counter(), Pace(step_seconds)
        while step < steps:
            optimizer.param_groups[0]["lr"] = rate * task.schedule(step, steps)
            optimizer.zero_grad()
            model(batches[step]).backward()
            if (step + 1) % _BALLAST_STEPS == 0:
                model.renew_ballast()
            with pace.after_step():
                step = update(step)
            while len(points) < sum(percent * steps <= 100 * step for percent in _POINTS):
                points.append((time.perf_counter() - started, model.vector().detach().numpy()))
        loop_seconds = time.perf_counter() - connected
    points.append((worker.arrivals.get("end", time.perf_counter()) - started, model.vector().detach().numpy()))
    totals = {"batches": len(pace.late_seconds), "loop_seconds": loop_seconds, "cpu_seconds": time.process_time()}
    totals["late_ms"] = 1e3 * statistics.fmean(pace.late_seconds)
    return {"points": points, "totals": totals | {"sent_bytes": _sent_bytes() if form.workers > 1 else 0}}


def _sent_bytes() -> int:
    """Return the bytes of all IP packets that this node has sent."""
    rows = (line.replace(":", " ").split() for line in Path("/proc/self/net/dev").read_text().splitlines())
    return next(int(row[9]) for row in rows if row[0] == ShapedNetwork.interface)


def measure(case: Result, options: argparse.Namespace) -> Result:
    """Run one form on a network of its own, and score the mean of its workers at each point."""
    form, model = FORMS[case["form"]]._replace(settings=case["settings"]), BallastedTransformer(COPIES)
    weights, steps = COPIES * len(model.vector()), case["steps"]
    mbit = BITS * weights / options.step_seconds / 1e6
    # A home has five times the downlink, and a delay of 25 ms at steps of 0.5 s.
    line = {"mbit": mbit, "down_mbit": 5 * mbit, "delay_ms": 50 * options.step_seconds} if form.workers > 1 else None
    drawn = task.draw(WORKERS * steps * task.BATCH_SIZE, torch.Generator().manual_seed(1000 + case["seed"]))
    data = drawn.view(WORKERS, steps, task.BATCH_SIZE, -1).byte().numpy()
    with tempfile.TemporaryDirectory() as folder:
        arguments = form, case["seed"], data, options.step_seconds, Path(folder)
        answers = [*run_workers(form.workers, train, *arguments, network=line, is_open=form.is_open).values()]
    found = {name: sum(each["totals"][name] for each in answers) / form.workers for name in answers[0]["totals"]}
    found["bits"] = 8 * found["sent_bytes"] / weights / steps
    curve = []
    for point in () if form.timed_steps else zip(*(each["points"] for each in answers), strict=True):
        mean = torch.from_numpy(sum(vector for _, vector in point) / form.workers)
        curve.append([round(max(seconds for seconds, _ in point), 1), round(task.score(model.matrices(mean)), 4)])
    return {name: round(value, 3) for name, value in found.items()} | {"curve": curve}


def main() -> None:
    """Measure, and write the tables."""
    parser = make_parser(__doc__, "quality_rivals")
    parser.add_argument("--forms", nargs="+", choices=FORMS, default=[*FORMS], metavar="FORM", help=" | ".join(FORMS))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=task.STEPS)
    parser.add_argument("--step-seconds", type=float, default=0.1)
    parser.add_argument("--together", type=int, default=2, help="runs at a time, each on a network of its own")
    parser.add_argument("--set", type=json.loads, default={}, help="""other settings, such as '{"every": 60}'""")
    options = parser.parse_args()
    forms = {name: FORMS[name] for name in options.forms}
    for name, form in forms.items():
        if importlib.util.find_spec(form.package) is None:
            parser.error(f"{form.package} is not installed; see benchmarks/rivals-requirements.txt")
        if unknown := set(options.set) - (valid := {"rate_factor", *form.settings}):
            parser.error(f"--set: {name!r} has no setting {min(unknown)!r}; valid: {', '.join(sorted(valid))}")
    torch.set_num_threads(1)
    multiprocessing.set_forkserver_preload(_SLOW_IMPORTS)
    cases = [
        {
            "form": name,
            "seed": seed,
            "steps": form.timed_steps or options.steps,
            "settings": form.settings | options.set,
        }
        for seed in range(options.seeds)
        for name, form in forms.items()
        if not (seed and form.timed_steps)
    ]
    results = measure_all(
        cases, lambda case: measure(case, options), options, "step_seconds", together=options.together
    )
    write_report(report(results, options.step_seconds), options)


if __name__ == "__main__":
    main()
