"""The factor on learning rates, in closed form: with a constant gradient each step of Adam is its rate."""

# ruff: noqa: F811  # the fixture is imported
import copy
import logging
from contextlib import closing, contextmanager

import pytest
import torch
from lightning.pytorch.core.optimizer import LightningOptimizer
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from lightning_decgan import DecentralizedGANModule, DecentralizedGossipStrategy, OptimisticAdam, OptimisticSOAP
from lightning_decgan.gossip.optimizers.damping import Damping
from lightning_decgan.gossip.optimizers.lr_scale import RISING_STEPS
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.workers.weighting import Work, weigh
from lightning_decgan.optim import ExtraAdam, ExtraSGD
from tests.unit.scaled_optimizers import (
    RATE,
    adam,
    needs_decoupled_adam,
    worker,  # noqa: F401
)


class Unknown(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": RATE})
        self.weight = lambda: self.param_groups[0]["params"][0]  # leads to the model, so a stand-in does not get it

    def step(self, closure=None):
        self.weight().data -= self.param_groups[0]["lr"]


class Wrapper(torch.optim.Optimizer):
    """As SAM and Lookahead are written: it shares its groups with the optimizer inside."""

    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = adam(self.param_groups)

    def step(self, closure=None):
        self.inner.step()


@pytest.mark.parametrize(("workers", "factor"), [(1, 1), (2.25, 1.5), (4, 2), (16, 4), (64, 4)])
def test_a_step_of_adam_grows_with_the_root_of_the_workers_up_to_sixteen(worker, workers, factor):
    assert worker(adam, workers=workers).step() == factor


@pytest.mark.parametrize(
    "kind",
    [
        torch.optim.AdamW,
        pytest.param(
            lambda *a, **k: torch.optim.Adam(*a, **k, decoupled_weight_decay=True), marks=needs_decoupled_adam
        ),
    ],
)
def test_decoupled_weight_decay_does_not_grow(worker, kind):
    assert worker(lambda parameters: adam(parameters, kind, weight_decay=0.5)).step() == 2 + 0.5


def test_an_optimistic_step_keeps_its_decay_too(worker):
    one = worker(lambda parameters: adam(parameters, OptimisticAdam, weight_decay=0.5, decoupled_weight_decay=True))
    assert one.step() == 2 * (2 + 0.5)


@pytest.mark.parametrize("wrap", [lambda optimizer: optimizer, LightningOptimizer], ids=["plain", "wrapped"])
def test_an_extragradient_step_looks_as_far_ahead_as_it_moves(worker, wrap, caplog):
    one = worker(lambda parameters: adam(parameters, ExtraAdam), pace_factor=1.5)
    (weight,) = one.module
    weight.grad = torch.ones_like(weight)
    wrap(one.optimizer).extrapolate()
    assert (weight.item(), one.optimizer.param_groups[0]["lr"]) == (pytest.approx(1 - 3 * RATE, abs=1e-12), RATE)
    one.optimizer.step()
    assert weight.item() == pytest.approx(1 - 3 * RATE, abs=1e-12)
    assert "has trained before" not in caplog.text


def test_extragradient_steps_with_a_factor_still_solve_a_bilinear_game(worker):
    """On min_x max_y xy, a step of rate r shrinks x^2 + y^2 by 1 - r^2 + r^4. With a short look-ahead it grows."""
    one = worker(lambda parameters: ExtraSGD(parameters, 0.1), setting=3.0)
    x, y = one.module[0], torch.ones(1, dtype=torch.float64)
    one.optimizer.add_param_group({"params": [y], "maximize": True})
    for move in (one.optimizer.extrapolate, one.optimizer.step) * 10:
        x.grad, y.grad = y.clone(), x.detach().clone()
        move()
    assert (x**2 + y**2).item() == pytest.approx(2 * (1 - 0.3**2 + 0.3**4) ** 10, abs=1e-12)


def test_weight_decay_that_is_a_part_of_the_gradient_stays_as_it_is(worker):
    one = worker(lambda parameters: adam(parameters, weight_decay=0.5))
    one.step()
    assert one.optimizer.state[one.module[0]]["exp_avg"].item() == pytest.approx(0.1 * 1.5, abs=1e-12)


def test_the_program_sees_its_own_rate_in_the_closure_and_after_the_step(worker):
    one, seen = worker(lambda parameters: adam(parameters, torch.optim.AdamW, weight_decay=0.5)), []
    one.step(lambda: seen.append(one.optimizer.param_groups[0]["lr"]))
    assert (seen, one.optimizer.param_groups[0]["lr"], one.optimizer.param_groups[0]["weight_decay"]) == (
        [RATE],
        RATE,
        0.5,
    )


def sgd(parameters):
    return torch.optim.SGD(parameters, RATE)


@pytest.mark.parametrize(
    "clip",
    [
        lambda weights: clip_grad_norm_(iter(weights), 0.25),
        lambda weights: clip_grad_norm_(weights[0], max_norm=0.25),
        lambda weights: clip_grad_value_(parameters=weights, clip_value=0.25),
    ],
)
@pytest.mark.parametrize(("make", "setting", "limit"), [(sgd, None, 0.5), (sgd, 1.0, 0.25), (adam, None, 0.25)])
def test_the_limit_of_torchs_clipping_gets_the_factor_for_sgd(worker, clip, make, setting, limit):
    def clipped(weight):
        weight.grad = torch.ones_like(weight)
        clip([weight])
        return weight.grad.item()

    one = worker(make, setting)
    assert clipped(one.module[0]) == pytest.approx(limit, abs=1e-5)
    assert clipped(torch.nn.Parameter(torch.ones(1))) == pytest.approx(0.25, abs=1e-5)
    one.watch.close()
    assert clipped(one.module[0]) == pytest.approx(0.25, abs=1e-5)


def steps_after(clip, one, sizes):
    """Return SGD's steps, in rates, for gradients of these sizes that the program passes through `clip`."""
    (weight,), steps = one.module, []
    for size in sizes:
        before, weight.grad = weight.item(), None
        (size * weight).sum().backward()
        clip(weight)
        one.optimizer.step()
        one.begin_batch(number=one.watch.step.number + 1)
        steps.append((before - weight.item()) / RATE)
    return steps


def clip_by_hand(weight):
    weight.grad.data /= weight.grad.norm().clamp(min=1)


@pytest.mark.parametrize("loss_scale", [1, 1024])
def test_a_limit_that_the_program_applies_by_hand_is_found_by_its_effect(worker, loss_scale):
    def clip(weight):
        weight.grad /= loss_scale
        clip_by_hand(weight)

    sizes = [loss_scale * size for size in (3, 4, 5, 0.5, 3, 1.5, 7)]
    steps = steps_after(clip, worker(sgd, None), sizes)
    assert steps[2:4] + steps[5:] == pytest.approx([2, 0.5, 1.5, 2])


@pytest.mark.parametrize(
    ("clip", "sizes", "steps"),
    [
        (lambda weight: None, [3, 3, 3, 4], [3, 4]),
        (lambda weight: weight.grad.div_(4), [4, 4, 4, 8], [1, 2]),
        (lambda weight: clip_grad_norm_(weight, 1), [5, 6, 7, 8], [2, 2]),
    ],
    ids=["no clipping", "a mean of several batches", "torch's clipping has its factor already"],
)
def test_other_gradients_are_not_lengthened(worker, clip, sizes, steps):
    assert steps_after(clip, worker(sgd, None), sizes)[2:] == pytest.approx(steps, rel=1e-5)


def test_clipping_by_hand_resumes_with_its_factor(worker):
    first, second = worker(sgd, None), worker(sgd, None)
    steps_after(clip_by_hand, first, [3, 4, 5])
    second.watch.load_state_dict(first.watch.state_dict())
    assert steps_after(clip_by_hand, second, [6]) == pytest.approx([2])


def test_sgd_keeps_its_rate(worker):
    assert worker(sgd).step() == 1


def players(setting, module=None, stored=None, has_sites=False):
    """Return the factors on the steps of a program with two Adams, among sixteen workers.

    `stored` stands for a checkpoint: the optimizers read it, and the first one writes it.
    """
    module = module or torch.nn.ParameterList([torch.ones(1, dtype=torch.float64) for _ in range(2)])
    optimizers = [adam([weight]) for weight in module] if isinstance(module, torch.nn.ParameterList) else None
    optimizers = optimizers or module.configure_optimizers()
    with closing(Optimizers(module, optimizers.copy, setting)) as watch:
        watch.begin_batch(Step(number=RISING_STEPS, workers=16, has_sites=has_sites))
        stored = {} if stored is None else stored
        for optimizer in optimizers:
            optimizer.param_groups[0].update(stored)
        factors = [watch.scale.factors(optimizer)[0] for optimizer in optimizers]
        stored |= {key: value for key, value in optimizers[0].param_groups[0].items() if key.startswith("gossip_")}
        return factors


@pytest.mark.parametrize(("setting", "factors"), [(None, [2, 2]), ("auto", [4, 4]), ([1, "auto"], [1, 4]), (3, [3, 3])])
def test_several_optimizers_get_a_lower_power_unless_the_user_declares_more(setting, factors):
    assert players(setting) == factors


def test_several_optimizers_that_have_trained_with_the_full_factor_keep_it():
    assert players(None, stored={"gossip_lr_scale": "auto"}) == [4, 4]


def test_several_optimizers_keep_the_full_factor_that_a_resume_has_given_them():
    stored = {}
    factors = [players(setting, stored=stored) for setting in (None, None, "auto", None)]
    assert factors == [[2, 2], [2, 2], [4, 4], [4, 4]]


@pytest.mark.parametrize(("setting", "factors"), [(None, [1, 1]), ("auto", [4, 4])])
def test_several_optimizers_get_no_factor_between_sites_unless_the_user_declares_it(setting, factors):
    assert players(setting, has_sites=True) == factors


def test_a_list_of_factors_must_have_one_for_each_optimizer():
    with pytest.raises(ValueError, match=r"one factor for each of the 2 optimizers, found \[1.0\]"):
        players([1])


@pytest.mark.parametrize(("setting", "factors"), [(None, [1, 4]), ("auto", [4, 4])])
def test_the_gan_module_gives_soap_the_factor_only_on_the_generator(setting, factors):
    gan = DecentralizedGANModule(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1), latent_dim=2, optimizer=OptimisticSOAP)
    assert players(setting, gan) == factors


