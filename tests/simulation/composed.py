"""Composes a program from a seed, and compares what it sees under `decgan run` with what it sees under DDP.

    python -m tests.simulation.composed 0 200

DDP runs in real processes, and `decgan run` in the simulation: with equal workers, with a slower one, and with one that
joins late.
"""

import logging
import os
import random
import sys
import time
import warnings
from collections import Counter
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed import workers as real
from tests.distributed.models import make_trainer
from tests.programs.traits import LOADERS, RATE, SCHEDULES, TRAITS
from tests.simulation.commands import variables
from tests.simulation.runners import simulate

STEP_SECONDS = 0.05
HOOKS = [
    "setup", "on_fit_start", "on_train_start", "on_train_epoch_start", "on_before_optimizer_step", "on_train_batch_end",
    "on_validation_start", "on_validation_batch_end", "on_validation_end", "on_train_epoch_end", "on_train_end",
]  # fmt: skip


def ranks(trainer):
    return (
        int(trainer.global_rank), int(trainer.local_rank), trainer.node_rank, trainer.world_size,
        trainer.num_devices * trainer.num_nodes, trainer.is_global_zero, os.environ["RANK"], os.environ["WORLD_SIZE"],
    )  # fmt: skip


def program(seed, make_strategy, seconds=0.0, machines=2):
    """Train, and return all that the program has seen, its rate at each batch, and the traits that went wrong."""
    choose, seen, rates = random.Random(seed), [], {}
    # The notes are no state of the program. Behind these methods the strategy does not read them after each batch.
    note, note_rates = seen.append, rates.update
    schedule, loader = choose.choice([*SCHEDULES.values()]), choose.choice([*LOADERS.values()])
    samples = range(choose.choice([192, 203, 241]))

    class Model(LightningModule):
        def training_step(self, batch, batch_idx):
            time.sleep(seconds)
            rate = self.trainer.optimizers[0].param_groups[0]["lr"]
            note_rates({(self.current_epoch, batch_idx): rate})
            note((batch_idx, batch.tolist(), rate))
            return self.drop(self.net(batch[:, None] / 200)).square().mean()

        def validation_step(self, batch, batch_idx):
            note(batch.tolist())

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), RATE)
            scheduler, interval = schedule(self.trainer, optimizer)
            return [optimizer], [{"scheduler": scheduler, "interval": interval}]

        def train_dataloader(self):
            return loader(samples)

        def val_dataloader(self):
            return DataLoader(range(14), 4)

    def hook(name):
        def record(self, trainer, *_, **__):
            note((name, trainer.current_epoch, trainer.global_step, "epoch" in name and ranks(trainer)))

        return record

    model = Model()
    model.net, model.drop = nn.Linear(1, 3), nn.Dropout()
    kinds, is_shared = choose.sample(TRAITS, choose.choice([1, 1, 2, 3])), choose.random() < 0.4
    traits = [kind(model, choose.random() < 0.5, is_shared) for kind in kinds]
    recorder = type("Recorder", (Callback,), {name: hook(name) for name in choose.sample(HOOKS, 7)})()
    accumulated = choose.choice([1, 1, 2, 3])
    settings = choose.choice([{"max_epochs": 3}, {"max_steps": 84 // accumulated}])
    settings |= choose.choice([{}, {"val_check_interval": 0.5}, {"limit_val_batches": 0}, {"limit_train_batches": 22}])
    settings |= {"accumulate_grad_batches": accumulated, "callbacks": [recorder, *traits], "num_nodes": machines}
    trainer = make_trainer(make_strategy(), 1, **settings)
    note(ranks(trainer))
    trainer.fit(model)
    batches = trainer.fit_loop.total_batch_idx + 1
    return seen, rates, [trait.name for trait in traits if not trait.is_right(trainer, batches)]


def _under_ddp(seeds):
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    os.environ.update(GROUP_RANK=os.environ["RANK"], LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
    return {seed: program(seed, lambda: "ddp") for seed in seeds}


def under_ddp(seeds):
    """Return for each seed the results of both workers."""
    found = real.run_workers(2, _under_ddp, seeds)
    return {seed: [its[seed] for its in found] for seed in seeds}


def _under_decgan_run(lab, seed, slow, is_late, data=None):
    """Return each worker's result and log, or None if the late worker is refused and told which flags would help."""
    for rank in range(2):
        script = partial(program, seed, DecentralizedGossipStrategy, STEP_SECONDS * (3 if rank == slow else 1))
        together = {"RANK": str(rank), "GROUP_RANK": str(rank), "WORLD_SIZE": "2"} | variables(min_workers=2)
        late = variables(data=data) if data else {}
        lab.run(script, join=lab.workers[0].machine if rank else None, variables=late if is_late else together)
        lab.wait(0.5)
    lab.finish()
    first, second = lab.workers
    if is_late and data is None and second.said("--data shared on all machines sends all"):
        assert first.has_succeeded
        assert second.error.code == 2
        return None
    assert all(worker.has_succeeded for worker in lab.workers)
    return [(worker.result, "\n".join(worker.log)) for worker in lab.workers]


def check(seed, expected):
    """Assert that a program is right or is told why not, and count how its three runs went."""
    assert not any(wrong for _, _, wrong in expected)
    for ((seen, _, wrong), _), (its_seen, _, _) in zip(
        simulate(_under_decgan_run, seed, None, False), expected, strict=True
    ):
        for found, under_ddp in zip(seen, its_seen, strict=True):
            assert found == under_ddp, f"{found} in the place of {under_ddp}"
        assert not wrong
    counts = Counter(["equal workers see what DDP's do"])
    for name, arguments in {"slow worker": (seed % 2, False), "joiner": (None, True)}.items():
        workers = simulate(_under_decgan_run, seed, *arguments)
        if workers is None:
            counts[f"{name}: needs --data shared"] += 1
            workers = simulate(_under_decgan_run, seed, *arguments, "shared")
        (_, first_rates, _), _ = workers[0]
        messages = []
        for (_, rates, wrong), log in workers:
            warnings = "".join(line for line in log.splitlines() if "[differs]" in line)
            assert all(attribute in warnings for attribute in wrong), f"{name}: {wrong}\n{log}"
            messages += wrong
            if any(rate != pytest.approx(first_rates.get(batch, rate)) for batch, rate in rates.items()):
                assert "has planned the learning rates" in log, f"{name}: other rates\n{log}"
                messages.append("rates")
        counts[f"{name}: {'differs, and is told why' if messages else 'right'}"] += 1
        counts[f"{name}: has skipped"] += any("[behind]" in log for _, log in workers)
    return +counts


def main(first, last):
    counts = Counter()
    chunks = (under_ddp(range(start, min(start + 20, last))) for start in range(first, last, 20))
    for seed, expected in (item for chunk in chunks for item in chunk.items()):
        try:
            counts += check(seed, expected)
        except (AssertionError, ValueError) as error:
            counts["FAILED"] += 1
            print(f"seed {seed}: {error}", flush=True)
        if seed % 20 == 19:
            print(f"at seed {seed}", flush=True)
    print(*(f"{count:4} {name}" for name, count in sorted(counts.items())), sep="\n")
    return bool(counts["FAILED"])


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
