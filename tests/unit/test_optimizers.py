"""Every optimizer against its equations in NumPy, games against closed forms, and the known mistakes of others."""

import cmath
import copy
import io
import itertools
import math
import pickle
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from lightning.pytorch.core.optimizer import LightningOptimizer
from omegaconf import OmegaConf
from torch import Tensor
from torch.nn import Parameter
from torch.utils._pytree import tree_leaves

from lightning_decgan.optim import (
    ExtraAdam,
    ExtraSGD,
    OptimisticAdam,
    OptimisticOptimizer,
    OptimisticSGD,
    OptimisticSOAP,
    get_optimizer,
)
from tests.unit.scaled_optimizers import needs_decoupled_adam

SHAPES = [(3, 2), (4,), ()]
SGD: dict[str, dict[str, Any]] = {
    "plain": {},
    "maximize": {"maximize": True},
    "weight decay": {"weight_decay": 0.1},
    "momentum": {"momentum": 0.6},
    "dampening": {"momentum": 0.6, "dampening": 0.3},
    "nesterov": {"momentum": 0.6, "nesterov": True, "weight_decay": 0.1, "maximize": True},
}
ADAM: dict[str, dict[str, Any]] = {
    "plain": {},
    "short memory": {"betas": (0.0, 0.9), "eps": 1e-3},
    "amsgrad": {"amsgrad": True, "betas": (0.5, 0.7)},
    "weight decay": {"weight_decay": 0.1},
    "everything": {
        **{"weight_decay": 0.1, "decoupled_weight_decay": True, "amsgrad": True, "maximize": True, "betas": (0.5, 0.7)}
    },
}
SETTINGS: dict[str, tuple[type[OptimisticOptimizer], dict[str, Any]]] = {
    **{f"{cls.__name__} {name}": (cls, options) for cls in (OptimisticSGD, ExtraSGD) for name, options in SGD.items()},
    **{
        f"{cls.__name__} {name}{' unfused' * (not fused)}": (cls, {**options, "fused": fused})
        for cls in (OptimisticAdam, ExtraAdam)
        for name, options in ADAM.items()
        for fused in (True, False)
    },
}
WITH_EQUATIONS = [*SETTINGS]  # SOAP's are in test_soap.py
SETTINGS |= {
    "OptimisticSOAP plain": (OptimisticSOAP, {}),
    "OptimisticSOAP momentum": (OptimisticSOAP, {"betas": (0.5, 0.9), "weight_decay": 0.1, "refresh_every_steps": 2}),
}
every_setting = pytest.mark.parametrize("name", SETTINGS)
each_optimizer = pytest.mark.parametrize("make", [OptimisticSGD, OptimisticAdam, OptimisticSOAP])
lists_or_loop = pytest.mark.parametrize("foreach", [False, True], ids=["loop", "lists"])


# --- the rules, written a second time, in NumPy ------------------------------------------------------------------


def start() -> list[np.ndarray]:
    rng = np.random.default_rng(7)
    return [rng.normal(size=shape) for shape in SHAPES]


def parameters(dtype: torch.dtype = torch.float64) -> list[Parameter]:
    return [Parameter(torch.tensor(value, dtype=dtype)) for value in start()]


def objective(params: list[Any], step: int) -> Tensor:
    """Changes from step to step, so that no update is like the one before."""
    return sum(((1 + i) * (p - 0.3 * step) ** 2 / 50 + torch.sin(2 * p + step)).sum() for i, p in enumerate(params))


def gradient(value: np.ndarray, index: int, step: int) -> np.ndarray:
    return 2 * (1 + index) * (value - 0.3 * step) / 50 + 2 * np.cos(2 * value + step)


def learning_rate(step: int) -> float:
    return 0.05 / (1 + 0.3 * (step % 7))