@pytest.mark.parametrize(("setting", "factors"), [(None, [1, 1]), ("auto", [4, 4])])
def test_the_gan_module_gives_adam_no_factor_unless_the_user_declares_it(setting, factors):
    gan = DecentralizedGANModule(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1), latent_dim=2)
    assert players(setting, gan) == factors


def test_one_optimizer_gets_the_fourth_root_and_the_log_names_the_word_for_more(worker, caplog):
    with caplog.at_level(logging.INFO):
        assert worker(adam, None, workers=16).step() == 2
    assert "not adversarial, slow_momentum=True (--slow-momentum) makes that 4" in caplog.text


@pytest.mark.parametrize(("beta", "factor"), [(0.5, 4), (0.9, 2)], ids=["on its own steps", "as slow momentum"])
def test_the_full_factor_of_an_earlier_default_stays_unless_it_has_to_be_declared(worker, beta, factor):
    one = worker(lambda weights: adam(weights, betas=(beta, 0.999)), None, workers=16)
    one.optimizer.param_groups[0].update(gossip_lr_scale="auto", gossip_lr_default=True)
    assert one.step() == factor


def train_on_noise(watch, common_share, steps):
    """Give all parameters gradients whose squares have this share in common; return the factor of the last step."""
    (optimizer,) = watch.all()
    for _ in range(steps):
        watch.begin_batch(Step(number=RISING_STEPS, workers=16, common_shares=watch.common_shares()))
        for place, weight in enumerate(optimizer.param_groups[0]["params"], start=1):
            noise = torch.randn(weight.shape)
            common = torch.randn(weight.shape, generator=torch.Generator().manual_seed(place))
            weight.grad = torch.empty_like(weight).copy_(common_share**0.5 * common + (1 - common_share) ** 0.5 * noise)
        optimizer.step()
    return watch.used_rates()["lr-Adam"] / RATE


