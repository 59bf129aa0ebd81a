"""On a slow line the mean is short, the same everywhere, sent once and visible, and training does not wait for it."""

import copy
import itertools
import json
import math
import time
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.gossip.averaging.consensus import Consensus
from lightning_decgan.gossip.averaging.weighing import Lag
from lightning_decgan.strategy.checkpoints import format as stored
from lightning_decgan.utils.temporary import changed
from tests.distributed.models import make_trainer
from tests.simulation.runners import run_peers, run_workers, simulate, simulated

SHAPE = 50, 31, 7, 7


def noise(seed, shape=SHAPE):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def take_mean(peers, kinds, bytes_a_second=1e4, fault=""):
    """The workers have come 0.01 from the origin, and are 0.001 apart. Only worker 0 has trained every step."""
    worker = peers.mesh.worker
    origin = noise(10).bfloat16()
    point = origin + 0.01 * noise(11)
    values = {
        "weight": (point + 0.001 * noise(worker)).contiguous(memory_format=torch.channels_last),
        "average": point + 0.002 * noise(20 + worker),
        "frozen": noise(12),
        "unrelated": noise(30 + worker, 5000),
        "bias": noise(worker, 8),
    }
    if fault == "nan" and worker == 1:
        values["weight"][3] = torch.nan
    model = nn.ParameterDict({name: value.clone() for name, value in values.items()})
    mean = Consensus(lambda: [model])
    mean.inventory.gossiped = {id(model[name]) for name in ("weight", "frozen", "bias")}
    references = {"origin": origin, "point": point, "differing": point + worker}
    sent, send = [], peers.mesh.send

    def counting(to, topic, head, *rest):
        if topic == "share" and head["what"] == "a rounded mean":
            sent.append(len(rest[0]))
            if fault == "leaves" and worker == 2 and len(sent) == 3:
                peers.mesh.close()
                raise InterruptedError
        return send(to, topic, head, *rest)

    peers.mesh.send, peers.collectives.outlive_losses = counting, True
    known = {kind: {"weight": references[kind]} for kind in kinds}
    try:
        mean.take(peers.collectives, 1 / (1 + worker), Lag.STEADY if worker else Lag.NONE, bytes_a_second, known)
    except InterruptedError:
        return None
    return values, {name: mean.means[model[name]] for name in values}, 8 * sum(sent) / origin.numel()


def exact_mean(owns, name):
    masses = [1 / (1 + worker) for worker in range(len(owns))]
    return (sum(mass * own[name].double() for mass, own in zip(masses, owns, strict=True)) / sum(masses)).float()


def are_equal(first, *others):
    return all(torch.equal(first[name], other[name]) for other in others for name in first)


@pytest.mark.parametrize(
    ("workers", "kinds", "most_bits"),
    [(2, ["origin", "point"], 3.2), (2, ["origin", "differing"], 6.2), (2, [], 14.4), (3, ["origin"], 11.7)],
    ids=str,
)
def test_a_short_mean_is_the_same_everywhere_and_much_nearer_to_the_exact_one_than_a_worker(workers, kinds, most_bits):
    owns, means, bits = zip(*run_peers(workers, take_mean, kinds).values(), strict=True)
    assert are_equal(*means)
    assert 0 < bits[1] < most_bits
    exact = exact_mean(owns, "weight")
    distance = torch.stack([own["weight"] - exact for own in owns]).std()
    assert (means[0]["weight"] - exact).std() < 0.4 * distance
    assert (means[0]["average"] - owns[0]["average"]).std() < 0.0003
    assert are_equal({name: owns[0][name] for name in ("frozen", "unrelated")}, means[0])
    assert torch.equal(means[0]["bias"], exact_mean(owns, "bias"))


def test_the_mean_is_exact_on_a_fast_line():
    owns, means, _ = zip(*run_peers(2, take_mean, ["origin"], 1e8).values(), strict=True)
    assert are_equal({"weight": exact_mean(owns, "weight"), "average": owns[0]["average"]}, *means)