def sgd_update(state: dict[str, Any], g: np.ndarray, z: np.ndarray, lr: float, options: dict[str, Any]) -> np.ndarray:
    mu = options.get("momentum", 0.0)
    g = (-g if options.get("maximize") else g) + options.get("weight_decay", 0.0) * z
    state["b"] = mu * state["b"] + (1 - options.get("dampening", 0.0)) * g if "b" in state else g
    return lr * (g + mu * state["b"] if options.get("nesterov") else state["b"])


def adam_update(state: dict[str, Any], g: np.ndarray, z: np.ndarray, lr: float, options: dict[str, Any]) -> np.ndarray:
    (beta1, beta2), decay = options.get("betas", (0.9, 0.999)), options.get("weight_decay", 0.0)
    g = -g if options.get("maximize") else g
    if not options.get("decoupled_weight_decay"):
        g, decay = g + decay * z, 0.0
    state["k"] = k = state.get("k", 0) + 1
    state["m"] = beta1 * state.get("m", 0.0) + (1 - beta1) * g
    state["v"] = beta2 * state.get("v", 0.0) + (1 - beta2) * g**2
    state["largest"] = np.maximum(state.get("largest", 0.0), state["v"])
    v = state["largest"] if options.get("amsgrad") else state["v"]
    return lr * (state["m"] / (1 - beta1**k) / (np.sqrt(v / (1 - beta2**k)) + options.get("eps", 1e-8)) + decay * z)


def reference(name: str, steps: int) -> Iterator[list[tuple[np.ndarray, np.ndarray]]]:
    """The live point and the anchor of each parameter after each step."""
    cls, options = SETTINGS[name]
    update = sgd_update if issubclass(cls, OptimisticSGD) else adam_update
    anchors, last, states = start(), [np.zeros(shape) for shape in SHAPES], [dict[str, Any]() for _ in SHAPES]
    for k in range(steps):
        for i, (state, x) in enumerate(zip(states, anchors, strict=True)):
            if cls in (ExtraSGD, ExtraAdam):
                z = x - update(state, gradient(x, i, k), x, learning_rate(k), options)
                anchors[i] = x - update(state, gradient(z, i, k), z, learning_rate(k), options)
            else:
                z = x - last[i]
                last[i] = update(state, gradient(z, i, k), z, learning_rate(k), options)
                anchors[i] = x - last[i]
        yield [(x - u, x) for x, u in zip(anchors, last, strict=True)]


def train(optimizer: Any, params: list[Parameter], steps: range) -> None:
    for k in steps:
        for group in optimizer.param_groups:
            group["lr"] = learning_rate(k)
        for move in ("extrapolate", "step") if hasattr(optimizer, "extrapolate") else ("step",):
            optimizer.zero_grad()
            objective(params, k).backward()
            getattr(optimizer, move)()


def anchor(optimizer: OptimisticOptimizer, parameter: Parameter) -> Tensor:
    ahead = optimizer.anchor_offset(parameter)
    return parameter.detach() if ahead is None else parameter.detach() + ahead


def tensors_in(state: Any) -> list[Tensor]:
    return [torch.as_tensor(leaf) for leaf in tree_leaves(state) if leaf is not None]


def same(these: Any, those: Any) -> bool:
    return all(torch.equal(a, b) for a, b in zip(these, those, strict=True))


@lists_or_loop
@pytest.mark.parametrize("name", WITH_EQUATIONS)
def test_every_step_is_that_of_the_equations(name: str, foreach: bool) -> None:
    params = parameters()
    cls, options = SETTINGS[name]
    optimizer = cls(params, lr=123.0, foreach=foreach, **options)
    assert same([anchor(optimizer, p) for p in params], params)
    found = []
    for k in range(30):
        train(optimizer, params, range(k, k + 1))
        found.append(np.concatenate([(p.detach().numpy(), anchor(optimizer, p).numpy()) for p in params], axis=None))
    expected = [np.concatenate(points, axis=None) for points in reference(name, 30)]
    np.testing.assert_allclose(found, expected, rtol=1e-12, atol=1e-12)  # a row for each step


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@every_setting
def test_lists_and_loop_give_the_same_bits(name: str, dtype: torch.dtype) -> None:
    cls, options = SETTINGS[name]
    runs = []
    for foreach in (False, True):
        params = [*parameters(dtype), Parameter(torch.linspace(-1, 1, 5, dtype=torch.float64))]  # two dtypes in a group
        train(cls(params, foreach=foreach, **options), params, range(5))
        runs.append(params)
    assert same(*runs)


