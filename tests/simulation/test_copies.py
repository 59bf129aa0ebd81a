"""What a joining worker is sent, how exact it is, and what happens when the transfer breaks."""

import copy
import errno
import itertools
import math
import re
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.gossip.averaging import consensus
from lightning_decgan.optim import OptimisticAdam, OptimisticSOAP
from lightning_decgan.peers.transport.link import Link
from lightning_decgan.strategy.checkpoints import sending
from lightning_decgan.utils.local_state import LOCAL_KEY
from tests.distributed.models import make_trainer
from tests.simulation import network
from tests.simulation.runners import simulated

SIDE, RATE = 400, 1e-4
NUMBERS = SIDE * SIDE


class UnknownAdam(torch.optim.Adam):
    """Stands for an optimizer from another package."""


class Tuner(LightningModule):
    """Has a trained weight, its moving average, and a frozen network. Each step moves the weight along `way`."""

    rate = RATE
    own_attributes = ("initial", "way")  # they have the shape of the weight, so they would be sent as copies of it

    def __init__(self, lab, join=None, mbit=1.0, seed=0, optimizer=torch.optim.Adam, has_trainer=False, **settings):
        super().__init__()

        def draw(seed):
            return torch.randn(SIDE, SIDE, generator=torch.Generator().manual_seed(seed))

        self.weight = torch.nn.Parameter(0.05 * draw(seed))
        self.average, self.frozen = (torch.nn.Parameter(each, False) for each in (0.05 * draw(seed), draw(10)))
        self.register_buffer("table", draw(11))
        self.initial, self.way = 0.05 * draw(seed), torch.outer(*draw(12)[:2])
        self.optimizer = optimizer([self.weight], lr=self.rate)
        self.configure_optimizers = lambda: self.optimizer
        self.notes = lambda notes={}: notes  # hidden in a function, as they are no state of the program
        self.machine = lab.network.add(mbit=mbit)
        worker = lab.run(lambda: self.fit(has_trainer, settings), self.machine, join and join.machine)
        self.worker = lambda: worker

    def fit(self, has_trainer, settings):
        if has_trainer:
            trainer = make_trainer(DecentralizedGossipStrategy(pace="own", **settings), 1, max_steps=1000)
            trainer.fit(self, DataLoader(torch.zeros(5000)))
        node = self.notes()["node"] = Node(self, [self.optimizer], pace="own", data="shared", **settings)
        while node.progress < 1000:
            self.optimizer.zero_grad()
            self.training_step().backward()
            self.optimizer.step()
            node.step()

    @property
    def node(self):
        return self.notes().get("node") or self.trainer.strategy

    def state(self):
        return copy.deepcopy(self.state_dict() | self.optimizer.state.get(self.weight, {}))

    def training_step(self, *_):
        if "first" not in self.notes():
            self.notes()["first"] = self.state()
        time.sleep(0.5)
        self.average.data.lerp_(self.weight.data, 0.1)
        return -(self.weight * self.way).sum()

    def steps_in_weights(self):
        return float(((self.weight.data - self.initial) * self.way.sign()).mean() / self.rate)


def count_sent_bytes(lab):
    """Return the bytes of files that each machine sends from now on."""
    sent, finish = Counter(), Link._finish

    def count(link, lane):
        message = link._outgoing[lane][0]
        sent[lab.kernel.process.machine] += message.done_bytes * (lane.name == "BULK")
        finish(link, lane)

    Link._finish = count
    return sent


def begin(lab, **program):
    """Return a first worker, its states whenever it is copied, and `count_sent_bytes`."""
    first, copied, sent = Tuner(lab, **program), [], count_sent_bytes(lab)
    lab.wait(5)
    make_copy = first.node.engine._parts.training.copy
    first.node.engine._parts.training.copy = lambda: copied.append(first.state()) or make_copy()
    return first, copied, sent


def first_state(lab, tuner):
    lab.until(lambda: "first" in tuner.notes(), 120)
    return tuner.notes()["first"]


def assert_is_rounded(got, state, initial, *names):
    """There are 63 levels, from the largest difference from the initial weights to its negative."""
    for name in names:
        largest = (state[name] - initial.bfloat16()).abs().max()
        assert (got[name] - state[name]).abs().max() < min(1.01 * largest / 62, RATE)


@pytest.mark.parametrize("program", [{}, {"optimizer": OptimisticAdam}, {"has_trainer": True}], ids=str)
@simulated
def test_a_slow_line_carries_under_six_bits_for_each_number_that_training_changes(lab, program):
    first, copied, sent = begin(lab, **program)
    friend = Tuner(lab, first, **program)
    got, (state,) = first_state(lab, friend), copied
    assert 1.2 < sent[first.machine] / NUMBERS < 1.4
    assert all(torch.equal(got[name], state[name]) for name in ("frozen", "table", "step"))
    assert_is_rounded(got, state, first.initial, "weight", "average")
    assert torch.allclose(got["exp_avg_sq"], state["exp_avg_sq"], rtol=1e-3, atol=0)
    assert friend.node.engine._parts.freshness.is_stale
    assert friend.node.engine.clock.furthest.steps >= first.node.engine.steps - 1