def test_a_worker_that_is_not_finite_is_left_out_on_a_slow_line_too():
    owns, means, _ = zip(*run_peers(2, take_mean, ["origin"], 1e4, "nan").values(), strict=True)
    assert are_equal(owns[0], *means)


def test_two_workers_agree_if_a_third_leaves_during_a_short_mean():
    owns, means, _ = zip(*filter(None, run_peers(3, take_mean, ["origin"], 1e4, "leaves").values()), strict=True)
    assert len(means) == 2
    assert are_equal(*means)
    assert (means[0]["weight"] - exact_mean(owns, "weight")).std() < 0.0004


class Wanders(LightningModule):
    """Its weights climb by 0.001 in each step, with noise, and it keeps a moving average of them."""

    def __init__(self, seconds, note=lambda *_: None, size=300_000):
        super().__init__()
        self.weight = nn.Parameter(0.02 * noise(0, size))
        self.average = copy.deepcopy(self.weight).requires_grad_(False)
        self.seconds, self.note = seconds, note

    def training_step(self, batch):
        time.sleep(self.seconds)
        self.note("batch")
        return -self.weight @ (1 + torch.randn_like(self.weight))

    def on_train_batch_end(self, *_):
        self.average.lerp_(self.weight.detach(), 0.2)

    def validation_step(self, batch):
        self.note("validation")
        self.log("step", float(self.global_step), batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD([self.weight], lr=0.001)


class Home:
    """A machine with 0.3 Mbit/s, on which the exact weights and their average would take over a minute."""

    def __init__(self, lab, seconds, first=None, saver=(), workers=2, flags=(), **settings):
        self.times = {"batch": [], "validation": []}
        self.module = Wanders(seconds, lambda kind: self.times[kind].append(lab.kernel.now))
        self.saver = ModelCheckpoint(disk := lab.folder / f"disk {len(lab.workers)}", **dict(saver))

        def train():
            usual = {"max_steps": 30, "callbacks": [self.saver], "enable_checkpointing": True}
            strategy = DecentralizedGossipStrategy(min_workers=workers, pace="own")
            trainer = make_trainer(strategy, 1, default_root_dir=disk, **usual | settings)
            trainer.fit(self.module, DataLoader(torch.zeros(1000)), DataLoader(torch.zeros(20)))
            return lab.kernel.now

        self.machine = lab.network.add(mbit=0.3, is_behind_router=bool(first))
        self.worker = lab.run(train, self.machine, first and first.machine, {"DECGAN_OPTIONS": json.dumps(dict(flags))})


def longest_gap(times):
    return max(later - earlier for earlier, later in itertools.pairwise(times))


@pytest.mark.parametrize("outage_seconds", [0, 25])
@simulated
def test_the_last_mean_is_sent_once_in_plain_sight_and_survives_a_break(lab, outage_seconds):
    homes = [first := Home(lab, 1.0), Home(lab, 1.0, first)]
    lab.until(lambda: first.worker.said("averaging the models"))
    if outage_seconds:
        lab.wait(6)
        lab.network.cut([first.machine], outage_seconds)
        lab.wait(10)
        lab.network.reset(first.machine)
    lab.finish()
    saved = torch.load(first.saver.best_model_path)["state_dict"]
    assert are_equal(saved, *(home.module.state_dict() for home in homes))
    assert float(saved["weight"].mean()) == pytest.approx(0.03, abs=0.002)
    for home in homes:
        last_batch, returned = home.times["batch"][-1], home.worker.result
        assert returned - last_batch < 16 + 1.2 * outage_seconds
        lines = [float(line.split()[0]) for line in lab.story if f"{home.worker.name}: averaging" in line]
        assert longest_gap([last_batch, *lines, returned]) < 5


@simulated
def test_each_of_four_homes_knows_its_slow_line_at_the_last_mean(lab):
    with mock.patch.object(Consensus, "take", autospec=True, side_effect=Consensus.take) as take:
        first = Home(lab, 1.0, workers=4)
        for _ in range(3):
            Home(lab, 1.0, first, workers=4)
        lab.finish()
    bandwidths = [call.args[4] for call in take.call_args_list]
    assert 0 < max(bandwidths) < 1e5, bandwidths


@pytest.mark.parametrize("flags", [{}, {"evaluate": "fast"}])
@simulated
def test_validations_that_wait_long_say_how_to_win_the_time_back(lab, flags):
    settings = {"saver": {"save_top_k": -1}, "max_steps": 50, "val_check_interval": 10}
    fast = Home(lab, 0.5, flags=flags, **settings)  # the other machine takes the flags from the run
    Home(lab, 1.0, fast, **settings)
    lab.finish()
    told = fast.worker.said("say --evaluate fast")
    assert (len(told), longest_gap(fast.times["batch"][10:]) < 4) == ((0, True) if flags else (1, False))


@simulated
def test_a_slower_friend_with_a_moving_average_does_not_hold_up_a_validation(lab):
    settings = {"max_steps": 50, "val_check_interval": 20, "flags": {"evaluate": "fast"}}
    fast = Home(lab, 0.5, **settings)
    slow = Home(lab, 1.0, fast, **settings)
    lab.finish()
    assert longest_gap(fast.times["batch"][10:]) < 4
    assert sum(when > fast.times["batch"][30] for when in slow.times["validation"]) == 1
    assert are_equal(fast.module.state_dict(), slow.module.state_dict())


@simulated
def test_a_machine_with_a_slow_disk_says_what_it_is_doing(lab):
    home = Home(lab, 0.1, workers=1, max_steps=2)
    with changed(stored, flush=lambda *_, **__: time.sleep(12)):
        lab.finish()
    lines = [float(line.split()[0]) for line in lab.story if f"{home.worker.name}: " in line]
    assert home.worker.said("waiting until a checkpoint is on disk")
    assert longest_gap([*lines, home.worker.result]) < 5


def losses_on_digits(lab, rate, steps_before):
    """Return the loss on held-back digits at the start, with the exact mean of two workers, and with the short one."""
    images, labels = map(torch.as_tensor, load_digits(return_X_y=True))
    start = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))

    def loss(model, rows=slice(1500, None)):
        return nn.functional.cross_entropy(model(images[rows].float() / 16).double(), labels[rows])

    def step(model, optimizer):
        optimizer.zero_grad()
        loss(model, torch.randint(1500, (16,))).backward()
        optimizer.step()

    def train():
        model = copy.deepcopy(start)
        with Node(model, [optimizer := torch.optim.Adam(model.parameters(), rate)], compression="auto") as node:
            for _ in range(150):
                time.sleep(0.1)
                step(model, optimizer)
                node.step()
            node.engine._parts.gossiper.finish()
            own = nn.utils.parameters_to_vector(model.parameters()).detach()
        return own, loss(model).item()

    optimizer = torch.optim.Adam(start.parameters())
    for _ in range(steps_before):
        step(start, optimizer)
    first_loss = loss(start).item()
    workers = lab.torchrun(train, [lab.network.add(mbit=0.2) for _ in range(2)])
    lab.finish()
    owns, (short_loss, other_loss) = zip(*(worker.result for worker in workers), strict=True)
    assert short_loss == other_loss
    nn.utils.vector_to_parameters(sum(owns) / 2, start.parameters())
    return first_loss, loss(start).item(), short_loss


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("rate", "steps_before"), [(1e-3, 0), (1e-5, 40)], ids=["training", "fine-tuning"])
def test_a_short_mean_keeps_what_the_workers_have_learned(rate, steps_before, seed):
    first, exact, short = simulate(losses_on_digits, rate, steps_before, seed=seed)
    print(f"loss at the start {first:.4f}, with the exact mean {exact:.9f}, with the short one {short:.9f}")
    assert 0 < abs(short - exact) < 0.01 * (first - exact)


