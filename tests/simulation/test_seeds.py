"""Which workers draw alike: each way of seeding, at the start, after a return, after a join and after a resume."""

import os
import random
import time
from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.callbacks import OwnRandomNumbers
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

ALL = {"python", "numpy", "torch"}


def toss():
    return {"python": random.random(), "numpy": np.random.rand(), "torch": torch.rand(1).item()}


def seed(value, generators=ALL):
    for name, function in {"python": random.seed, "numpy": np.random.seed, "torch": torch.manual_seed}.items():
        if name in generators:
            function(value)
    toss()  # a hook may go on to draw


def in_hook(hook, choose, generators=ALL):
    return lambda: LambdaCallback(**{hook: lambda trainer, *_, **__: seed(choose(trainer), generators)})


def by_rank(trainer):
    return 7 + trainer.global_rank


def by_epoch_and_rank(trainer):
    return 1000 * trainer.current_epoch + trainer.global_rank


# Each way makes a callback, and names the generators that must then differ between all workers.
WAYS = {
    "one seed": (Callback, set()),
    "one seed for each epoch": (in_hook("on_train_epoch_start", lambda trainer: trainer.current_epoch), set()),
    "OwnRandomNumbers": (OwnRandomNumbers, ALL),
    "by rank in setup": (in_hook("setup", by_rank), ALL),
    "by rank in on_train_start": (in_hook("on_train_start", by_rank), ALL),
    "torch and NumPy by rank": (in_hook("on_train_start", by_rank, {"torch", "numpy"}), {"torch", "numpy"}),
    "by epoch and rank": (in_hook("on_train_epoch_start", by_epoch_and_rank), ALL),
}


def fit(way, drawn, loader, callbacks=(), checkpoint=None, strategy=(), **settings):
    """Train, and note in `drawn` what this worker draws at each step."""
    name = os.environ.get("NAME", os.environ["RANK"])

    def note(step):
        drawn[step][name] = toss()

    class Tosses(LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(2))

        def training_step(self, batch):
            time.sleep(0.2)
            note(self.global_step)
            return self.weight.sum() * batch.sum()

        def configure_optimizers(self):
            return torch.optim.SGD([self.weight], 0.001)

    seed_everything(7, verbose=False)
    make_callback, _ = WAYS[way]
    settings |= {"callbacks": [make_callback(), *callbacks], "enable_checkpointing": bool(callbacks)}
    trainer = make_trainer(DecentralizedGossipStrategy(**dict(strategy)), 1, **settings)
    trainer.fit(module := Tosses(), loader, ckpt_path=checkpoint)
    return module.weight.tolist()


def differing(drawn, *names):
    """Return the generators in which exactly these workers differ in each of their steps. They agree in the others."""
    steps = [by_worker for by_worker in drawn.values() if by_worker.keys() == {*names}]
    assert len(steps) >= 3
    counts = {name: {len({tosses[name] for tosses in step.values()}) for step in steps} for name in ALL}
    assert all(found in ({1}, {len(names)}) for found in counts.values()), counts
    return {name for name, found in counts.items() if found != {1}}


def notices(workers):
    return [line for worker in workers for line in worker.said("have the same seed")]


@pytest.mark.parametrize("way", WAYS)
@simulated
def test_workers_that_start_return_and_join_differ_as_the_script_has_seeded_them(lab, way):
    lab.separate_random_numbers()
    drawn, (_, expected) = defaultdict(dict), WAYS[way]

    def program(name):
        os.environ["NAME"] = name
        fit(way, drawn, DataLoader(torch.ones(1000)), strategy={"min_workers": 2}, max_steps=40)

    def wait_for(*names):
        lab.until(lambda: sum(by_worker.keys() == {*names} for by_worker in drawn.values()) > 5, 60)

    first = lab.run(partial(program, "first"))
    second = lab.run(partial(program, "second"), join=first.machine)
    wait_for("first", "second")
    first.kill()
    lab.wait(1)
    # This worker is told rank 1, with which the second one has seeded.
    back = lab.run(partial(program, "back"), first.machine, join=second.machine)
    wait_for("second", "back")
    late = [partial(program, name) for name in ("late", "later")]
    late = lab.run_several(late, join=second.machine, variables={"DECGAN_OPTIONS": '{"group_devices": true}'})
    lab.finish(300)
    assert all(worker.has_succeeded for worker in (second, back, *late))
    assert differing(drawn, "first", "second") == expected
    assert differing(drawn, "second", "back") == expected
    assert differing(drawn, "second", "back", "late", "later") == expected
    assert bool(notices([second, back, *late])) == (not expected)


class Stream(IterableDataset):
    def __iter__(self):
        for _ in range(4):
            yield sum(toss().values())


@pytest.mark.parametrize(
    ("way", "is_stream"),
    [
        *((way, False) for way in WAYS),
        ("one seed", True),
        ("OwnRandomNumbers", True),
        ("torch and NumPy by rank", True),
    ],
)
@simulated
def test_a_run_resumes_bit_for_bit_and_follows_a_new_way_of_seeding(lab, way, is_stream):
    lab.separate_random_numbers()
    machines, (_, expected) = [lab.network.add(), lab.network.add()], WAYS[way]

    # A list is resumed within an epoch, and a stream at the end of one.
    data, file, when = (
        (Stream(), "step=4.ckpt", {}) if is_stream else (torch.ones(8), "step=3.ckpt", {"every_n_train_steps": 3})
    )

    def run(way, folder, resumed=None):
        drawn = defaultdict(dict)

        def program():
            saver = ModelCheckpoint(lab.folder / folder, "{step}", save_top_k=-1, **when)
            path = resumed and lab.folder / resumed / file
            return fit(way, drawn, DataLoader(data), [saver], path, max_epochs=2, num_nodes=2)

        workers = lab.torchrun(program, machines)
        lab.finish()
        assert all(worker.has_succeeded for worker in workers)
        return drawn, workers[0].result

    whole, weights = run(way, "whole")
    resumed, resumed_weights = run(way, "resumed", "whole")
    assert (resumed, resumed_weights) == ({step: whole[step] for step in resumed}, weights)
    assert differing(whole, "0", "1") == expected
    if expected:
        run("one seed", "alike")
        changed, _ = run(way, "changed", "alike")
        if way == "by epoch and rank":  # it takes effect when an epoch begins
            del changed[3]
        assert differing(changed, "0", "1") == expected


@pytest.mark.parametrize(("generators", "library"), [(set(), "torch"), ({"torch"}, "NumPy")])
@simulated
def test_sites_with_their_own_data_are_told_once_which_generator_they_have_seeded_alike(lab, generators, library):
    lab.separate_random_numbers()
    WAYS["some"] = in_hook("on_train_start", by_rank, generators), generators
    settings = {"strategy": {"data": "own"}, "max_steps": 9, "num_nodes": 2}
    program = partial(fit, "some", defaultdict(dict), DataLoader(torch.ones(20)), **settings)
    workers = lab.torchrun(program, [lab.network.add(), lab.network.add()])
    lab.finish()
    (notice,) = notices(workers)
    assert f"from {library}" in notice
