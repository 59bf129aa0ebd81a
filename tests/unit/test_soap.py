"""Optimistic SOAP against its equations in float64. What all optimizers have in common is in test_optimizers.py."""

import copy
import math

import numpy as np
import pytest
import torch
from torch.nn import Parameter
from torch.utils._python_dispatch import TorchDispatchMode

from lightning_decgan.optim import OptimisticAdam, OptimisticSOAP, eigenbases, soap
from lightning_decgan.utils.graphs import Graphs
from lightning_decgan.utils.local_state import LOCAL_KEY, without_local_state
from tests.replaying import replaying_on_the_cpu
from tests.unit.soap_runs import EVENTS, eventful_run

SETTINGS = {
    "default": {"betas": (0.0, 0.99)},
    "momentum and L2": {"betas": (0.5, 0.9), "weight_decay": 0.1},
    "ascent and decoupled decay": {
        "betas": (0.9, 0.999), "maximize": True, "weight_decay": 0.1, "decoupled_weight_decay": True,
    },
}  # fmt: skip


def normal(*shape, seed=0, dtype=torch.float64):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=dtype)


def path(optimizer, gradient, steps):
    """Return the weights after each step, under a learning rate that changes. `gradient(weight, step)` is the field."""
    (group,) = optimizer.param_groups
    (weight,), points = group["params"], []
    for step in range(steps):
        group["lr"] = 0.05 / (1 + 0.3 * (step % 7))
        weight.grad = gradient(weight.detach(), step)
        optimizer.step()
        points.append(weight.detach().clone())
    return torch.stack(points)


def noisy_field(weight, step):
    return torch.sin(2 * weight + step) + normal(*weight.shape, seed=step + 1)


def update_sizes(optimizer, gradients):
    """Return the root mean square of each update, in units of the learning rate."""
    (group,) = optimizer.param_groups
    (weight,), sizes = group["params"], []
    for weight.grad in gradients:
        optimizer.step()
        sizes.append(float(optimizer.anchor_offset(weight).square().mean().sqrt()) / group["lr"])
    return sizes


@pytest.mark.parametrize("shape", [(5, 3), (4, 3, 2, 2)])
@pytest.mark.parametrize("name", SETTINGS)
def test_with_fixed_unit_bases_it_is_optimistic_adam(name, shape, monkeypatch):
    monkeypatch.setattr(soap, "eigenbases", lambda covariances: [torch.eye(len(each)).double() for each in covariances])
    found, expected = (
        path(cls([Parameter(normal(*shape))], eps=1e-3, **SETTINGS[name]), noisy_field, 50)
        for cls in (OptimisticSOAP, OptimisticAdam)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-11)


@pytest.mark.parametrize(("shape", "max_side"), [((7,), 512), ((), 512), ((5, 3), 2)])
def test_vectors_and_matrices_without_a_short_side_get_the_steps_of_optimistic_adam(shape, max_side):
    found = path(OptimisticSOAP([Parameter(normal(*shape))], max_side=max_side), noisy_field, 30)
    expected = path(OptimisticAdam([Parameter(normal(*shape))], betas=(0.0, 0.99)), noisy_field, 30)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("shape", [(4, 4), (5, 4, 3)])
@pytest.mark.parametrize("name", SETTINGS)
def test_a_rotated_problem_gives_the_rotated_path_which_adams_does_not(name, shape):
    turns = [torch.linalg.qr(normal(side, side, seed=index)).Q for index, side in enumerate(shape)]
    whole = turns[0].contiguous()
    for turn in turns[1:]:
        whole = torch.kron(whole, turn.contiguous())

    def turned(tensor, matrix=whole):
        return (matrix @ tensor.flatten()).view(shape)

    def distance(cls):
        plain = path(cls([Parameter(normal(*shape))], eps=1e-3, **SETTINGS[name]), noisy_field, 45)
        optimizer = cls([Parameter(turned(normal(*shape)))], eps=1e-3, **SETTINGS[name])
        rotated = path(optimizer, lambda weight, step: turned(noisy_field(turned(weight, whole.T), step)), 45)
        return (rotated - torch.stack([*map(turned, plain)])).abs().max()

    assert distance(OptimisticSOAP) < 1e-9
    assert distance(OptimisticAdam) > 0.1


