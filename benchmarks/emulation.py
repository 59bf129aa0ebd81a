"""Is the time on an emulated network that of real TCP?

    sudo .venv/bin/python benchmarks/emulation.py

Four workers train a perceptron of 0.5 M weights with BatchNorm, whose steps sleep for 0.1 s as if a GPU computed them.
They validate after each half of the run. Each method runs twice: on the emulated network of `network=` and `decgan
compare`, and in network namespaces whose packets pass through a switch with that bandwidth and latency. There gossip
starts as under `decgan run`, and the baselines use gloo. Times run from the first step to the
end of the last validation.
"""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from support.harness import (
    Result,
    group,
    make_parser,
    make_trainer,
    markdown_table,
    measure_all,
    run_workers,
    write_report,
)
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.baselines import DDP, PowerSGD
from lightning_decgan.callbacks.emulated_clock import EmulatedClock
from lightning_decgan.callbacks.step_timer import StepTimer
from lightning_decgan.cli.conf_folder import preset
from lightning_decgan.peers.transport.emulation import Network

WORKERS, SLEEP_SECONDS, WIDTH = 4, 0.1, 500
METHODS = {  # each with its steps
    "gossip": (DecentralizedGossipStrategy, 300),
    "gossip_textbook": (partial(DecentralizedGossipStrategy, compression="exact", lr_scale=1), 30),
    "ddp": (DDP, 30),
    "ddp_fp16": (partial(DDP, ddp_comm_hook=fp16_compress_hook), 30),
    "ddp_powersgd": (PowerSGD, 60),
}


class Model(LightningModule):
    """Learns to return its input."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH))

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        time.sleep(SLEEP_SECONDS)
        return (self.layers(batch) - batch).square().mean()

    def validation_step(self, batch: Tensor, batch_idx: int) -> None:
        pass

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.1)


class Stopwatch(Callback):
    """Times a run by the wall clock."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._began = time.perf_counter()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.seconds = time.perf_counter() - self._began


def fit(strategy: Any, steps: int, callback: Callback) -> Trainer:
    """Be one worker."""
    torch.manual_seed(0)
    data = torch.randn(8 * WORKERS * steps, WIDTH)
    trainer = make_trainer(strategy, max_steps=steps, val_check_interval=steps // 2, callbacks=[callback])
    trainer.fit(Model(), DataLoader(data, 8, shuffle=True), DataLoader(data[: 8 * WORKERS], 8))
    return trainer


def time_step() -> float:
    """Return the milliseconds of a step on one worker alone."""
    fit("auto", 60, timer := StepTimer())
    return timer.step_ms


def time_run(method: str, network: Network | None) -> list[float]:
    """Return a run's seconds, emulated if there is a network, and the bytes of its swaps."""
    make, steps = METHODS[method]
    strategy = make()
    clock = Stopwatch() if network is None else EmulatedClock(network, strategy)
    fit(strategy, steps, clock)
    return [round(clock.seconds, 2), getattr(getattr(strategy, "totals", None), "bytes_sent", 0)]


def measure(case: Result) -> Result:
    """Run a method on both kinds of network."""
    line = preset("network", case["network"])
    (step_ms,) = run_workers(1, time_step).values()
    emulated = run_workers(WORKERS, time_run, case["method"], Network(line.mbit, line.latency_ms, step_ms))[0]
    switch = {"mbit": line.mbit, "down_mbit": 5 * line.mbit, "delay_ms": line.latency_ms}
    launch = {"is_open": True, "min_workers": WORKERS} if case["method"] == "gossip" else {}
    real = run_workers(WORKERS, time_run, case["method"], None, network=switch, **launch)[0]
    return {"step_ms": step_ms, "emulated": emulated, "real": real}


def table(results: list[Result]) -> str:
    """Return a row for each network and method."""
    rows = []
    for (network, method), (result,) in group(results, "network", "method").items():
        (real, real_bytes), (emulated, emulated_bytes) = result["real"], result["emulated"]
        swaps = f"{emulated_bytes / real_bytes - 1:+.0%}" if real_bytes else ""
        rows.append(
            [
                network,
                method,
                str(METHODS[method][1]),
                f"{real:.1f}",
                f"{emulated:.1f}",
                f"{emulated / real - 1:+.0%}",
                swaps,
            ]
        )
    return markdown_table(
        ["network", "method", "steps", "real TCP (s)", "emulated (s)", "error", "error in swapped bytes"], rows
    )


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "emulation")
    parser.add_argument("--networks", nargs="+", default=["home", "office"])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=[*METHODS])
    options = parser.parse_args()
    cases = [{"network": network, "method": method} for network in options.networks for method in options.methods]
    write_report(table(measure_all(cases, measure, options)), options)


if __name__ == "__main__":
    main()