# --- games -------------------------------------------------------------------------------------------------------


def play(make: Callable[[Any], Any], steps: int) -> list[complex]:
    """min_x max_y x y from (1, 1), both gradients at one point; the live points as x + i y."""
    x, y = (Parameter(torch.tensor(1.0, dtype=torch.float64)) for _ in "xy")
    optimizer = make([{"params": [x]}, {"params": [y], "maximize": True}])
    path = [complex(x.item(), y.item())]
    for _ in range(steps):
        for move in ("extrapolate", "step") if hasattr(optimizer, "extrapolate") else ("step",):
            optimizer.zero_grad()
            (x * y).backward()
            getattr(optimizer, move)()
        path.append(complex(x.item(), y.item()))
    return path


@pytest.mark.parametrize(
    ("make", "converges"),
    [
        (lambda p: torch.optim.SGD(p, lr=0.1), False),
        (lambda p: torch.optim.Adam(p, lr=0.1, betas=(0.0, 0.999)), False),
        (lambda p: OptimisticSGD(p, lr=0.2, momentum=0.1), True),
        (lambda p: OptimisticSGD(p, lr=0.2, momentum=0.5), False),
        (lambda p: OptimisticAdam(p, lr=0.1, betas=(0.0, 0.999)), True),
        (lambda p: OptimisticAdam(p, lr=0.1, betas=(0.5, 0.999)), False),
    ],
)
def test_who_solves_the_bilinear_game_is_what_the_docstrings_say(make: Any, converges: bool) -> None:
    distance = abs(play(make, 400)[-1])
    assert distance < 1e-3 if converges else distance > math.sqrt(2)


@pytest.mark.parametrize("lr", [0.05, 0.3, 0.45])
def test_the_bilinear_game_follows_its_closed_forms(lr: float) -> None:
    """As w = x + i y the update is -i a w, so optimistic steps are w_{k+1} = (1 + 2 i a) w_k - i a w_{k-1}."""
    root = cmath.sqrt(1 - 4 * lr**2)
    fast, slow = (1 - root) / 2 + 1j * lr, (1 + root) / 2 + 1j * lr
    w0 = complex(1, 1)
    w1 = w0 * (1 + 2j * lr)  # u_0 = 0
    slow_part = (w1 - fast * w0) / (slow - fast)
    expected = [slow_part * slow**k + (w0 - slow_part) * fast**k for k in range(101)]
    np.testing.assert_allclose(play(lambda p: OptimisticSGD(p, lr=lr), 100), expected, rtol=1e-11, atol=1e-13)
    assert abs(slow) == pytest.approx(math.sqrt((1 + math.sqrt(1 - 4 * lr**2)) / 2))

    extra = [w0 * (1 + 1j * lr - lr**2) ** k for k in range(26)]
    np.testing.assert_allclose(play(lambda p: ExtraSGD(p, lr=lr), 25), extra, rtol=1e-12, atol=1e-14)
    plain = [w0 * (1 + 1j * lr) ** k for k in range(26)]
    np.testing.assert_allclose(play(lambda p: torch.optim.SGD(p, lr=lr), 25), plain, rtol=1e-12)


