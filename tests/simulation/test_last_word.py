"""What a program does to its weights after an optimizer's step is what its next forward pass sees."""

import copy
import os
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.optim import OptimisticSGD
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.distributed.models import make_trainer
from tests.simulation import scripts
from tests.simulation.commands import on_two_machines, results_of, separate_fabrics
from tests.simulation.runners import simulated

SIZE, BATCHES, LIMIT, RATE = 300, 36, 0.25, 0.1


ALONE, GROUPS = (0, 1), (0, 0, 1, 1)  # the machine of each worker


def new_layer():
    layer = nn.Linear(SIZE, 1, bias=False).double()
    nn.init.zeros_(layer.weight)
    return layer


def gradient(rank, batch):
    return torch.randn(SIZE, dtype=torch.float64, generator=torch.Generator().manual_seed(1000 * rank + batch))


def clip(layer):
    layer.weight.data.clamp_(-LIMIT, LIMIT)


class Clipping(torch.optim.SGD):
    constrains_weights = True

    def step(self, closure=None):
        super().step(closure)
        self.param_groups[0]["params"][0].data.clamp_(-LIMIT, LIMIT)


def train_two_players(front_end, clips, every, rank, **settings):
    """Clip the critic, which steps first. Return the largest weight that it has in a forward pass, and its weights."""
    layers = critic, _ = new_layer(), new_layer()
    kinds = {"subclass": Clipping, "optimistic": OptimisticSGD}.get(clips, torch.optim.SGD), torch.optim.SGD
    optimizers = [kind(layer.parameters(), RATE) for kind, layer in zip(kinds, layers, strict=True)]
    if clips == "hook":
        optimizers[0].register_step_post_hook(lambda *_: clip(critic))
    calls, node, largest = layers, None, 0.0
    if front_end == "script":
        calls = [*map(DistributedDataParallel, layers)]
    elif front_end == "fabric":
        fabric = Fabric(strategy=FabricStrategy(), accelerator="cpu", devices=1)
        fabric.launch()
        calls, optimizers = zip(*map(fabric.setup, layers, optimizers), strict=True)
    else:
        node = Node(nn.ModuleList(layers), optimizers, lr_scale=1, **settings)
    for batch in range(BATCHES):
        for player, (call, optimizer) in enumerate(zip(calls, optimizers, strict=True)):
            largest = max(largest, critic.weight.abs().max().item())
            if player == 0 and batch % every:
                continue
            optimizer.zero_grad()
            call(gradient(rank, batch) * (batch < BATCHES / 2)).backward()
            time.sleep(0.1)
            optimizer.step()
            if player == 0 and clips not in ("hook", "subclass"):
                clip(critic)
        if node:
            node.step()
    weights = critic.weight.detach()[0].clone()
    dist.barrier()
    return largest, weights


def in_rounds(lab, script, machines=ALONE):
    hosts = [lab.network.add() for _ in {*machines}]
    return results_of(lab, lab.torchrun(lambda: script(int(os.environ["RANK"])), [hosts[each] for each in machines]))


def assert_clipped_and_mixed(results):
    assert [largest for largest, _ in results] == [LIMIT] * len(results)
    torch.testing.assert_close(results[0][1], results[-1][1], rtol=0, atol=LIMIT / 10)


@pytest.mark.parametrize(
    ("machines", "clips", "every", "settings"),
    [
        (ALONE, "loop", 3, {"compression": "int8"}),
        (ALONE, "hook", 1, {}),
        (ALONE, "optimistic", 1, {"overlap": False}),
        (ALONE, "loop", 2, {"overlap": False, "compression": "int8"}),
        (ALONE, "loop", 2, {"pace": "own"}),
        (GROUPS, "hook", 3, {"compression": "auto"}),
        (GROUPS, "subclass", 1, {}),
        (GROUPS, "loop", 2, {"pace": "own"}),
    ],
    ids=str,
)
@simulated
def test_no_forward_pass_of_a_node_sees_weights_beyond_the_clip(lab, machines, clips, every, settings):
    results = in_rounds(
        lab,
        lambda rank: train_two_players("node", clips, every, rank, group_devices=machines == GROUPS, **settings),
        machines,
    )
    assert_clipped_and_mixed(results)
    if machines == GROUPS:
        assert torch.equal(results[0][1], results[1][1])