def lag_of_an_average_on_the_first_worker(pace):
    class Model(Wanders):
        def on_train_batch_end(self, *_):
            if self.trainer.is_global_zero:
                super().on_train_batch_end()

    trainer = make_trainer(DecentralizedGossipStrategy(pace=pace), 2, max_steps=40, val_check_interval=20)
    trainer.fit(model := Model(0.01, size=1000), DataLoader(torch.zeros(100)), DataLoader(torch.zeros(2)))
    return float((model.weight.detach() - model.average).mean())


@pytest.mark.parametrize("pace", ["equal", "own"])
def test_an_average_that_only_the_first_worker_updates_comes_from_that_worker(pace):
    assert run_workers(2, lag_of_an_average_on_the_first_worker, pace) == pytest.approx([0.004] * 2, abs=0.0005)


def messages_of_a_mean(peers):
    """The workers are as far apart as a GAN's on a slow line: a third of their way from the origin."""
    weight = 3 * noise(11) + noise(peers.mesh.worker)
    model = nn.ParameterDict({"weight": 10 * noise(10) + weight})
    model["average"] = model["weight"].detach() + 0.8 * noise(12)
    mean = Consensus(lambda: [model])
    mean.inventory.gossiped = {id(model["weight"])}
    with mock.patch.object(peers.mesh, "send", wraps=peers.mesh.send) as send:
        mean.take(peers.collectives, bytes_a_second=65_000, references={"origin": {"weight": 10 * noise(10)}})
    return [len(call.args[3]) for call in send.call_args_list if call.args[1] == "share"]