@contextmanager
def sixteen_workers(setting=None):
    weights = nn.ParameterList(torch.zeros(8, 4, 2, 2).to(memory_format=torch.channels_last) for _ in range(32))
    with closing(Optimizers(weights, [adam(weights)].copy, setting)) as watch:
        yield watch


@pytest.mark.parametrize(
    ("setting", "common_share", "factor"), [(None, 0, 2), (None, 7 / 15, 2**0.5), (None, 1, 1), ("auto", 1, 4)]
)
def test_the_default_step_is_never_longer_than_ddps(setting, common_share, factor):
    """With the share r in common, DDP's step is 1 / √(r + (1 - r) / 16) times as long as the workers' mean step."""
    torch.manual_seed(0)
    with sixteen_workers(setting) as watch:
        assert train_on_noise(watch, common_share, 25) == pytest.approx(factor)


def test_the_measure_of_the_noise_resumes_within_its_period():
    with sixteen_workers() as first, sixteen_workers() as second:
        train_on_noise(first, 1, 3)
        second.load_state_dict(first.state_dict())
        assert train_on_noise(second, 0, 6) == 1


def test_an_unknown_optimizer_keeps_its_rate_and_the_log_says_so_once(worker, caplog):
    one = worker(Unknown)
    with caplog.at_level(logging.WARNING):
        assert [one.step(), one.step()] == [1, 1]
    assert [line.partition(" (")[0] for line in caplog.messages] == ["Unknown could not be tried on a dummy parameter"]