@pytest.mark.parametrize("overlap", [False, True], ids=["exact", "overlap"])
def test_gossip_on_the_anchors_makes_dposg(overlap: bool) -> None:
    """Four workers on a ring with different games; increments are added to the live parameters alone."""
    workers, lr = 4, 0.2
    mixing = np.array([[0.5 if i == j else 0.25 * ((i - j) % workers != 2) for j in range(workers)] for i in range(4)])
    field = np.array([[[0.0, 1.0 + 0.2 * i], [-1.0 - 0.2 * i, 0.0]] for i in range(workers)])
    shift = np.arange(8.0).reshape(workers, 2) / 10

    anchors = np.ones((workers, 2)) + shift
    last = np.zeros_like(anchors)
    params = [Parameter(torch.tensor(row)) for row in anchors]
    optimizers = [OptimisticSGD([p], lr=lr) for p in params]

    def gossip() -> None:
        stand = np.stack([anchor(o, p).numpy() for o, p in zip(optimizers, params, strict=True)])
        for parameter, increment in zip(params, mixing @ stand - stand, strict=True):
            parameter.data.add_(torch.tensor(increment))

    for k in range(60):
        # exact: Z = W X - u; X = W X - u'    overlapped: Z = X - u; X = W X - u'
        mixed = mixing @ anchors if overlap or k > 0 else anchors
        live = (anchors if overlap else mixed) - last
        last = lr * (np.einsum("wij,wj->wi", field, live) + shift)
        if not overlap and k > 0:
            gossip()
        before = [p.detach().clone() for p in params]
        np.testing.assert_allclose(torch.stack(before).numpy(), live, rtol=0, atol=1e-12)
        if overlap:  # the neighbours' difference is that of before the step
            gossip()
        for i, (parameter, optimizer) in enumerate(zip(params, optimizers, strict=True)):
            parameter.grad = torch.tensor(field[i]) @ before[i] + torch.tensor(shift[i])
            optimizer.step()
        anchors = mixed - last
        stand = np.stack([anchor(o, p).numpy() for o, p in zip(optimizers, params, strict=True)])
        np.testing.assert_allclose(stand, anchors, rtol=0, atol=1e-12)


# --- what others get wrong ---------------------------------------------------------------------------------------


@each_optimizer
@lists_or_loop
def test_a_parameter_without_gradient_keeps_value_and_state_and_the_others_move(make: Any, foreach: bool) -> None:
    params = parameters()
    optimizer = make([{"params": params[:2]}, {"params": params[2:]}], foreach=foreach)
    train(optimizer, params, range(3))
    state = copy.deepcopy(optimizer.state[params[0]])
    before = [p.detach().clone() for p in params]
    optimizer.zero_grad()
    objective(params[1:], 3).backward()
    optimizer.step()
    assert [torch.equal(p, old) for p, old in zip(params, before, strict=True)] == [True, False, False]
    assert same(tensors_in(optimizer.state[params[0]]), tensors_in(state))


def test_bias_correction_counts_the_steps_of_each_parameter() -> None:
    """The first update of a parameter is lr * sign(gradient), whenever it comes."""
    early, late = (Parameter(torch.zeros(2, dtype=torch.float64)) for _ in range(2))
    optimizer = OptimisticAdam([early, late], lr=0.1, eps=0.0, foreach=True)
    for k in range(5):
        early.grad = torch.tensor([1.0, -2.0], dtype=torch.float64)
        late.grad = torch.tensor([3.0, -4.0], dtype=torch.float64) if k == 4 else None
        optimizer.step()
    torch.testing.assert_close(optimizer.anchor_offset(late), 0.1 * late.grad.sign(), rtol=1e-12, atol=0)


@each_optimizer
@lists_or_loop
def test_a_gradient_is_neither_kept_nor_written_into(make: Any, foreach: bool) -> None:
    runs = []
    for overwrite in (False, True):
        params = parameters()
        optimizer = make(params, foreach=foreach)
        for k in range(5):
            optimizer.zero_grad(set_to_none=not overwrite)
            objective(params, k).backward()
            before = [p.grad.clone() for p in params if p.grad is not None]
            optimizer.step()
            assert same([p.grad for p in params], before)
            if overwrite:
                for parameter in params:
                    parameter.grad.fill_(math.nan)
        runs.append(params)
    assert same(*runs)