@pytest.mark.parametrize("beta1", [0.0, 0.5])
def test_every_step_is_that_of_the_equations(beta1):
    beta2, beta, eps = 0.9, 0.8, 1e-3
    point, last = normal(4, 4).numpy(), 0.0
    left = right = first = second = np.zeros((4, 4))
    left_basis = right_basis = np.eye(4)
    expected = []
    for k in range(1, 51):
        gradient = noisy_field(torch.tensor(point), k - 1).numpy()
        taken = beta * left + (1 - beta) * gradient @ gradient.T, beta * right + (1 - beta) * gradient.T @ gradient
        if k in (1, 3, 6, 11, 16, 31, 46):
            new_left, new_right = (np.linalg.eigh(each)[1] for each in (taken if k == 1 else (left, right)))
            left_turn, right_turn = new_left.T @ left_basis, right_basis.T @ new_right
            if beta1:
                first, second = left_turn @ first @ right_turn, left_turn**2 @ second @ right_turn**2
            left_basis, right_basis = new_left, new_right
        if k <= 20 or k % 3 == 0:
            left, right = taken
        rotated = left_basis.T @ gradient @ right_basis
        first, second = beta1 * first + (1 - beta1) * rotated, beta2 * second + (1 - beta2) * rotated**2
        direction = first / (1 - beta1**k) / (np.sqrt(second / (1 - beta2**k)) + eps)
        update = 0.05 / (1 + 0.3 * ((k - 1) % 7)) * left_basis @ direction @ right_basis.T
        point, last = point + last - 2 * update, update
        expected.append(point)
    settings = {"betas": (beta1, beta2), "eps": eps, "covariance_beta": beta, "refresh_every_steps": 15}
    found = path(OptimisticSOAP([Parameter(normal(4, 4))], **settings), noisy_field, 50)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


@pytest.mark.parametrize("seed", [0, 1000, 2000, 3000])
def test_it_solves_a_badly_scaled_problem_whose_axes_are_not_the_weights_sooner_than_adam(seed):
    """The first gradient has half the rank, so the solver chooses half of the first basis. That moves the result."""
    inputs = torch.logspace(0, -2, 16).double()[:, None] * torch.linalg.qr(normal(16, 16, seed=seed)).Q
    solution = normal(8, 16, seed=seed + 1) / 4

    def gradient(weight, step):
        batch = normal(8, 16, seed=seed + step) @ inputs
        return (weight - solution) @ batch.T @ batch

    with_soap, with_adam = (
        path(cls([Parameter(0 * solution)], betas=(0.0, 0.99)), gradient, 300)[-50:].mean(0).dist(solution)
        for cls in (OptimisticSOAP, OptimisticAdam)
    )
    assert with_soap < 2 / 3 * with_adam


def test_the_state_is_bounded_by_the_largest_side():
    weight = Parameter(torch.zeros(40, 8, 3, 3))
    optimizer = OptimisticSOAP([weight], max_side=9)
    update_sizes(optimizer, [torch.ones_like(weight)])
    local = optimizer.state[weight][LOCAL_KEY]
    assert [None if each is None else len(each) for each in local["bases"]] == [None, 8, 9]
    assert local["exp_avg"] is None


def test_zero_gradients_move_nothing_and_training_goes_on_after_them():
    weight = Parameter(torch.ones(6, 4))
    optimizer = OptimisticSOAP([weight])
    assert update_sizes(optimizer, torch.zeros(25, 6, 4)) == [0] * 25
    assert 0.5 < update_sizes(optimizer, normal(60, 6, 4, dtype=torch.float32))[-1] < 2


