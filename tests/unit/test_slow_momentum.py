"""Slow momentum and the factor for rare rows, against closed forms in float64."""

import copy
from contextlib import closing

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

from lightning_decgan import OptimisticAdam
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.tensors.vector import FlatVector
from tests.unit.scaled_optimizers import LATE_STEP

RATE, FACTOR, STEPS = 0.01, 4, 25


class Run:
    """One of sixteen workers. By default Adam lowers its weight by the rate in each step."""

    def __init__(self, make=torch.optim.Adam, module=None, setting=None, slow_momentum=True, **settings):
        self.module = module or nn.ParameterList([torch.zeros(1, dtype=torch.float64)])
        self.weight = next(self.module.parameters())
        self.optimizers = [make([weight], lr=RATE, **{"eps": 1e-30} | settings) for weight in self.module.parameters()]
        self.watch = Optimizers(self.module, self.optimizers.copy, setting, slow_momentum=slow_momentum)

    def step(self, gradient=1.0, swap_steps=1, number=LATE_STEP):
        """Return by how many times the rate the weight falls."""
        self.watch.begin_batch(Step(number=number, workers=FACTOR**2, swap_steps=swap_steps))
        before = self.weight.detach().clone()
        self.weight.grad = gradient if torch.is_tensor(gradient) else torch.full_like(before, gradient)
        self.optimizers[0].step()
        return (before - self.weight.detach()) / RATE

    @property
    def is_slow(self):
        self.step()
        return bool(self.watch.slow_momentum.leads)

    def close(self):
        self.watch.close()


@pytest.fixture
def run():
    made = []
    yield lambda *args, **kwargs: made.append(Run(*args, **kwargs)) or made[-1]
    for each in made:
        each.close()


def test_steady_steps_grow_to_the_factor_as_the_closed_form_says(run):
    one, decay = run(), 1 - 1 / (FACTOR * STEPS)
    for step in range(1, 200):
        assert one.step().item() == pytest.approx(FACTOR - (FACTOR - 1) * decay**step, abs=1e-10)


def test_an_increment_of_gossip_is_multiplied_too_and_an_edit_of_the_program_is_not(run):
    one = run()
    one.step(0.0)
    vector = FlatVector([("weight", one.weight)])
    vector.copies = one.watch.copies
    increments = vector.new_buffer()
    increments.views[0].fill_(1.0)
    vector.add_(increments)
    one.weight.data += 100
    for _ in range(3000):
        one.step(0.0)
    assert one.weight.item() == pytest.approx(100 + FACTOR, abs=1e-10)


def test_weight_decay_shrinks_the_weights_as_under_ddp(run):
    one = run(torch.optim.AdamW, weight_decay=0.01)
    one.weight.data += 1
    moves = [one.step(0.0).item() / one.weight.item() for _ in range(1000)]
    assert moves[-1] == pytest.approx(0.01, rel=0.01)


@pytest.mark.parametrize("part", [0.1, 0.0])
def test_a_schedule_slows_the_weights_at_once(run, part):
    one = run()
    for _ in range(2500):
        one.step()
    one.optimizers[0].param_groups[0]["lr"] *= part
    assert one.step().item() == pytest.approx(part * FACTOR, abs=1e-8)


def test_weights_in_float32_come_to_rest(run):
    one = run(module=nn.ParameterList([1 + torch.rand(1000, generator=torch.manual_seed(0))]))
    moves = [one.step(float(step == 0)) for step in range(2000)]
    assert not moves[-1].any()


def test_rare_swaps_lengthen_the_average_and_it_shortens_slowly(run):
    one = run()
    one.step(swap_steps=200)
    one.step()
    assert one.watch.slow_momentum.steps == 199.75


def test_a_saved_state_goes_on_bit_for_bit(run):
    first, second = run(), run()
    for _ in range(30):
        first.step()
    second.module.load_state_dict(first.module.state_dict())
    second.optimizers[0].load_state_dict(copy.deepcopy(first.optimizers[0].state_dict()))
    second.watch.load_state_dict(first.watch.state_dict())
    assert first.step() == second.step()


def test_the_state_of_a_pruned_module_loads_into_one_that_is_not_pruned_yet(run):
    pruned, plain = run(module=nn.Embedding(3, 2)), run(module=nn.Embedding(3, 2))
    prune.identity(pruned.module, "weight")
    pruned.step()
    plain.watch.load_state_dict(pruned.watch.state_dict())
    assert not plain.watch.slow_momentum.leads
    assert plain.step().all()


def test_a_weight_that_the_program_keeps_at_zero_stays_there(run):
    one = run()
    for _ in range(30):
        one.step()
    one.weight.data.zero_()
    one.optimizers[0].state[one.weight]["exp_avg"].zero_()
    assert [one.step(0.0).item() for _ in range(3)] == [0, 0, 0]


def test_a_weight_that_the_optimizer_sets_to_zero_stays_there(run):
    class Proximal(torch.optim.Optimizer):
        def __init__(self, weights, **settings):
            super().__init__(weights, settings | {"momentum": 0.9})

        @torch.no_grad()
        def step(self, closure=None):
            for group in self.param_groups:
                for weight in group["params"]:
                    weight.copy_(nn.functional.hardshrink(weight - group["lr"] * weight.grad.sign(), RATE / 10))

    one = run(Proximal)
    one.weight.data += 1.05 * RATE
    assert one.is_slow
    assert one.weight.item() == 0