@pytest.mark.parametrize("make", [OptimisticSGD, OptimisticAdam])  # SOAP replaces its moments with its bases
def test_storages_are_never_replaced_nor_shared(make: Any) -> None:
    params = parameters()
    optimizer = make(params, foreach=True)
    train(optimizer, params, range(1))
    tensors = [*params, *(tensor for p in params for tensor in optimizer.state[p].values())]
    addresses = [tensor.data_ptr() for tensor in tensors]
    train(optimizer, params, range(1, 4))
    assert [tensor.data_ptr() for tensor in tensors] == addresses
    assert len(set(addresses)) == len(addresses)


@each_optimizer
def test_stepping_one_player_before_the_other_has_its_gradient_is_an_error(make: Any) -> None:
    """Autograd sees the writes, so the generator's gradient cannot silently be that at the new discriminator."""
    generator, discriminator = (Parameter(torch.ones(3)) for _ in range(2))
    fake_score = (generator * discriminator).sum()
    discriminator.grad = torch.ones(3)
    make([discriminator]).step()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        fake_score.backward()


@each_optimizer
def test_a_batch_that_the_gradient_scaler_skips_leaves_no_trace(make: Any) -> None:
    runs = []
    for overflow in (True, False):
        params = parameters(torch.float32)
        optimizer = make(params)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)  # powers of two: scaling is exact
        for k in itertools.chain(range(2), [None] if overflow else [], range(2, 4)):
            optimizer.zero_grad()
            loss = objective(params, 0) * math.inf if k is None else objective(params, k)
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        runs.append([anchor(optimizer, p) for p in params])
    assert same(*runs)


def test_a_gradient_of_another_memory_layout_changes_nothing() -> None:
    runs = []
    for foreach, fused in itertools.product((False, True), (False, True)):
        weight = Parameter(torch.zeros(2, 3, 4, 4))
        optimizer = OptimisticAdam([weight], lr=0.1, eps=1.0, foreach=foreach, fused=fused)
        for _ in range(3):
            weight.grad = torch.arange(96.0).view(2, 3, 4, 4)
            if foreach:
                weight.grad = weight.grad.to(memory_format=torch.channels_last)
            optimizer.step()
        runs.append(weight.detach())
    for other in runs[1:]:
        torch.testing.assert_close(other, runs[0], rtol=1e-6, atol=0)


@every_setting
def test_a_complex_parameter_is_a_pair_of_real_ones(name: str) -> None:
    cls, options = SETTINGS[name]
    pair = Parameter(torch.linspace(-1, 1, 6, dtype=torch.float64).view(3, 2))
    number = Parameter(torch.view_as_complex(pair.detach().clone()))
    one, two = cls([number], **options), cls([pair], **options)
    for k in range(3):
        for move in ("extrapolate", "step") if hasattr(one, "extrapolate") else ("step",):
            for optimizer, value in ((one, torch.view_as_real(number)), (two, pair)):
                optimizer.zero_grad()
                objective([value], k).backward()
                getattr(optimizer, move)()
    assert torch.equal(torch.view_as_real(number.detach()), pair)
    assert torch.equal(torch.view_as_real(anchor(one, number)), anchor(two, pair))


# --- state, and the conventions of torch.optim -------------------------------------------------------------------


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
@every_setting
def test_a_resumed_run_equals_a_straight_one_bit_for_bit(name: str, dtype: torch.dtype) -> None:
    cls, options = SETTINGS[name]
    straight, first = parameters(dtype), parameters(dtype)
    train(cls(straight, **options), straight, range(8))
    optimizer = cls(first, **options)
    train(optimizer, first, range(3))
    file = io.BytesIO()
    torch.save({"parameters": [p.detach() for p in first], "optimizer": optimizer.state_dict()}, file)
    file.seek(0)
    saved = torch.load(file, weights_only=True)

    second = [Parameter(value) for value in saved["parameters"]]
    resumed = cls(second, lr=9.0)  # the settings come out of the state
    resumed.load_state_dict(saved["optimizer"])
    train(resumed, second, range(3, 8))
    assert same(straight, second)


