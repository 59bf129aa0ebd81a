"""Optimizers are treated by what they do to a stand-in parameter, whatever they are called."""

# ruff: noqa: F811

import logging
import os
import random
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import torch
import torch.distributed as dist
from omegaconf import ListConfig
from torch import nn, optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from lightning_decgan import Node
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.gossip.tensors.vector import FlatVector
from lightning_decgan.optim import ExtraAdam, OptimisticSGD, OptimisticSOAP
from tests.simulation.runners import run_workers
from tests.unit.scaled_optimizers import RATE, adam, needs_decoupled_adam, worker  # noqa: F401


class Signs(optim.Optimizer):
    """Steps by the sign of the gradient, or by the gradient itself."""

    def __init__(self, parameters, **settings):
        super().__init__(parameters, {"lr": RATE, "weight_decay": 0.0, "by_sign": True, "fixed": False} | settings)

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in group["params"]:
                self.move(weight, group)

    def move(self, weight, group):
        weight *= 1 - group["weight_decay"] * (RATE if group["fixed"] else group["lr"])
        weight -= group["lr"] * (weight.grad.sign() if group["by_sign"] else weight.grad)


class FromStart(Signs):
    """Moves towards its starting point minus the sum of its steps, as dual averaging does."""

    shape = staticmethod(lambda weight: weight.shape)

    def move(self, weight, group):
        state = self.state[weight]
        start = state.setdefault("start", weight.clone().view(self.shape(weight)))
        state["sum"] = state.get("sum", 0) + group["lr"] * weight.grad.sign()
        weight.lerp_(start.view_as(weight) - state["sum"], 0.5)


class HidesItsStart(FromStart):
    shape = staticmethod(lambda weight: (1, -1))


class PullsBack(optim.Optimizer):
    """Halves the way that another optimizer has gone in some steps."""

    def __init__(self, parameters, inner=adam, every=4):
        self.inner, self.every, self.steps = inner(parameters), every, 0
        super().__init__(self.inner.param_groups, {})

    @torch.no_grad()
    def step(self, closure=None):
        self.inner.step()
        self.steps += 1
        for weight in self.param_groups[0]["params"] if self.steps % self.every == 0 else ():
            self.state[weight]["slow"] = (self.state[weight].get("slow", weight) + weight) / 2
            weight.copy_(self.state[weight]["slow"])


@pytest.mark.parametrize(
    ("kinds", "step", "is_decoupled"),
    [
        ([optim.SGD, partial(optim.SGD, momentum=0.9), optim.ASGD, OptimisticSGD], "proportional", False),
        ([optim.Adam, optim.RAdam, optim.RMSprop, optim.Adagrad, optim.SparseAdam, ExtraAdam], "normalized", False),
        ([optim.AdamW, partial(optim.AdamW, fused=True), optim.Adafactor], "normalized", True),
        ([OptimisticSOAP], "normalized", False),
        ([partial(OptimisticSOAP, decoupled_weight_decay=True)], "normalized", True),
    ],
)
def test_well_known_optimizers_are_recognized(kinds, step, is_decoupled):
    for kind in kinds:
        (found,) = profiles(kind(nn.Linear(3, 2).parameters(), lr=1e-5))
        assert (found.step, bool(found.decay_names), found.failure) == (step, is_decoupled, ""), kind
        assert not found.starts_proportional, kind


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (optim.SGD, {}),
        (optim.SGD, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.1}),
        (optim.Adam, {}),
        (optim.Adam, {"betas": (0.0, 0.9), "eps": 1e-4, "amsgrad": True, "maximize": True, "weight_decay": 0.1}),
        pytest.param(optim.Adam, {"decoupled_weight_decay": True}, marks=needs_decoupled_adam),
        (optim.AdamW, {}),
        (optim.AdamW, {"betas": (0.5, 0.95), "eps": 1e-4, "fused": True, "weight_decay": 0.0}),
        (optim.RMSprop, {}),
        (optim.RMSprop, {"momentum": 0.9, "centered": True, "eps": 1e-4, "weight_decay": 0.1}),
    ],
)
def test_the_table_says_what_a_trial_finds(kind, settings):
    subclass = type("Tried", (kind,), {})
    (listed,), (tried,) = (profiles(each(nn.Linear(3, 2).parameters(), **settings)) for each in (kind, subclass))
    assert tried.state_names <= listed.state_names
    assert tried.kept == pytest.approx(listed.kept, abs=0.02)
    assert listed.is_adam == listed.has_known_moments == (kind in (optim.Adam, optim.AdamW))
    assert tried == replace(
        listed, state_names=tried.state_names, kept=tried.kept, is_adam=False, has_known_moments=False
    )


def test_an_adam_whose_epsilon_is_larger_than_the_gradients_acts_like_sgd():
    (found,) = profiles(optim.Adam(nn.Linear(3, 2).parameters(), eps=1.0))
    assert (found.step, found.is_adam) == ("proportional", True)