@pytest.mark.parametrize(("has_trainer", "mbit"), [(False, 1.0), (True, 1.0), (True, 1000.0)])
@simulated
def test_no_copy_has_the_bases_or_moments_of_soap(lab, has_trainer, mbit):
    program = {"optimizer": OptimisticSOAP, "has_trainer": has_trainer, "mbit": mbit}
    first, copied, sent = begin(lab, **program)
    got, (state,) = first_state(lab, Tuner(lab, first, **program)), copied
    assert sent[first.machine] / NUMBERS < (1.7 if mbit == 1 else 12.1), "a weight, its average and the last update"
    assert (LOCAL_KEY in state, LOCAL_KEY in got, "previous_update" in got) == (True, False, True)


@simulated
def test_an_early_copy_is_small_although_the_average_moves_only_every_few_steps(lab):
    def training_step(self):
        self.notes().setdefault("first", None)
        time.sleep(1.0)
        if self.node.progress % 5 == 0:
            self.average.data.lerp_(self.weight.data + RATE, 0.1)
        return -(self.weight * self.way).sum()

    Tuner.training_step = training_step
    first, _, sent = begin(lab)
    lab.wait(4)
    first_state(lab, Tuner(lab, first))
    assert sent[first.machine] < 1.8 * NUMBERS


@simulated
def test_a_copy_is_small_right_after_a_mean_too(lab):
    consensus.WORTH_ASKING_BYTES = 100 * NUMBERS  # so that one worker takes a mean as several would
    Tuner.on_train_batch_end = lambda self, *_: self.trainer.world_size == 1 and self.node.engine.take_average()
    first, _, sent = begin(lab, has_trainer=True)
    first_state(lab, Tuner(lab, first, has_trainer=True))
    assert sent[first.machine] < 1.8 * NUMBERS


@simulated
def test_a_single_worker_saves_a_large_model_without_copying_it(lab):
    found = []

    def save(self, *_):
        self.trainer.save_checkpoint("own.ckpt")
        saved = torch.load("own.ckpt", weights_only=True)["state_dict"]
        found.append((len(self.node.engine.consensus.means), torch.equal(saved["weight"], self.weight)))

    Tuner.on_train_batch_end = save
    Tuner(lab, has_trainer=True)
    lab.until(lambda: len(found) > 1)
    assert found[:2] == [(0, True)] * 2


@pytest.mark.parametrize("program", [{"mbit": 100}, {"compression": "int8"}, {"optimizer": UnknownAdam}], ids=str)
@simulated
def test_what_must_be_exact_is_exact(lab, program):
    first, copied, sent = begin(lab, **program)
    got, (state,) = first_state(lab, Tuner(lab, first, **program)), copied
    assert [name for name in state if not torch.equal(got[name], state[name])] == ["average"] * ("optimizer" in program)
    assert sent[first.machine] < 16.1 * NUMBERS


@simulated
def test_a_newcomer_gets_the_initial_weights_and_the_frozen_tensors_that_it_lacks(lab):
    first, copied, sent = begin(lab)
    first.frozen.data.mul_(2)
    first.table.copy_(0.05 * torch.randn(SIDE, SIDE, generator=torch.Generator().manual_seed(1)))  # the friend's weight
    lab.wait(4)
    friend = Tuner(lab, first, seed=1)
    got, (state,) = first_state(lab, friend), copied
    assert all(torch.equal(got[name], state[name]) for name in ("frozen", "table"))
    assert_is_rounded(got, state, first.initial, "weight")
    assert friend.node.engine._parts.exchanges.origin.digest() == first.node.engine._parts.exchanges.origin.digest()
    assert sent[first.machine] < (1.6 + 2 + 4.2 + 1 / 8) * NUMBERS


@pytest.mark.parametrize("seconds", [0, 25])
@simulated
def test_a_copy_goes_on_where_it_broke_and_both_ends_tell_its_progress(lab, seconds):
    network.WINDOW_BYTES = 1 << 14  # a break loses what the kernel holds, which should be little against a copy
    first, copied, sent = begin(lab, compression="int8")
    friend = Tuner(lab, first, compression="int8")
    lab.until(lambda: sent[first.machine] > 0.8 * 16 * NUMBERS)
    lab.network.cut([friend.machine], seconds)
    lab.network.reset(friend.machine)
    got, (state,) = first_state(lab, friend), copied
    assert all(torch.equal(got[name], state[name]) for name in state)
    assert sent[first.machine] < 1.1 * 16 * NUMBERS
    for verb in ("sending", "receiving"):
        lines = [line for line in lab.story if re.search(rf"{verb} a copy .* of 2.6 MB, (\d+ \w+ left|stalled)", line)]
        times = [float(line.split()[0]) for line in lines]
        assert times[-1] - times[0] > 14 + seconds
        assert max(after - before for before, after in itertools.pairwise(times)) < 5