@pytest.mark.parametrize("every", [1, 3])
@pytest.mark.parametrize("front_end", ["script", "fabric"])
@simulated
def test_nor_does_one_of_a_loop_whose_batches_are_not_seen(lab, front_end, every):
    def script(rank):
        return train_two_players(front_end, "loop", every, rank)

    if front_end == "fabric":
        separate_fabrics(lab)
        assert_clipped_and_mixed(on_two_machines(lab, script))
    else:
        assert_clipped_and_mixed(results_of(lab, scripts.start(lab, script)))


@simulated
def test_clipped_gossip_is_projected_decentralized_descent(lab):
    results = in_rounds(lab, lambda rank: train_two_players("node", "loop", 1, rank))
    weights = torch.zeros(2, SIZE, dtype=torch.float64)
    for batch in range(BATCHES):
        gradients = torch.stack([gradient(0, batch), gradient(1, batch)]) * (batch < BATCHES / 2)
        weights = (weights.mean(0) - RATE * gradients).clamp(-LIMIT, LIMIT)
    torch.testing.assert_close(torch.stack([each for _, each in results]), weights, rtol=0, atol=1e-12)


@pytest.mark.parametrize("settings", [{}, {"compression": "auto"}, {"pace": "own"}], ids=str)
@simulated
def test_increments_that_wait_for_a_step_keep_the_mean_and_are_resumed(lab, settings):
    def train(rank, batches, state=None):
        layers = nn.ModuleList([new_layer(), new_layer()])
        optimizers = [torch.optim.SGD(layer.parameters(), RATE) for layer in layers]
        with Node(layers, optimizers, lr_scale=1, **settings) as node:
            if state:
                node.load_state_dict(state)
            for batch in batches:
                layers.zero_grad()
                layers[batch % 2](gradient(rank, batch)).backward()
                time.sleep(0.1)
                optimizers[batch % 2].step()
                node.step()
            saved = torch.utils._pytree.tree_map_only(torch.Tensor, torch.clone, node.state_dict())
        return saved, layers[0].weight.detach()[0]

    def script(rank):
        whole, mean = train(rank, range(12))
        if not settings:
            half, _ = train(rank, range(6))
            assert half["gossip"]["pending"]
            resumed, _ = train(rank, range(6, 12), half)
            torch.testing.assert_close(resumed["state_dict"], whole["state_dict"], rtol=0, atol=0)
        return mean

    expected = -RATE * sum(gradient(rank, batch) for rank in range(2) for batch in range(0, 12, 2)) / 2
    for mean in in_rounds(lab, script):
        torch.testing.assert_close(mean, expected, rtol=0, atol=1e-12)


class Normalized(LightningModule):
    def __init__(self, is_manual, errors):
        super().__init__()
        self.layer, self.automatic_optimization, self.note = new_layer(), not is_manual, errors.append
        nn.init.constant_(self.layer.weight, SIZE**-0.5)

    def training_step(self, batch, index):
        self.note(abs(self.layer.weight.norm().item() - 1))
        time.sleep(0.1)
        loss = self.layer(gradient(self.global_rank, self.global_step))
        if self.automatic_optimization:
            return loss
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        self.optimizers().step()
        self.layer.weight.data /= self.layer.weight.norm()
        return None

    def on_train_batch_end(self, *_):
        if self.automatic_optimization:
            self.layer.weight.data /= self.layer.weight.norm()

    def validation_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


@pytest.mark.parametrize(
    ("is_manual", "settings"),
    [(True, {"slow_momentum": True}), (True, {"overlap": False}), (True, {"data": "own"}), (False, {"pace": "own"})],
    ids=str,
)
@simulated
def test_a_modules_weights_stay_normalized_also_across_validations(lab, is_manual, settings):
    def script(rank):
        trainer = make_trainer(DecentralizedGossipStrategy(**settings), 2, max_epochs=3)
        trainer.fit(Normalized(is_manual, errors := []), DataLoader(range(16)), DataLoader(range(2)))
        return max(errors)

    assert max(in_rounds(lab, script)) < 1e-12


