"""The baselines, and what each method costs on an emulated network, against closed forms."""

import json
import math
import os
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, Trainer
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.baselines import DDP, LocalSGD, PowerSGD
from lightning_decgan.callbacks import RunSummary, StopAfterBatches
from lightning_decgan.callbacks.emulated_clock import EmulatedClock
from lightning_decgan.peers.transport.emulation import Network
from tests.distributed.workers import run_cases

pytestmark = pytest.mark.processes

WORKERS, STEPS, SIDE, RATE = 3, 12, 256, 0.5
MODEL_BYTES = 4 * SIDE**2
NETWORK = Network(mbit=1, latency_ms=30, step_ms=100)
RING_BYTES = 2 * (WORKERS - 1) / WORKERS * MODEL_BYTES
MEAN_SECONDS = NETWORK.transfer_seconds(RING_BYTES / 2, rounds=2 * (WORKERS - 1))  # in 16 bits
FITTING_STEPS = math.ceil(2 * MEAN_SECONDS / 0.05)


def target(rank):
    """A matrix of rank 1, which PowerSGD can send without loss."""
    return (rank + 1.0) * torch.linspace(0.1, 1, SIDE).outer(torch.linspace(1, 2, SIDE))


class Pulled(LightningModule):
    """Each worker pulls the weights towards its own target."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(SIDE, SIDE))

    def loss(self, weight):
        return (weight - target(self.global_rank)).square().sum() / 2

    def training_step(self, batch, batch_idx):
        return self.loss(self.weight)

    def validation_step(self, batch, batch_idx):
        self.log("mean", self.weight.mean())
        self.all_gather(torch.zeros(50_000))

    def configure_optimizers(self):
        return torch.optim.SGD([self.weight], RATE)


class TwoPasses(Pulled):
    """Two networks take turns, and only one has gradients in each backward pass."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.other = torch.nn.Parameter(torch.zeros(SIDE, SIDE))

    def training_step(self, batch, batch_idx):
        for optimizer, weight in zip(self.optimizers(), (self.weight, self.other), strict=True):
            optimizer.zero_grad()
            self.manual_backward(self.loss(weight))
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.SGD([weight], RATE) for weight in (self.weight, self.other)]


class GrowsLater(Pulled):
    """A frozen layer is in the optimizer from the start, and in the third step another joins it."""

    def __init__(self):
        super().__init__()
        self.late = torch.nn.Parameter(torch.zeros(SIDE, SIDE), requires_grad=False)
        self.frozen = torch.nn.Parameter(torch.zeros(SIDE, SIDE), requires_grad=False)

    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 2:
            self.trainer.optimizers[0].add_param_group({"params": [self.late.requires_grad_()]})

    def training_step(self, batch, batch_idx):
        return self.loss(self.weight) + self.loss(self.late)

    def configure_optimizers(self):
        return torch.optim.SGD([self.weight, self.frozen], RATE)


class OwnMessages(Callback):
    def on_train_batch_end(self, trainer, *_):
        rank = trainer.global_rank
        sent = dist.isend(torch.ones(25_000), (rank + 1) % WORKERS)
        dist.irecv(torch.empty(25_000), (rank - 1) % WORKERS).wait()
        sent.wait()


def fit(folder, make, options, module=Pulled, network=NETWORK, steps=STEPS, every=None, callbacks=()):
    strategy, module, path = make(**options), module(), folder / f"{os.environ['RANK']}.json"
    callbacks = [EmulatedClock(network, strategy), StopAfterBatches(steps), *callbacks, RunSummary(path)]
    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    trainer = Trainer(
        strategy=strategy, accelerator="cpu", devices=WORKERS, max_epochs=1, callbacks=callbacks,
        val_check_interval=every or steps, num_sanity_val_steps=0, **quiet,
    )  # fmt: skip
    trainer.fit(module, DataLoader(range(10_000)), DataLoader(range(WORKERS)))
    summary = json.loads(path.read_text()) if trainer.is_global_zero else None
    return {"summary": summary, "weights": [weight.detach() for weight in module.parameters()]}