@pytest.mark.parametrize(("make", "setting"), [(Unknown, 3.0), (adam, 3.0), (adam, 1.0), (Wrapper, 3.0)])
def test_a_number_holds_for_every_optimizer(worker, make, setting):
    assert worker(make, setting).step() == setting


def test_an_adam_inside_a_wrapper_gets_each_factor_once(worker):
    assert worker(Wrapper, pace_factor=1.5).step() == 3


def test_an_optimizer_that_holds_nothing_of_the_module_is_left_alone(worker):
    one, latent = worker(adam, pace_factor=3.0), torch.zeros(1, dtype=torch.float64, requires_grad=True)
    latent.grad = torch.ones_like(latent)
    assert one.step(lambda: adam([latent]).step()) == 6
    assert latent.item() == pytest.approx(-RATE, abs=1e-12)


def test_the_log_tells_the_factor_and_tells_it_again_when_workers_have_come(worker, caplog):
    one = worker(adam, workers=1)
    with caplog.at_level(logging.INFO):
        for workers in (1, 2, 2, 2.1, 4, 4):
            one.begin_batch(workers=workers).step()
    assert [line.partition(";")[0] for line in caplog.messages] == [
        "the steps of Adam are scaled by 1.4, as DDP's batch would be 2 times as large",
        "the steps of Adam are scaled by 2, as DDP's batch would be 4 times as large",
    ]


@pytest.mark.parametrize(("first", "second", "factor"), [(None, None, 2**0.5), (1.0, None, 1), (1.0, "auto", 2)])
def test_a_resumed_optimizer_has_the_factor_only_if_it_began_with_it_or_the_user_asks(worker, first, second, factor):
    earlier = worker(adam, first)
    earlier.step()
    earlier.watch.close()
    for _ in range(2):  # and so on, in its own checkpoints
        resumed = worker(adam, second)
        resumed.optimizer.load_state_dict(copy.deepcopy(earlier.optimizer.state_dict()))
        assert resumed.step() == pytest.approx(factor)
        resumed.watch.close()
        earlier, second = resumed, None