@pytest.mark.parametrize("trial_comes_first", [True, False], ids=["meta-learning", "unrolled"])
@simulated
def test_trial_steps_that_the_program_takes_back_lose_no_increments(lab, trial_comes_first):
    def script(rank):
        layer = new_layer()
        optimizer = torch.optim.SGD(layer.parameters(), RATE)

        def try_step(stepper):
            before = layer.weight.detach().clone()
            stepper.step()
            layer.weight.data.copy_(before)

        with Node(layer, [optimizer], lr_scale=1) as node:
            for batch in range(12):
                layer.weight.grad = gradient(rank, batch)[None] * (batch == 6)
                if trial_comes_first:
                    try_step(torch.optim.SGD(layer.parameters(), RATE))
                optimizer.step()
                if not trial_comes_first:
                    try_step(optimizer)
                node.step()
            return layer.weight.detach()[0].clone()

    for weights in in_rounds(lab, script):
        torch.testing.assert_close(weights, -RATE * (gradient(0, 6) + gradient(1, 6)) / 2, rtol=0, atol=1e-12)


class Sharpness(torch.optim.Optimizer):
    """Calls its closure at other weights, as SAM does, and then steps from those that it has saved."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": RATE})

    def step(self, closure):
        group = self.param_groups[0]
        weight = group["params"][0]
        saved = weight.detach().clone()
        weight.data += 0.05 * weight.grad
        closure()
        weight.data.copy_(saved - group["lr"] * weight.grad)


@pytest.mark.parametrize("method", ["extragradient", "sharpness"])
@simulated
def test_steps_from_saved_weights_lose_no_increments(lab, method):
    def script(rank):
        layers = nn.ModuleList([new_layer(), new_layer()])
        kind = Sharpness if method == "sharpness" else partial(torch.optim.SGD, lr=RATE)
        optimizers = [kind(layer.parameters()) for layer in layers]
        with Node(layers, optimizers, lr_scale=1) as node:
            for batch in range(8):
                for layer in layers:
                    layer.weight.grad = gradient(rank, batch)[None] * (batch < 4)
                if method == "extragradient":
                    saved = copy.deepcopy(layers.state_dict())
                    for optimizer in optimizers:
                        optimizer.step()
                    layers.load_state_dict(saved)
                for optimizer in optimizers:
                    optimizer.step(lambda: None)
                node.step()
            return [layer.weight.detach()[0].clone() for layer in layers]

    mean = -RATE * sum(gradient(rank, batch) for rank in range(2) for batch in range(4)) / 2
    for weights in in_rounds(lab, script):
        torch.testing.assert_close(weights, [mean, mean], rtol=0, atol=1e-12)


class Unrecorded(torch.optim.SGD):
    """Changes the weights without autograd's knowledge, as many older optimizers do."""

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data.add_(parameter.grad, alpha=-self.param_groups[0]["lr"])


@pytest.mark.parametrize("machines", [ALONE, GROUPS], ids=str)
@simulated
def test_increments_do_not_spoil_a_graph_that_the_optimizers_step_leaves_valid(lab, machines):
    def script(rank):
        layers = critic, generator = nn.ModuleList([new_layer(), new_layer()])
        optimizers = [Unrecorded(layer.parameters(), RATE) for layer in layers]
        with Node(layers, optimizers, lr_scale=1, group_devices=machines == GROUPS) as node:
            for batch in range(8):
                layers.zero_grad()
                score = critic(generator.weight + gradient(rank, batch))
                if batch % 2:
                    score.backward(retain_graph=True, inputs=[critic.weight])
                    optimizers[0].step()
                score.neg().backward(inputs=[generator.weight])
                optimizers[1].step()
                node.step()
        return critic.weight.detach()

    first, *_, last = in_rounds(lab, script, machines)
    assert torch.equal(first, last)


@simulated
def test_sites_step_half_precision_weights_within_autocast(lab):
    def script(rank):
        layer = new_layer().half()
        optimizer = torch.optim.SGD(layer.parameters(), RATE)
        with Node(layer, [optimizer], data="own") as node:
            for batch in range(8):
                layer.weight.grad = gradient(rank, batch)[None].half()
                time.sleep(0.1)
                with torch.autocast("cpu", torch.bfloat16):
                    optimizer.step()
                node.step()
        return layer.weight.detach()

    first, second = in_rounds(lab, script)
    assert first.any()
    assert torch.equal(first, second)