@pytest.mark.parametrize(("start", "setting", "warnings"), [(1.0, None, 1), (0.0, None, 0), (1.0, 1.0, 0)])
def test_a_factor_on_steps_that_are_normalized_only_later_is_reported(worker, caplog, start, setting, warnings):
    class RootMeanSquare(Signs):
        def move(self, weight, group):
            squares = self.state[weight].setdefault("squares", torch.full_like(weight, start))
            weight -= group["lr"] * weight.grad / squares.lerp_(weight.grad.square(), 0.1).sqrt()

    one = worker(RootMeanSquare, setting)
    for _ in range(3):
        one.step()
    assert caplog.text.count("RootMeanSquare acts like SGD at first") == warnings


@pytest.mark.parametrize("settings", [{}, {"fixed": True}, {"lr": torch.tensor(RATE, dtype=torch.float64)}])
def test_the_step_grows_and_the_decay_stays_whatever_the_name(worker, settings):
    assert worker(partial(type("SGD", (Signs,), {}), weight_decay=0.5, **settings)).step() == 2 + 0.5


class Shrinks(Signs):
    """Has a decoupled decay in the setting `shrink`, in an attribute, or in the product of both."""

    def __init__(self, parameters, attribute=1.0, **settings):
        super().__init__(parameters, **settings)
        self.attribute = attribute

    def move(self, weight, group):
        weight *= 1 - group["lr"] * group.get("shrink", 1.0) * self.attribute
        super().move(weight, group)


@pytest.mark.parametrize(
    ("make", "step"),
    [
        (partial(Shrinks, shrink=0.5), 2 + 0.5),
        (lambda weights: Shrinks([{"params": weights, "shrink": 0.01}], shrink=0.0), 2 + 0.01),
        (partial(Shrinks, attribute=0.5), 1 + 0.5),
    ],
    ids=["a setting", "of one group", "an attribute"],
)
def test_a_decay_under_another_name_stays_or_there_is_no_factor(worker, make, step):
    assert worker(make).step() == step


def test_each_group_has_its_own_factor(worker):
    mixed = Signs([{"params": [torch.ones(2)], "by_sign": by_sign} for by_sign in (True, False)])
    assert worker(adam).watch.scale.factors(mixed) == [2, 1]


@pytest.mark.parametrize(
    "make", [FromStart, PullsBack, partial(PullsBack, inner=FromStart), partial(PullsBack, every=28)]
)
def test_an_increment_survives_an_optimizer_that_returns_to_earlier_weights(worker, make):
    def end(increment):
        one = worker(make)
        vector = FlatVector(one.module.named_parameters())
        vector.copies, buffer = one.watch.copies, vector.new_buffer()
        for step in range(60):
            one.step()
            one.watch.look_for_copies()
            buffer.views[0].fill_(increment * (step == 41))
            vector.add_(buffer)
        return one.module[0].item()

    assert end(0.25) - end(0.0) == pytest.approx(0.25, abs=1e-12)


class Constrains(HidesItsStart):
    constrains_weights = True


class MakesMastersLate(Signs):
    def move(self, weight, group):
        master = vars(self).setdefault("masters", {}).setdefault(weight, weight.clone())
        weight.copy_(master.sub_(weight.grad.sign(), alpha=group["lr"]))


def steps_until_refused(kind, settings):
    layer = nn.Linear(2, 2)
    node = Node(layer, [optimizer := kind(layer.parameters())], **settings)
    for step in range(4):
        layer(torch.ones(2)).sum().backward()
        try:
            if step:
                optimizer.step()
            node.step()
        except RuntimeError as error:
            return step, str(error)
    node.close()
    return None


def test_an_optimizer_that_loses_increments_is_refused_after_its_first_step():
    for step, error in run_workers(2, steps_until_refused, HidesItsStart, {}):
        assert step == 1
        assert "HidesItsStart keeps only 0% of what gossip adds" in error
        assert "optimizer.state[parameter]" in error


@pytest.mark.parametrize(
    ("kind", "settings"), [(HidesItsStart, {"group_devices": True}), (Constrains, {}), (MakesMastersLate, {})]
)
def test_an_optimizer_is_not_refused_if_no_increment_is_lost_or_it_declares_why(kind, settings):
    assert run_workers(2, steps_until_refused, kind, settings) == [None, None]


def test_a_trial_leaves_no_trace():
    class Noisy(Signs):
        def move(self, weight, group):
            self.seen.append(random.random() + torch.rand(()))
            super().move(weight, group)

    optimizer = Noisy([weight := torch.ones(3)])
    optimizer.seen = seen = []
    optim.lr_scheduler.LambdaLR(optimizer, lambda _: 0.0)
    optimizer.register_step_pre_hook(lambda *_: seen.append("own hook"))
    before = random.getstate(), torch.get_rng_state().tolist(), optimizer.state_dict()
    with register_optimizer_step_post_hook(lambda *_: seen.append("global hook")):
        assert profiles(optimizer)[0].step == "normalized"
    assert (random.getstate(), torch.get_rng_state().tolist(), optimizer.state_dict()) == before
    assert (seen, weight.tolist()) == ([], [1, 1, 1])