@pytest.fixture(scope="module")
def baselines(tmp_path_factory):
    folder = tmp_path_factory.mktemp("baselines")
    diloco = {"every": 4, "outer_lr": 0.7, "outer_momentum": 0.9}
    cases = {
        "ddp": (DDP, {}),
        "fp16": (DDP, {"ddp_comm_hook": fp16_compress_hook}),
        "power": (PowerSGD, {"rank": 1, "warm_up": 2, "find_unused_parameters": True}, TwoPasses),
        "local": (LocalSGD, {"every": 4}),
        "diloco": (LocalSGD, diloco),
        "often validated": (LocalSGD, diloco, Pulled, NETWORK, STEPS, 3),
        "ends between": (LocalSGD, diloco, Pulled, NETWORK, 3),
        "grows": (LocalSGD, {"every": 4}, GrowsLater),
        "fitted": (LocalSGD, {}, Pulled, replace(NETWORK, step_ms=50), FITTING_STEPS * 2),
    }
    return run_cases(WORKERS, {name: (fit, folder, *case) for name, case in cases.items()})


@pytest.fixture(scope="module")
def gossip(tmp_path_factory):
    folder, exact = tmp_path_factory.mktemp("gossip"), {"compression": "exact", "topology": "ring"}
    thin = Network(mbit=0.4, latency_ms=10, step_ms=100, all_means=False)
    cases = {
        "paper": (exact | {"overlap": False},),
        "textbook": (exact,),
        "own messages": (exact, Pulled, NETWORK, STEPS, None, [OwnMessages()]),
        "all means": (exact | {"overlap": False}, Pulled, NETWORK, STEPS, STEPS // 3),
        "last mean": (exact | {"overlap": False}, Pulled, replace(NETWORK, all_means=False), STEPS, STEPS // 3),
        "default": ({}, Pulled, thin, 120, 40),
    }
    return run_cases(WORKERS, {name: (fit, folder, DecentralizedGossipStrategy, *case) for name, case in cases.items()})


def last_validation(outcomes):
    return outcomes[0]["summary"]["validations"][-1]


def sent_in_training(outcomes):
    """Without the weights at the start, and the validation's own gather."""
    return last_validation(outcomes)["bytes_sent"] - 2 * MODEL_BYTES - (WORKERS - 1) * 200_000


MEAN_TARGET = sum(map(target, range(WORKERS))) / WORKERS


@pytest.mark.parametrize(("name", "part"), [("ddp", 1), ("fp16", 0.5)])
def test_ddp_takes_a_ring_all_reduce_and_lightnings_broadcast_in_each_step(baselines, name, part):
    step_seconds = 0.1 + NETWORK.transfer_seconds(part * RING_BYTES, rounds=2 * (WORKERS - 1) + 2)
    assert last_validation(baselines[name])["seconds"] == pytest.approx(STEPS * step_seconds, rel=0.05)
    assert sent_in_training(baselines[name]) == pytest.approx(STEPS * part * RING_BYTES, rel=0.01)
    for outcome in baselines[name]:
        torch.testing.assert_close(outcome["weights"][0], (1 - 0.5**STEPS) * MEAN_TARGET, rtol=2e-3, atol=0)


def test_powersgd_gives_each_of_two_networks_what_ddp_would_for_a_fraction_of_the_bytes(baselines):
    for outcome in baselines["power"]:
        for weight in outcome["weights"]:
            torch.testing.assert_close(weight, (1 - 0.5**STEPS) * MEAN_TARGET, rtol=1e-4, atol=0)
    warm_up_bytes, start_bytes = 2 * RING_BYTES, 2 * MODEL_BYTES  # the second network's
    low_rank_bytes = (2 * STEPS - 2) * RING_BYTES * 2 / SIDE
    assert sent_in_training(baselines["power"]) == pytest.approx(start_bytes + warm_up_bytes + low_rank_bytes, rel=0.01)


@pytest.mark.parametrize(("name", "outer_lr", "momentum"), [("local", 1.0, 0.0), ("diloco", 0.7, 0.9)])
def test_local_sgd_and_diloco_follow_their_equations(baselines, name, outer_lr, momentum):
    common, velocity = torch.zeros(SIDE, SIDE, dtype=torch.float64), 0.0
    for _ in range(STEPS // 4):
        change = (1 - 0.5**4) * (MEAN_TARGET.double() - common)
        velocity = momentum * velocity + change
        common += outer_lr * (change + momentum * velocity)
    for outcome in baselines[name]:
        torch.testing.assert_close(outcome["weights"][0].double(), common, rtol=4e-3, atol=0)  # they travel in 16 bits
    means_seconds = STEPS // 4 * MEAN_SECONDS
    assert last_validation(baselines[name])["seconds"] == pytest.approx(STEPS * 0.1 + means_seconds, abs=1e-3)


def test_a_validation_sees_the_workers_mean_and_does_not_change_diloco(baselines):
    for seldom, often in zip(baselines["diloco"], baselines["often validated"], strict=True):
        assert torch.equal(seldom["weights"][0], often["weights"][0])
    mean = (1 - 0.5**3) * MEAN_TARGET
    first = baselines["often validated"][0]["summary"]["validations"][0]
    assert first["values"]["mean"] == pytest.approx(mean.mean().item(), rel=1e-3)
    for outcome in baselines["ends between"]:
        torch.testing.assert_close(outcome["weights"][0], mean, rtol=4e-3, atol=0)


def test_local_sgd_averages_a_layer_that_joins_later_and_sends_no_frozen_one(baselines):
    for outcome in baselines["grows"]:
        torch.testing.assert_close(outcome["weights"][1], (1 - 0.5 ** (STEPS - 2)) * MEAN_TARGET, rtol=4e-3, atol=0)
    assert last_validation(baselines["grows"])["bytes_sent"] == pytest.approx(STEPS // 4 * RING_BYTES, abs=1)


def test_on_a_slow_line_local_sgd_waits_for_a_third_of_the_time(baselines):
    assert FITTING_STEPS > 50
    seconds = last_validation(baselines["fitted"])["seconds"]
    assert seconds == pytest.approx(2 * (FITTING_STEPS * 0.05 + MEAN_SECONDS), abs=1e-3)


@pytest.mark.parametrize(("name", "hidden_seconds"), [("paper", 0.0), ("textbook", 0.1)])
def test_exact_gossip_waits_for_two_models_in_each_step_and_for_the_mean(gossip, name, hidden_seconds):
    step_seconds = 0.1 + NETWORK.transfer_seconds(2 * MODEL_BYTES, rounds=1) - hidden_seconds
    waits = STEPS if name == "paper" else STEPS - 1  # with overlap, the last exchange is applied at the validation
    expected = waits * step_seconds + NETWORK.transfer_seconds(RING_BYTES, rounds=2)
    assert last_validation(gossip[name])["seconds"] == pytest.approx(expected, rel=0.04)
    assert gossip[name][0]["summary"]["extras"] == []


def test_the_programs_own_messages_count_as_bytes_and_as_time(gossip):
    plain, own = (gossip[name][0]["summary"] for name in ("textbook", "own messages"))
    for before, after in zip(plain["bytes_sent_per_worker"], own["bytes_sent_per_worker"], strict=True):
        assert after - before == pytest.approx(STEPS * 100_000, rel=0.05)
    more_seconds = own["network"]["seconds"] - plain["network"]["seconds"]
    assert more_seconds == pytest.approx(STEPS * NETWORK.transfer_seconds(100_000, rounds=1), rel=0.1)


def test_default_gossip_sends_what_the_line_carries_and_no_step_waits(gossip):
    summary = gossip["default"][0]["summary"]
    assert summary["extras"] == ["compression Auto()"]
    assert any("carry" in event["detail"] and "in 1 bit" in event["detail"] for event in summary["events"])
    first, _, last = summary["validations"]
    assert last["seconds"] - first["seconds"] == pytest.approx(80 * 0.1, rel=0.2)


def test_only_the_last_mean_counts_unless_all_are_asked_for(gossip):
    once, every, last = (last_validation(gossip[name])["seconds"] for name in ("paper", "all means", "last mean"))
    mean_seconds = NETWORK.transfer_seconds(RING_BYTES, rounds=2)
    assert 2 < (every - once) / mean_seconds < 3, "two more means, and the short collectives around them"
    assert (last - once) / mean_seconds == pytest.approx(0, abs=0.3)


def test_a_strategy_that_does_not_tell_what_it_sends_is_refused():
    with pytest.raises(ValueError, match="needs gossip or one of the baselines, found the strategy ddp_spawn"):
        EmulatedClock(NETWORK, "ddp_spawn")