@pytest.mark.parametrize(("setting", "factors"), [(None, [1.01, 1.25, 2]), ("auto", [1.03, 1.75, 4]), (3.0, [3] * 3)])
def test_the_factor_rises_in_the_first_hundred_steps_of_the_run_unless_it_is_a_number(worker, setting, factors):
    one = worker(adam, setting, workers=16)
    assert [one.begin_batch(number=number).step() for number in (0, 24, 100)] == factors


@pytest.mark.parametrize(
    ("saved_at", "stored", "resumed_at", "factor"),
    [(49, {}, 50, 1.51), (100, {}, 0, 2), (49, {"gossip_lr_scale": "auto"}, 50, 2)],
    ids=["while it rises", "by a loop that counts from zero", "from a release without the rise"],
)
def test_a_resumed_factor_does_not_fall_back(worker, saved_at, stored, resumed_at, factor):
    earlier, resumed = worker(adam).begin_batch(number=saved_at), worker(adam).begin_batch(number=resumed_at)
    earlier.step()
    earlier.optimizer.param_groups[0].update(stored)
    resumed.optimizer.load_state_dict(earlier.optimizer.state_dict())
    assert resumed.step() == factor


def test_adagrad_is_new_although_it_has_a_state(worker):
    assert worker(lambda parameters: torch.optim.Adagrad(parameters, RATE, eps=0.0)).step() == 2


def test_the_factor_for_a_very_slow_worker_is_limited():
    assert weigh({0: Work(0.01), 1: Work(10.0)})[1].factor == pytest.approx(8, rel=0.01)


def test_the_order_of_the_paper_has_no_factor_and_a_wrong_setting_is_named():
    assert DecentralizedGossipStrategy(overlap=False).settings.lr_scale == 1
    with pytest.raises(ValueError, match=r"lr_scale must be None, 'auto', a positive number or a list .* found 'off'"):
        DecentralizedGossipStrategy(lr_scale="off")
    with pytest.raises(ValueError, match="lr_scale must be"):
        DecentralizedGossipStrategy(lr_scale=0)


def scheduling(rule, rate=RATE):
    class Schedules(torch.optim.Adam):
        def step(self, closure=None):
            super().step(closure)
            for group in self.param_groups:
                group["lr"] = rule(group["lr"], int(self.state[group["params"][0]]["step"]))

    return lambda parameters: Schedules(parameters, copy.deepcopy(rate), eps=0.0)


OWN_SCHEDULES = {
    "decay": scheduling(lambda rate, step: 0.98 * rate),
    "to a floor": scheduling(lambda rate, step: max(0.9 * rate, 0.002)),
    "linear": scheduling(lambda rate, step: rate - 1e-5),
    "by the step": scheduling(lambda rate, step: RATE / step**0.5),
    "halved late": scheduling(lambda rate, step: rate / 2 if step == 30 else rate),
    "set late": scheduling(lambda rate, step: 0.003 if step == 30 else rate),
    "a tensor": scheduling(lambda rate, step: rate * 0.5 if step == 30 else rate, torch.tensor(RATE)),
}


@pytest.mark.parametrize("name", OWN_SCHEDULES)
def test_an_optimizers_own_change_of_its_rate_stays_and_its_steps_get_the_factor(worker, name):
    adam([torch.zeros(1)])  # from now on torch also reports the step of the base class
    alone, one = worker(OWN_SCHEDULES[name], 1.0), worker(OWN_SCHEDULES[name], 2**0.5)
    for _ in range(40):
        assert one.step(lambda: None) == pytest.approx(2**0.5 * alone.step())
        own, plain = (float(each.optimizer.param_groups[0]["lr"]) for each in (one, alone))
        assert own == pytest.approx(plain)


@pytest.mark.parametrize("make", [adam, Wrapper])
def test_the_reported_rate_is_the_one_that_the_step_has_used(worker, make):
    slow = worker(make, workers=4, pace_factor=3.0, damping=Damping(factor=0.25))
    moved = slow.step()
    assert moved == 2 * 3 * 0.25
    assert slow.watch.used_rates() == {"lr-Adam": pytest.approx(moved * RATE)}