COUNTS = []


def test_a_trial_changes_no_variable_and_no_file_of_the_program(tmp_path, capfd, caplog):
    calls, kept = [], tmp_path / "kept.txt"
    kept.write_text("as it was")

    class Busy(Signs):
        steps = 0

        def step(self, closure=None):
            super().step(closure)
            Busy.steps += 1
            calls.append(1)
            COUNTS.append(1)
            print("a step", file=log, flush=True)
            os.write(2, b"a step")
            logging.getLogger("program").error("a step")
            kept.write_text("overwritten")
            torch.save({}, tmp_path / "saved.pt")

    with (tmp_path / "log.txt").open("w") as log:
        (found,) = profiles(Busy([torch.ones(3)]))
    assert (found.step, found.failure) == ("normalized", "")
    assert (Busy.steps, calls, COUNTS, caplog.messages, *capfd.readouterr()) == (0, [], [], [], "", "")
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"kept.txt": "as it was", "log.txt": ""}


@pytest.mark.parametrize("trouble", ["it deletes a file", "it writes to shared memory", "there is no fork"])
def test_an_optimizer_that_cannot_be_tried_without_a_trace_is_treated_like_its_base(tmp_path, monkeypatch, trouble):
    (kept := tmp_path / "kept.txt").touch()
    counter = torch.zeros(1).share_memory_()

    class Troubling(optim.AdamW):
        def step(self, closure=None):
            super().step(closure)
            if trouble == "it deletes a file":
                kept.unlink()
            else:
                counter.add_(1)

    if trouble == "there is no fork":
        monkeypatch.delattr(os, "fork")
    (found,) = profiles(Troubling([torch.ones(3)]))
    assert (found.step, bool(found.decay_names), bool(found.failure)) == ("normalized", True, True)
    assert (kept.exists(), counter.item()) == (True, 0)


def test_states_of_a_tensor_subclass_are_not_read(worker):
    class Packed(torch.Tensor):
        def data_ptr(self):
            raise NotImplementedError

    one = worker(Signs)
    one.step()
    one.optimizer.state[one.module[0]]["moment"] = torch.ones(1).as_subclass(Packed)
    one.watch.look_for_copies()
    assert not any(one.watch.copies)


class Sharded(Signs):
    """Each rank steps its share of the rows."""

    place = None

    def move(self, weight, group):
        rank, size = self.place or (dist.get_rank(), dist.get_world_size())
        own = (weight - group["lr"] * weight.grad.sign()).chunk(size)[rank]
        if group["fixed"]:
            dist.all_gather_into_tensor(weight, own)
        else:
            dist.all_gather([*weight.chunk(size)], own)


def train_sharded(remembers_its_rank, into_one_tensor):
    module = nn.ParameterList([torch.zeros(2, 1)])
    optimizer = Sharded(module.parameters(), fixed=into_one_tensor)
    with Node(module, [optimizer], lr_scale="auto") as node:
        optimizer.place = (node.rank, 2) if remembers_its_rank else None
        for _ in range(10):
            module[0].grad = torch.full((2, 1), -float(dist.get_rank()))
            try:
                optimizer.step()
            except ValueError as error:
                return str(error)
            node.step()
    return module[0].flatten().tolist()


@pytest.mark.processes
@pytest.mark.parametrize("into_one_tensor", [False, True])
def test_a_sharded_optimizer_trains_all_rows_on_the_data_of_all_workers_or_is_refused(into_one_tensor):
    distance = sum(RATE * (1 + (2**0.5 - 1) * step / 100) for step in range(1, 11))
    assert run_workers(2, train_sharded, False, into_one_tensor) == [pytest.approx([distance / 2] * 2)] * 2
    assert all("Sharded shards its step" in text for text in run_workers(2, train_sharded, True, into_one_tensor))


def test_equal_optimizers_with_a_scheduler_each_are_tried_once(monkeypatch):
    class Counted(Signs):
        pass

    monkeypatch.setattr(os, "fork", fork := Mock(wraps=os.fork))
    for layer in (nn.Linear(2, 2) for _ in range(3)):
        profiles(optim.lr_scheduler.StepLR(Counted(layer.parameters()), 1).optimizer)
    assert fork.call_count == 1


@pytest.mark.parametrize("pair", [tuple, list, ListConfig])
def test_optimizers_that_differ_only_in_a_pair_of_numbers_are_each_tried(pair):
    class Blended(Signs):
        """As with QHAdam, the second of `nus` decides whether the steps are normalized."""

        def step(self, closure=None):
            self.param_groups[0]["by_sign"] = self.param_groups[0]["nus"][1] > 0
            super().step(closure)

    optimizers = [Blended(nn.Linear(2, 2).parameters(), nus=pair([1.0, nu])) for nu in (1.0, 0.0)]
    assert [profiles(each)[0].step for each in optimizers] == ["normalized", "proportional"]