@pytest.mark.parametrize("clone", [lambda pair: pickle.loads(pickle.dumps(pair)), copy.deepcopy, None])
@pytest.mark.parametrize("make", [OptimisticSGD, OptimisticAdam, OptimisticSOAP, ExtraAdam])
def test_a_copied_optimizer_goes_on_alone_and_alike(make: Any, clone: Any) -> None:
    params = parameters()
    optimizer = make(params)
    train(optimizer, params, range(2))
    if clone:
        others, other = clone((params, optimizer))
    else:  # the state alone, without a file in between
        others = [Parameter(p.detach().clone()) for p in params]
        other = make(others)
        other.load_state_dict(optimizer.state_dict())
    train(other, others, range(2, 5))
    assert not same(params, others)
    train(optimizer, params, range(2, 5))
    assert same(params, others)


@pytest.mark.parametrize(
    ("cls", "plain", "options"),
    [
        (OptimisticSGD, torch.optim.SGD, {"momentum": 0.5}),
        (OptimisticAdam, torch.optim.Adam, {"amsgrad": True}),
        pytest.param(OptimisticAdam, torch.optim.AdamW, {"weight_decay": 0.1}, marks=needs_decoupled_adam),
    ],
)
def test_a_run_of_torch_optim_can_go_on_optimistically(cls: Any, plain: Any, options: Any) -> None:
    params = parameters()
    torch_optimizer = plain(params, **options)
    train(torch_optimizer, params, range(3))
    others = [Parameter(p.detach().clone()) for p in params]
    optimizer = cls(others)
    optimizer.load_state_dict(torch_optimizer.state_dict())
    train(torch_optimizer, params, range(3, 4))
    train(optimizer, others, range(3, 4))
    for p, other in zip(params, others, strict=True):  # with u_0 = 0 the anchor goes where torch.optim goes
        torch.testing.assert_close(anchor(optimizer, other), p.detach(), rtol=1e-12, atol=1e-12)


def test_a_state_that_does_not_say_how_it_decays_is_not_loaded_in_silence() -> None:
    state = torch.optim.AdamW(parameters()).state_dict()
    state["param_groups"][0].pop("decoupled_weight_decay", None)  # as torch 2.6 saves it
    with pytest.warns(UserWarning, match="decoupled_weight_decay=True"):
        OptimisticAdam(parameters()).load_state_dict(state)


@each_optimizer
def test_the_look_ahead_is_the_stored_update_also_through_lightnings_wrapper(make: Any) -> None:
    params = parameters()
    optimizer = make(params)
    assert optimizer.anchor_offset(params[0]) is None
    assert optimizer.anchor_offset(Parameter(torch.ones(1))) is None
    train(optimizer, params, range(1))
    assert LightningOptimizer(optimizer).anchor_offset(params[0]) is optimizer.anchor_offset(params[0]) is not None


@each_optimizer
def test_a_closure_runs_with_gradients_and_its_loss_comes_back(make: Any) -> None:
    params = parameters()
    optimizer = make(params)

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = objective(params, 0)
        loss.backward()
        return loss

    expected = objective(params, 0).item()
    with torch.no_grad():
        assert float(optimizer.step(closure)) == expected
    assert not same(params, parameters())


@each_optimizer
def test_groups_have_settings_of_their_own_and_a_learning_rate_may_be_a_tensor(make: Any) -> None:
    params, others, lr = parameters(), parameters(), torch.tensor(0.25)
    optimizer = make([{"params": params[:1], "lr": lr}])
    optimizer.add_param_group({"params": params[1:], "maximize": True})
    apart = [make(others[:1], lr=0.25), make(others[1:], maximize=True)]
    for k, value in enumerate((0.25, 0.125)):
        lr.fill_(value)
        apart[0].param_groups[0]["lr"] = value
        for optimizers, ps in (([optimizer], params), (apart, others)):
            for each in optimizers:
                each.zero_grad()
            objective(ps, k).backward()
            for each in optimizers:
                each.step()
    assert same(params, others)