def entropy(variance, tolerance):
    """Bits of a normal number that is rounded to a grid so fine that the error's deviation is `tolerance`."""
    return math.log2(math.sqrt(2 * math.pi * math.e * variance) / (math.sqrt(12) * tolerance))


def test_four_workers_on_a_thin_line_send_few_bits_in_bursts_that_fit_a_short_queue():
    """Each sends 3/4 of its numbers to those who add them up, and then its quarter of the mean to three others."""
    spread = 3 / 4  # the variance of four workers about their mean
    tolerance = math.sqrt(spread) / 3
    # The weight goes as its difference from the origin. The average goes as its difference from the weight's mean.
    weight = entropy(3**2 + 1, tolerance) + entropy(3**2 + 1 / 4, tolerance)
    average = entropy(0.8**2 + spread, 0.6 * tolerance) + entropy(0.8**2, 0.6 * tolerance)
    steps = 4 * 16 / 256  # each of the four has a bfloat16 for a block of numbers
    least = 3 / 4 * (weight + average + steps)  # 9.8 bits
    for sizes in run_peers(4, messages_of_a_mean).values():
        assert 3 * max(sizes) < 16_000
        assert least < 8 * sum(sizes) / noise(0).numel() < 1.1 * least, "a tenth for whole-bit codes and their tables"


def last_mean_of_a_gan(peers, names):
    """The workers are as far apart as on a home's line, and the discriminator has half the generator's weights."""
    worker, half = peers.mesh.worker, noise(0).numel() // 2
    origin = {"generator": 10 * noise(10), "discriminator": 10 * noise(11, half), "average": 10 * noise(10)}
    average = origin["generator"] + 4.5 * noise(12)
    values = {
        "generator": average + noise(13) + noise(worker),
        "discriminator": origin["discriminator"] + 5 * noise(14, half) + noise(20 + worker, half),
        "average": average + 0.75 * noise(30 + worker),
    }
    model = nn.ParameterDict({name: values[name].clone() for name in names})
    mean = Consensus(lambda: [model])
    mean.inventory.gossiped = {id(model[name]) for name in {*names} - {"average"} or names}
    mean.is_for_good = True
    with mock.patch.object(peers.mesh, "send", wraps=peers.mesh.send) as send:
        mean.take(peers.collectives, bytes_a_second=65_000, references={"origin": origin})
    sent = sum(len(call.args[3]) for call in send.call_args_list if call.args[1] == "share")
    return values, {name: mean.means[model[name]] for name in names}, sent