@pytest.mark.parametrize("scale", [1e-4, 1.0, 1e4])
def test_rows_that_never_get_a_gradient_stay_where_they_are(scale):
    """As in a table of classes with spare rows, whose covariance has a low rank."""
    weight, is_used = Parameter(torch.zeros(32, 16)), torch.arange(32) % 4 == 1
    update_sizes(OptimisticSOAP([weight]), scale * normal(200, 32, 16, dtype=torch.float32) * is_used[:, None])
    assert weight[~is_used].abs().max() < 0.05 * weight[is_used].abs().max()


@pytest.mark.parametrize("first_beta", [0.0, 0.9])
def test_gradients_of_rank_one_give_no_large_update(first_beta):
    gradients = normal(80, 24, 1, dtype=torch.float32) * normal(80, 1, 16, seed=1, dtype=torch.float32)
    assert max(update_sizes(OptimisticSOAP([Parameter(torch.zeros(24, 16))], betas=(first_beta, 0.99)), gradients)) < 2


@pytest.mark.parametrize("first_beta", [0.0, 0.5, 0.9])
def test_an_embedding_whose_rows_come_one_after_another_gets_no_large_update(first_beta):
    gradients = torch.eye(10).repeat(5, 1)[:, :, None] * normal(50, 1, 16, dtype=torch.float32)
    assert max(update_sizes(OptimisticSOAP([Parameter(torch.zeros(10, 16))], betas=(first_beta, 0.99)), gradients)) < 4


def test_optimistic_adam_goes_on_from_its_state_without_a_jolt():
    gradients, veteran = normal(301, 6, 4), OptimisticSOAP([Parameter(normal(6, 4))])
    update_sizes(veteran, gradients[:300])
    adam = OptimisticAdam([Parameter(normal(6, 4))])
    adam.load_state_dict(veteran.state_dict())
    assert update_sizes(adam, gradients[300:]) == pytest.approx([1])


@pytest.mark.parametrize("failure", ["an error", "NaN"])
def test_a_decomposition_that_fails_leaves_the_bases_as_they_are_until_the_next_one(failure, monkeypatch):
    def fail(matrix):
        if failure == "an error":
            raise torch.linalg.LinAlgError("The algorithm failed to converge")
        return matrix[0], torch.full_like(matrix, math.nan)

    weight = Parameter(normal(6, 4))
    optimizer = OptimisticSOAP([weight])
    update_sizes(optimizer, normal(15, 6, 4))
    bases = optimizer.state[weight][LOCAL_KEY]["bases"]
    before = copy.deepcopy(bases)
    with monkeypatch.context() as patch:
        patch.setattr("torch.linalg.eigh", fail)
        assert all(0.3 < size < 2 for size in update_sizes(optimizer, normal(10, 6, 4, seed=1)))
    assert all(map(torch.equal, bases, before))
    assert all(0.3 < size < 2 for size in update_sizes(optimizer, normal(20, 6, 4, seed=2)))
    assert not any(map(torch.equal, bases, before))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_autocast_changes_no_bit(dtype):
    def run():
        return path(OptimisticSOAP([Parameter(normal(6, 4).float())]), lambda *at: noisy_field(*at).float(), 8)

    with torch.autocast("cpu", dtype):
        found = run()
    assert torch.equal(found, run())


def test_weights_in_half_precision_follow_gradients_whose_squares_it_cannot_hold():
    weight = Parameter(torch.zeros(6, 4, dtype=torch.float16))
    assert 0.5 < update_sizes(OptimisticSOAP([weight], lr=0.1), (1e-5 * normal(30, 6, 4)).half())[-1] < 2


def test_a_weight_with_its_channels_last_takes_the_same_steps():
    start = normal(4, 3, 2, 2)
    plain = path(OptimisticSOAP([Parameter(start.clone())]), noisy_field, 8)
    weight = Parameter(start.contiguous(memory_format=torch.channels_last))
    torch.testing.assert_close(path(OptimisticSOAP([weight]), noisy_field, 8), plain, rtol=0, atol=1e-6)