@each_optimizer
def test_a_sparse_gradient_is_refused_before_anything_moves(make: Any) -> None:
    dense, table = Parameter(torch.ones(2)), Parameter(torch.ones(4, 2))
    dense.grad = torch.ones(2)
    table.grad = torch.sparse_coo_tensor([[1]], [[1.0, 1.0]], (4, 2), check_invariants=True)
    with pytest.raises(RuntimeError, match=r"dense gradients, found .*sparse.* of shape \(4, 2\)"):
        make([dense, table]).step()
    assert torch.equal(dense, torch.ones(2))


def test_an_extragradient_step_comes_in_two_parts() -> None:
    moved, still = (Parameter(torch.ones(2)) for _ in range(2))
    optimizer = ExtraSGD([moved, still], lr=0.5)
    moved.grad = torch.ones(2)
    with pytest.raises(RuntimeError, match=r"step\(\) needs extrapolate\(\) before it"):
        optimizer.step()
    optimizer.extrapolate()
    with pytest.raises(RuntimeError, match=r"extrapolate\(\) was called twice"):
        optimizer.extrapolate()
    assert moved.tolist() == [0.5, 0.5]
    moved.grad = None  # no second gradient: it goes back
    optimizer.step()
    assert moved.tolist() == still.tolist() == [1.0, 1.0]


def test_hooks_run_once_an_extragradient_step() -> None:
    params, calls = parameters(), list[Any]()
    OptimisticSGD(params)  # from now on its step calls hooks
    optimizer = ExtraSGD(params)
    optimizer.register_step_post_hook(lambda *_: calls.append(None))
    train(optimizer, params, range(3))
    assert len(calls) == 3


@pytest.mark.parametrize(
    ("cls", "options", "error", "text"),
    [
        (OptimisticSGD, {"lr": -0.1}, ValueError, r"lr must be a number in \[0, inf\), found -0.1"),
        (OptimisticAdam, {"lr": math.nan}, ValueError, "lr must be .* found nan"),
        (OptimisticAdam, {"lr": "0.1"}, TypeError, r"lr must be a number .* found '0.1' \(str\)"),
        (OptimisticSGD, {"momentum": -1}, ValueError, "momentum must be .* found -1"),
        (OptimisticSGD, {"dampening": math.inf}, ValueError, r"dampening must be a number in \(-inf, inf\), found inf"),
        (OptimisticSGD, {"nesterov": True}, ValueError, "nesterov needs momentum > 0 and no dampening"),
        (OptimisticSGD, {"weight_decay": -1e-9}, ValueError, "weight_decay must be .* found -1e-09"),
        (OptimisticAdam, {"betas": (0.5, 1.0)}, ValueError, r"betas must be a number in \[0, 1\), found 1.0"),
        (OptimisticAdam, {"eps": -1.0}, ValueError, "eps must be .* found -1.0"),
        (OptimisticSOAP, {"covariance_beta": 1}, ValueError, r"covariance_beta must be a number in \[0, 1\), found 1"),
        (OptimisticSOAP, {"refresh_every_steps": 0}, ValueError, "refresh_every_steps must be .* found 0"),
        (OptimisticSOAP, {"max_side": "all"}, TypeError, "max_side must be .* found 'all'"),
    ],
)
def test_bad_settings_are_refused_by_name(cls: Any, options: Any, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=text):
        cls(parameters(), **options)


def test_betas_may_be_a_list_of_hydras() -> None:
    assert OptimisticAdam(parameters(), betas=OmegaConf.create([0.5, 0.9])).defaults["betas"] == [0.5, 0.9]  # type: ignore[arg-type]


def test_optimizers_by_name() -> None:
    assert get_optimizer("ExtraAdam") is ExtraAdam
    assert get_optimizer("SGD") is torch.optim.SGD
    assert get_optimizer(torch.optim.Adam) is torch.optim.Adam
    for wrong in ("Optimizer", "lr_scheduler", "adam", "", 3):
        with pytest.raises(ValueError, match=r"optimizer must be a callable .* or a class of .*, found"):
            get_optimizer(wrong)  # type: ignore[arg-type]
