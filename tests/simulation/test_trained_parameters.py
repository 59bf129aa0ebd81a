"""A parameter gossips from the time at which some worker has trained it, and the others never travel."""

import os
import time
from functools import partial

import pytest
import torch
from torch import nn

from lightning_decgan import Node
from tests.simulation.commands import results_of
from tests.simulation.runners import simulated

BASE_NUMBERS = 400_000


def new_model():
    torch.manual_seed(0)
    sizes = {"base": BASE_NUMBERS, "adapter": 8, "late": 2000}
    return nn.ParameterDict({name: torch.randn(size) for name, size in sizes.items()})


def pull(model, optimizer, target):
    """Take a step that moves each parameter with a gradient a tenth of the way to a target."""
    model.zero_grad()
    sum((each - target).square().sum() for each in model.values()).backward()
    time.sleep(0.1)
    optimizer.step()


def in_rounds(lab, script, machines=(0, 1)):
    hosts = [lab.network.add() for _ in {*machines}]
    return results_of(lab, lab.torchrun(lambda: script(int(os.environ["RANK"])), [hosts[each] for each in machines]))


@pytest.mark.parametrize("frozen", ["from the start", "before the first step", "by leaving it out"])
@simulated
def test_a_frozen_base_is_neither_sent_nor_copied_also_for_a_newcomer(lab, frozen):
    def script(rank):
        model = new_model()
        trained = [model["adapter"], model["late"]] if frozen == "by leaving it out" else [*model.values()]
        model["base"].requires_grad_(frozen != "from the start")
        with Node(model, [optimizer := torch.optim.SGD(trained, 0.05)], lr_scale=1) as node:
            model["base"].requires_grad_(frozen == "by leaving it out")
            while node.progress < 40:
                pull(model, optimizer, rank)
                node.step()
            kept = [*node.engine._parts.exchanges.origin.tensors], node.engine._parts.gossiper.vector.names
        return kept, node.engine._parts.peers.mesh.bytes_sent, model["adapter"].detach()

    first = lab.run(partial(script, 0))
    lab.wait(1)
    second = lab.run(partial(script, 1), join=first.machine)
    (its_kept, its_bytes, its_adapter), (kept, size_bytes, adapter) = results_of(lab, [first, second])
    assert its_kept[1] == kept[1] == ("adapter", "late")
    assert "base" not in its_kept[0] + kept[0]
    assert its_bytes + size_bytes < BASE_NUMBERS * 4 / 2
    assert torch.equal(adapter, its_adapter)
    assert adapter.tolist() == pytest.approx([0.5] * 8, abs=0.25)


@pytest.mark.parametrize(
    ("trainers", "machines"), [((0, 1), (0, 1)), ((1,), (0, 1)), ((3,), (0, 0, 1, 1))], ids=["all", "one", "a follower"]
)
@simulated
def test_a_layer_gossips_once_any_worker_has_unfrozen_it_and_after_it_is_frozen_again(lab, trainers, machines):
    def script(rank):
        model = new_model().requires_grad_(False)
        model["adapter"].requires_grad_(True)
        optimizer, names, origins = torch.optim.SGD(model.parameters(), 0.05), [], []
        with Node(model, [optimizer], lr_scale=1, compression="auto", group_devices=True) as node:
            for batch in range(50):
                model["late"].requires_grad_(rank in trainers and 5 <= batch < 15)
                pull(model, optimizer, rank)
                node.step()
                names.append(node.engine._parts.gossiper.vector.names)
                origins.append(node.engine._parts.exchanges.origin.digest())
            return names[4], names[-1], origins[-1], model["late"].detach().clone()

    results = in_rounds(lab, script, machines)
    assert {(before, after) for before, after, *_ in results} == {(("adapter",), ("adapter", "late"))}
    assert results[0][2] == results[machines.index(1)][2], "the links must start from the same reference"
    for *_, late in results:
        torch.testing.assert_close(late, results[0][3], rtol=0, atol=1e-3)
    assert (results[0][3] - new_model()["late"]).abs().mean() > 0.1


@simulated
def test_players_that_begin_frozen_and_take_turns_both_gossip(lab):
    def script(rank):
        model = new_model().requires_grad_(False)
        del model["base"]
        optimizers = [torch.optim.SGD([each], 0.05) for each in model.values()]
        with Node(model, optimizers, lr_scale=1) as node:
            for batch in range(100):
                player = [*model.values()][batch % 2].requires_grad_(True)
                pull(model, optimizers[batch % 2], rank)
                player.requires_grad_(False)
                node.step()
            return torch.cat([*model.values()])

    for weights in in_rounds(lab, script):
        assert (weights - 0.5).abs().max() < 0.1


@simulated
def test_a_parameter_that_is_updated_by_hand_gossips_and_a_moving_average_does_not(lab):
    def script(rank):
        model = new_model()
        average, multiplier = model.pop("base"), model["late"]
        holder = nn.ModuleList([model, nn.ParameterList([average])])
        optimizer, lowest = torch.optim.SGD([model["adapter"]], 0.05), 0.0
        multiplier.data.zero_()
        with Node(holder, [optimizer], lr_scale=1) as node:
            for _ in range(60):
                lowest = min(lowest, multiplier.min().item())
                pull(model, optimizer, rank + torch.randn(()) / 100)
                multiplier.data.sub_(multiplier.grad, alpha=0.05).clamp_(min=0)
                multiplier.grad = None
                average.data.lerp_(multiplier.data.mean(), 0.1)
                node.step()
            return node.engine._parts.gossiper.vector.names, lowest, multiplier.mean().item()

    expected = ("0.adapter", "0.late"), 0, pytest.approx(0.5, abs=0.1)
    assert in_rounds(lab, script) == [expected] * 2