def errors_by_distance(owns, mean):
    exact = {name: sum(own[name] for own in owns) / len(owns) for name in mean}
    distances = {name: torch.stack([own[name] - exact[name] for own in owns]).std() for name in mean}
    return {name: float((mean[name] - exact[name]).std() / distances[name]) for name in mean}


def test_at_the_end_both_players_add_fewer_bytes_than_the_averaged_generator_takes_alone():
    everything = ["generator", "discriminator", "average"]
    owns, means, sent = zip(*run_peers(4, last_mean_of_a_gan, everything).values(), strict=True)
    _, _, alone = zip(*run_peers(4, last_mean_of_a_gan, ["average"]).values(), strict=True)
    assert max(sent) < 2 * min(alone)
    assert are_equal(*means)
    errors = errors_by_distance(owns, means[0])
    assert errors["average"] < 0.45
    assert max(errors.values()) < 0.8


def mean_after_a_random_walk(peers):
    steps = noise(peers.mesh.worker, (50, 20_000))
    walk = noise(10, (50, 20_000)).cumsum(0) + steps.cumsum(0)
    values = {"weight": walk[-1], "average": walk.mean(0), "unrelated": 10 * steps[0].roll(1)}
    model = nn.ParameterDict({name: value.clone() for name, value in values.items()})
    mean = Consensus(lambda: [model])
    mean.inventory.gossiped = {id(model["weight"])}
    mean.take(peers.collectives, bytes_a_second=10_000, references={})
    return values, {name: mean.means[model[name]] for name in values}


def test_the_average_of_weights_that_wander_far_is_rounded_and_an_unrelated_tensor_is_not():
    owns, means = zip(*run_peers(4, mean_after_a_random_walk).values(), strict=True)
    errors = errors_by_distance(owns, means[0])
    assert 0.01 < errors["average"] < 0.6
    assert errors["unrelated"] < 1e-5


def test_without_a_moving_average_the_trained_weights_keep_their_precision_at_the_end():
    owns, means, _ = zip(*run_peers(4, last_mean_of_a_gan, ["generator", "discriminator"]).values(), strict=True)
    assert max(errors_by_distance(owns, means[0]).values()) < 0.45


def mean_of_rare_words(peers):
    origin = noise(10, (20_000, 32))
    model = nn.ParameterDict({"words": origin.clone()})
    model["words"].data[9:14] += noise(11, (5, 32)) + 0.01 * noise(peers.mesh.worker, (5, 32))
    mean = Consensus(lambda: [model])
    mean.inventory.gossiped = {id(model["words"])}
    mean.take(peers.collectives, bytes_a_second=65_000, references={"origin": {"words": origin}})
    return model["words"].detach(), mean.means[model["words"]]


def test_a_few_rows_that_have_moved_in_a_large_embedding_arrive_precisely():
    owns, means = zip(*run_peers(3, mean_of_rare_words).values(), strict=True)
    assert (means[0] - sum(owns) / 3).abs().max() < 0.03


def mean_of_many_parts(peers, seed):
    sizes = torch.randint(4096, 150_000, (20,), generator=torch.Generator().manual_seed(seed)).tolist()
    origin = {f"{index}": noise(10, size) for index, size in enumerate(sizes)}
    moved = {name: (1 + int(name) / 7) * noise(11, len(each)) for name, each in origin.items()}
    model = nn.ParameterDict(
        {name: origin[name] + each + noise(peers.mesh.worker, len(each)) for name, each in moved.items()}
    )
    mean = Consensus(lambda: [model])
    mean.inventory.gossiped = {*map(id, model.values())}
    mean.take(peers.collectives, bytes_a_second=40_000, references={"origin": origin})
    return {name: each.detach() for name, each in model.items()}, {
        name: mean.means[each] for name, each in model.items()
    }


@pytest.mark.parametrize("seed", range(2))
def test_a_million_numbers_in_tensors_of_odd_sizes_cross_a_thin_line_in_many_pieces(seed):
    owns, means = zip(*run_peers(3, mean_of_many_parts, seed).values(), strict=True)
    assert are_equal(*means)
    assert max(errors_by_distance(owns, means[0]).values()) < 0.5