@pytest.mark.parametrize("view", [lambda values: values.T, lambda values: values[:, ::2]], ids=["transposed", "gaps"])
def test_the_layout_of_a_weight_does_not_matter(run, view):
    values = view(torch.rand(3, 4, dtype=torch.float64))
    plain, odd = run(module=nn.ParameterList([values.contiguous()])), run(module=nn.ParameterList([values]))
    for _ in range(3):
        gradient = torch.randn(values.shape, dtype=torch.float64)
        torch.testing.assert_close(odd.step(gradient), plain.step(gradient), rtol=0, atol=1e-10)
    assert odd.is_slow


def test_a_hook_after_the_step_has_the_last_word_on_the_weights(run):
    one = run()
    one.optimizers[0].register_step_post_hook(lambda *_: one.weight.data.clamp_(min=-0.1))
    for _ in range(30):
        one.step()
    assert one.weight.item() == -0.1


def two_weights():
    return nn.ParameterList([torch.zeros(1), torch.zeros(1)])


@pytest.mark.parametrize(
    ("settings", "is_slow"),
    [
        ({}, True),
        ({"make": torch.optim.NAdam, "setting": "auto"}, True),
        ({"betas": (0.5, 0.999)}, False),
        ({"make": torch.optim.RMSprop}, False),
        ({"make": OptimisticAdam, "betas": (0.9, 0.999)}, False),
        ({"setting": 4.0}, False),
        ({"slow_momentum": False}, False),
        ({"module": nn.ParameterList([torch.zeros(1, dtype=torch.bfloat16)])}, False),
        ({"slow_momentum": None}, False),
        ({"module": two_weights()}, True),
    ],
)
def test_it_must_be_declared_and_is_only_for_optimizers_like_adam(run, settings, is_slow):
    assert run(**settings).is_slow == is_slow


def test_a_subclass_that_calls_the_step_of_its_base_gets_it_once(run):
    class Calling(torch.optim.Adam):
        def step(self, closure=None):
            super().step(closure)

    plain, calling = run(), run(Calling)
    assert [calling.step() for _ in range(5)] == [plain.step() for _ in range(5)]


def embedding_moves(make, is_sparse=False, setting="auto", **settings):
    """Return the moves of a row that each step trains, and of one that only the last step does."""
    moves = []
    for each_setting in (setting, float(FACTOR)):
        table = nn.Embedding.from_pretrained(torch.ones(2, 1).double(), freeze=False, sparse=is_sparse)
        with closing(Run(make, table, each_setting, slow_momentum=False, **settings)) as one:
            for step in range(1000):
                gradient = torch.tensor([[1.0], [float(step == 999)]], dtype=torch.float64)
                move = one.step(gradient.to_sparse(1) if is_sparse else gradient)
        moves.append(move.flatten())
    return (moves[0] / moves[1]).tolist()


@pytest.mark.parametrize(
    ("make", "is_sparse"), [(torch.optim.Adam, False), (torch.optim.SparseAdam, True), (torch.optim.Adagrad, False)]
)
def test_a_row_that_only_one_worker_trains_gets_the_factor_twice(make, is_sparse):
    assert embedding_moves(make, is_sparse) == pytest.approx([1, FACTOR], rel=0.01)


def test_the_default_factor_is_lower_only_for_common_rows():
    assert embedding_moves(torch.optim.Adam, setting=None) == pytest.approx([1 / 2, FACTOR], rel=0.01)


@pytest.mark.parametrize("shape", [(40,), (40, 2), (40, 2, 3)])
def test_a_parameter_whose_rows_are_trained_rarely_counts_as_an_embedding(run, shape):
    def last_move(module):
        one = run(module=module, slow_momentum=False)
        for row in range(40):
            gradient = torch.zeros_like(one.weight)
            gradient[row] = 1
            move = one.step(gradient, number=row)
        return move[-1].mean().item()

    embedding = nn.Embedding.from_pretrained(torch.zeros(40, 1).double(), freeze=False)
    assert last_move(nn.ParameterList([torch.zeros(shape).double()])) == pytest.approx(last_move(embedding))


def test_an_added_decay_erases_the_initial_values_of_a_row_and_not_what_other_workers_learn(run):
    table = nn.Embedding.from_pretrained(torch.full((1, 1), 0.3).double(), freeze=False)
    one = run(module=table, slow_momentum=False, weight_decay=1e-8)
    for _ in range(50):
        one.step(0.0)
    assert abs(one.weight.item()) < 2 * RATE
    one.weight.data += 1  # as gossip does
    assert not any(one.step(0.0) for _ in range(10))


def test_the_decay_of_a_rare_row_is_not_lengthened(run):
    table = nn.Embedding.from_pretrained(torch.ones(1, 1).double(), freeze=False)
    one = run(torch.optim.AdamW, table, slow_momentum=False, weight_decay=0.1, betas=(0.0, 0.999))
    for step in range(100):
        before, move = one.weight.item(), one.step(float(step == 50))
    assert move.item() / before == pytest.approx(0.1, abs=1e-10)