@pytest.mark.parametrize("source", ["another machine", "Adam"])
@pytest.mark.parametrize("first_beta", [0.0, 0.9])
def test_an_optimizer_without_bases_learns_its_own_without_a_jolt(first_beta, source):
    gradients = normal(400, 24, 16, dtype=torch.float32) * torch.logspace(0, -2, 16)
    cls = OptimisticAdam if source == "Adam" else OptimisticSOAP
    veteran = cls([Parameter(torch.zeros(24, 16))], betas=(first_beta, 0.99))
    usual = np.mean(update_sizes(veteran, gradients[:300])[-50:])
    newcomer = OptimisticSOAP([Parameter(torch.zeros(24, 16))])
    newcomer.load_state_dict(without_local_state(veteran.state_dict()))
    assert {*newcomer.state_dict()["state"][0]} == {"previous_update"}
    sizes = update_sizes(newcomer, gradients[300:])
    assert max(sizes) < 1.5 * usual  # no second step of Adam is above √2
    assert np.mean(sizes[20:]) == pytest.approx(usual, rel=0.15)


def rounded_to_tf32(matrix):
    return ((matrix.contiguous().view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32)


class LikeAGpu(TorchDispatchMode):
    """Rounds the factors of a product of float32 matrices while TF32 is allowed."""

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        is_product = function in (torch.ops.aten.mm.default, torch.ops.aten.addmm_.default)
        if is_product and arguments[-1].dtype == torch.float32 and torch.backends.cuda.matmul.allow_tf32:
            arguments = (*arguments[:-2], *map(rounded_to_tf32, arguments[-2:]))
        return function(*arguments, **keywords or {})


@pytest.fixture
def tf32():
    torch.set_float32_matmul_precision("high")
    with LikeAGpu():
        yield
    assert torch.get_float32_matmul_precision() == "high"
    torch.set_float32_matmul_precision("highest")


def last_update(gradients, dtype, **settings):
    weight = Parameter(torch.zeros(gradients[0].shape, dtype=dtype))
    optimizer = OptimisticSOAP([weight], lr=1, **settings)
    for gradient in gradients:
        weight.grad = gradient.to(dtype)
        optimizer.step()
    return optimizer.anchor_offset(weight).double()


def error(found, expected):
    return float((found - expected).norm() / expected.norm())


def factors_of_gradients(rank):
    """Return the outputs' gradients and the inputs of a layer, which lie in `rank` of its 64 directions and shrink."""
    left, right = (torch.linalg.qr(normal(64, rank, seed=seed)).Q for seed in (1, 2))
    shrinking = 0.9 ** torch.arange(25).view(-1, 1, 1)
    return left @ normal(25, rank, 128, seed=3) * shrinking, normal(25, 128, rank, seed=4) @ right.T


@pytest.mark.parametrize("rank", [4, 64])
def test_under_tf32_the_steps_are_those_of_float64(rank, tf32):
    outputs, inputs = factors_of_gradients(rank)
    rounded = [*map(torch.mm, outputs.float(), inputs.float())]
    assert error(last_update(rounded, torch.float32), last_update(outputs @ inputs, torch.float64)) < 0.1


@pytest.mark.parametrize("first_beta", [0.0, 0.9])
@pytest.mark.parametrize("weights", [torch.bfloat16, torch.float32], ids=["true", "mixed"])
def test_gradients_in_bfloat16_give_the_steps_of_float64(weights, first_beta):
    gradients, betas = torch.bmm(*factors_of_gradients(4)), (first_beta, 0.99)
    found = last_update(gradients.bfloat16(), weights, betas=betas)
    assert error(found, last_update(gradients, torch.float64, betas=betas)) < 0.05


def test_small_rows_of_a_gradient_in_bfloat16_are_not_taken_for_noise():
    gradients = normal(25, 32, 8) * torch.logspace(0, -4, 32)[:, None]
    found = last_update(gradients.bfloat16(), torch.float32, max_side=8)
    assert error(found, last_update(gradients, torch.float64, max_side=8)) < 0.05


@pytest.mark.parametrize("shape", [(8, 8), (8,)])
@pytest.mark.parametrize("first_beta", [0.0, 0.9])
@pytest.mark.parametrize(("size", "eps"), [(5e37, 1e-8), (1e20, 1e-8), (1e-25, 1e-25), (1e-25, 0), (1e-39, 0)])
def test_huge_and_tiny_gradients_give_the_steps_of_float64(size, eps, first_beta, shape):
    gradients, settings = size * normal(25, *shape), {"eps": eps, "betas": (first_beta, 0.99)}
    found, expected = (last_update(gradients, dtype, **settings) for dtype in (torch.float32, torch.float64))
    assert error(found, expected) < 1e-2


@pytest.mark.parametrize("step", [20, 22], ids=["with new bases", "between them"])
def test_training_goes_on_after_one_huge_gradient(step):
    gradients = normal(250, 6, 4, dtype=torch.float32)
    gradients[step] *= 1e37
    optimizer = OptimisticSOAP([Parameter(torch.zeros(6, 4))], betas=(0.0, 0.3), covariance_beta=0.01)
    sizes = update_sizes(optimizer, gradients)
    assert all(size < 2 for size in sizes)
    assert sizes[-1] > 0.5


def test_a_decomposition_that_fails_is_repeated_in_float64(monkeypatch):
    def eigh(matrix, original=torch.linalg.eigh):
        if matrix.dtype == torch.float32:
            raise torch.linalg.LinAlgError("The algorithm failed to converge")
        return original(matrix)

    monkeypatch.setattr("torch.linalg.eigh", eigh)
    gradients = normal(25, 6, 6)
    assert error(last_update(gradients, torch.float32), last_update(gradients, torch.float64)) < 1e-2


def test_a_state_of_the_last_release_goes_on_as_it_would_have():
    gradients, first = normal(8, 6, 4), OptimisticSOAP([Parameter(normal(6, 4))])
    update_sizes(first, gradients[:4])
    stored = copy.deepcopy(first.state_dict())
    for name in ("scale", "spacing", "noise"):
        del stored["state"][0][LOCAL_KEY][name]
    second = OptimisticSOAP([Parameter(normal(6, 4))])
    second.load_state_dict(stored)
    assert update_sizes(second, gradients[4:]) == update_sizes(first, gradients[4:])


@pytest.mark.parametrize("first_beta", [0.0, 0.5])
def test_tensors_of_one_shape_take_the_same_steps_in_a_stack(first_beta, monkeypatch):
    alone = eventful_run("cpu", torch.float64, first_beta)
    monkeypatch.setattr(eigenbases, "_is_accelerated", lambda tensor: True)
    torch.testing.assert_close(eventful_run("cpu", torch.float64, first_beta), alone, rtol=0, atol=1e-9)


def test_a_failed_decomposition_in_a_stack_costs_the_others_nothing(monkeypatch):
    monkeypatch.setattr(eigenbases, "_is_accelerated", lambda tensor: True)
    good = normal(4, 9).cov()
    basis, failed = eigenbases.eigenbases([good, good * math.nan])
    assert failed is None
    torch.testing.assert_close(basis.T @ good @ basis, torch.linalg.eigvalsh(good).diag())


@pytest.mark.parametrize("event", EVENTS)
def test_replayed_steps_equal_ordinary_ones_whatever_happens_between_them(event, monkeypatch):
    monkeypatch.setattr(eigenbases, "_is_accelerated", lambda tensor: True)
    graphs = Graphs("the step")
    with replaying_on_the_cpu():
        replayed = eventful_run("cpu", torch.float32, 0.5, event, graphs)
    assert torch.equal(replayed, eventful_run("cpu", torch.float32, 0.5, event))
    assert (graphs.obstacle, graphs.replays >= 10) == ("", True)