@pytest.mark.parametrize("one_dies", [False, True])
@simulated
def test_newcomers_pass_one_copy_on_to_each_other(lab, one_dies):
    first, copied, sent = begin(lab, compression="int8")
    friends = []
    for seed in (1, 2, 3):
        friends.append(Tuner(lab, first, seed=seed, compression="int8"))
        lab.wait(1)
    if one_dies:
        lab.until(lambda: sent[friends[1].machine] > 8 * NUMBERS)
        friends.pop(1).worker().kill()
    assert all(torch.equal(first_state(lab, friend)["weight"], copied[0]["weight"]) for friend in friends)
    assert sent[first.machine] / (16 * NUMBERS) == pytest.approx(1.5 if one_dies else 1, abs=0.1)


@simulated
def test_a_newcomer_whose_source_dies_copies_from_another_worker(lab):
    first, _, sent = begin(lab)
    first_state(lab, second := Tuner(lab, first))
    sent.clear()
    third = Tuner(lab, first)
    lab.until(lambda: sent[first.machine])
    first.worker().kill()
    assert first_state(lab, third)["step"] > 10
    assert sent[second.machine] > NUMBERS


@pytest.mark.parametrize("has_trainer", [False, True])
@simulated
def test_gossip_catches_a_sleeper_up_and_the_other_loses_nothing(lab, has_trainer):
    program = {"mbit": 0.3, "has_trainer": has_trainer, "lr_scale": 1}
    Tuner.rate = 1e-6  # the missed steps are less than bfloat16 resolves
    first, _, sent = begin(lab, **program)
    first_state(lab, friend := Tuner(lab, first, **program))
    lab.until(lambda: not friend.node.engine._parts.freshness.is_stale)
    sent.clear()
    lab.suspend(friend.machine, 25)
    first.node.engine._parts.peers.mesh.later(5, lambda: first.optimizer.param_groups[0].update(eps=1e-9))
    lab.until(lambda: friend.node.engine._parts.freshness.is_stale)
    lost_before = first.node.engine.steps - first.steps_in_weights()
    lab.until(lambda: not friend.node.engine._parts.freshness.is_stale, 60)
    steps_ahead = friend.node.engine.steps - first.node.engine.steps  # each trains at its own pace
    assert friend.steps_in_weights() == pytest.approx(first.steps_in_weights() + steps_ahead, abs=1)
    lab.wait(10)
    assert first.node.engine.steps - first.steps_in_weights() < lost_before + 1
    assert sent[first.machine] < NUMBERS / 10
    assert friend.optimizer.param_groups[0]["eps"] == 1e-9


def as_run(node):
    """Return what sending a checkpoint needs of a Trainer's `Run`."""
    engine, connection = node.engine, node.engine.connection
    run = SimpleNamespace(
        worker=node.rank, connection=connection, sites=connection.sites, settings=engine._parts.settings
    )
    run.world, run.collectives, run.directory = connection.world, connection.collectives, connection.directory
    run.is_connected = True
    run.module = torch.nn.Identity()
    run.trainer = SimpleNamespace(strategy=DecentralizedGossipStrategy())
    run.gather_values = lambda value, what: [*connection.collectives.gather_values(what, value).values()]
    return run


@simulated
def test_a_checkpoint_reaches_a_machine_that_lacks_it_in_spite_of_a_break(lab):
    content = lab.random.randbytes(6_000_000)
    (lab.folder / "0.ckpt").write_bytes(content)

    def load():
        node = Node(torch.nn.Linear(1, 1), [], data="shared")  # else the file would be read and filtered
        with sending.local_copy(f"{node.rank}.ckpt", as_run(node)) as file:
            return Path(file).read_bytes()

    sent = count_sent_bytes(lab)
    first, second = lab.torchrun(load, [lab.network.add(mbit=5), lab.network.add()])
    lab.until(lambda: sent[first.machine] > 0.8 * len(content))
    lab.network.reset(second.machine)
    lab.finish(10)
    assert second.result == content
    assert sent[first.machine] < 1.1 * len(content)
    assert first.said("of 6.0 MB, ")
    assert second.said("of 6.0 MB, ")


@simulated
def test_a_checkpoint_that_its_machine_cannot_read_is_a_warning_and_leaves_nobody_waiting(lab):
    def unreadable(*_):
        raise OSError(errno.EIO, "Input/output error")

    def fetch():
        node = Node(torch.nn.Linear(1, 1), [], data="shared")
        return sending.ensure_local(f"{node.rank}.ckpt", as_run(node), math.inf)

    (lab.folder / "0.ckpt").write_bytes(b"weights")
    sending._offer = unreadable
    first, second = lab.torchrun(fetch, [lab.network.add(), lab.network.add()])
    lab.finish(10)
    assert (first.result, second.result) == (0, 0)
    assert second.said(f"1.ckpt stays with {first.machine.address} (worker 0): that machine could not read or copy it")
