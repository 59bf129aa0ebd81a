"""Machines whose workers train as one. tests/core/test_groups.py has their arithmetic, over real gloo."""

import os
import time
from contextlib import nullcontext
from functools import partial

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy, Node, OptimisticSOAP
from lightning_decgan.engine.replicas import END_OF_STEP
from lightning_decgan.peers.errors import GroupBroken
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.transport import limits
from lightning_decgan.torchrun import hooks, worker
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from lightning_decgan.utils.temporary import changed
from tests.distributed.models import make_trainer
from tests.simulation.groups import GROUPED, on_machines, start_machine
from tests.simulation.runners import simulated
from tests.simulation.three_machines import Notes


def loop(step, steps=20, make_model=lambda: nn.Linear(2, 2), make_optimizer=torch.optim.Adam, **settings):
    """Call `step(model, optimizer, number, rank)` in a Node. Return the weights before and after the last mean."""
    model = make_model().double()
    optimizer = make_optimizer(model.parameters(), lr=0.1)
    with Node(model, [optimizer], **settings) as node:
        for number in range(steps):
            optimizer.zero_grad()
            step(model, optimizer, number, node.rank)
            node.step()
        own = nn.utils.parameters_to_vector(model.parameters()).tolist()
    return own, nn.utils.parameters_to_vector(model.parameters()).tolist()


def usual_step(model, optimizer, number, rank):
    model(torch.randn(4, 2, dtype=torch.float64)).square().mean().backward()
    optimizer.step()


def assert_grouped(results):
    (first, end), (second, _), (third, _), (fourth, _) = results
    assert first == second != third == fourth
    assert all(its_end == end for _, its_end in results)


# ---- who is grouped ----


@pytest.mark.parametrize(
    ("devices", "settings", "leaders", "said"),
    [
        ((2, 3), {}, [0, 0, 2, 2, 2], "the 2 workers of this machine train as one"),
        ((1, 2), {"pace": "own"}, [0, 1, 1], None),
        ((3,), {}, [0, 1, 2], None),
        ((3,), GROUPED, [0, 0, 0], "train as one"),
        ((2, 2), {"topology": "ring"}, [0, 1, 2, 3], "because the topology is named"),
        ((2, 2), {"topology": "ring", **GROUPED}, [0, 0, 2, 2], "train as one"),
        ((2, 2), {"overlap": False}, [0, 1, 2, 3], "because overlap is False"),
        ((2, 2), {"site_per_worker": True}, [0, 1, 2, 3], "because their data differs"),
        ((2, 2), {"group_devices": False}, [0, 1, 2, 3], None),
    ],
    ids=str,
)
@simulated
def test_which_workers_train_as_one(lab, devices, settings, leaders, said):
    def program():
        model = nn.Linear(1, 1)
        with Node(model, [torch.optim.SGD(model.parameters())], **settings) as node:
            return node.rank, node.world_size, [*node.engine.roster.leaders.values()]

    assert on_machines(lab, program, devices) == [(rank, len(leaders), leaders) for rank in range(len(leaders))]
    assert lab.workers[0].said(said) if said else not lab.workers[0].said("group_devices")


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"group_devices": "yes"}, "group_devices must be"),
        ({"site_per_worker": True, **GROUPED}, "group_devices must be False or None with site_per_worker"),
        ({"topology": torch.eye(2), **GROUPED}, "topology must be a name or a function"),
    ],
)
def test_settings_that_contradict_groups_are_refused(settings, words):
    with pytest.raises((ValueError, TypeError), match=words):
        DecentralizedGossipStrategy(**settings)


@pytest.mark.parametrize("pace", ["equal", "own"])
@simulated
def test_each_device_counts_the_same_on_machines_of_unequal_size(lab, pace):
    def step(model, optimizer, number, rank):
        time.sleep(0.1)
        (model.weight - 4.0 * (rank == 0)).square().sum().mul(0.2).backward()
        optimizer.step()

    make_model = partial(nn.Linear, 1, 1, bias=False)
    results = on_machines(lab, partial(loop, step, 120, make_model, torch.optim.SGD, pace=pace), (1, 3))
    assert results[0][1] == pytest.approx([1.0], abs=0.1)  # it would be 2 if each machine counted the same


@pytest.mark.parametrize(("devices", "fits"), [(1, True), (3, False)])
@simulated
def test_all_workers_of_a_machine_must_fit_into_its_memory(lab, devices, fits):
    limits.main_bytes = lambda: 8 * 4 * 10_000  # eight models

    def program():
        model = nn.Linear(100, 100, bias=False)
        Node(model, [torch.optim.SGD(model.parameters())]).close()

    workers = lab.torchrun(program, [machine for _ in range(2) for machine in [lab.network.add()] * devices])
    lab.finish()
    assert all(each.has_succeeded if fits else isinstance(each.error, MemoryError) for each in workers)


# ---- programs whose workers do different things ----


def uses_other_parameters(model, optimizer, number, rank):
    [model.weight, model.bias][(number + rank) % 2].add(rank).square().sum().backward()
    optimizer.step()


def sets_its_gradients(model, optimizer, number, rank):
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()


def has_more_backward_passes(model, optimizer, number, rank):
    for _ in range(rank % 2):
        model.weight.sum().backward()
    usual_step(model, optimizer, number, rank)


def leaves_out_steps(model, optimizer, number, rank):
    if (number + rank) % 3:
        usual_step(model, optimizer, number, rank)


def evaluates_with_gradients_on_rank_0(model, optimizer, number, rank):
    usual_step(model, optimizer, number, rank)
    if rank == 0:
        model.weight.sum().backward()
    dist.barrier()


def adds_noise_to_its_weights(model, optimizer, number, rank):
    usual_step(model, optimizer, number, rank)
    model.weight.data.add_(1e-3 * torch.randn(2, 2))


@pytest.mark.parametrize(
    "step",
    [
        uses_other_parameters,
        sets_its_gradients,
        has_more_backward_passes,
        leaves_out_steps,
        evaluates_with_gradients_on_rank_0,
    ],
)
@simulated
def test_members_keep_the_same_weights(lab, step):
    assert_grouped(on_machines(lab, partial(loop, step, 7)))
    assert not any(each.said("keep getting different") for each in lab.workers)


@pytest.mark.parametrize("step", [usual_step, leaves_out_steps])
@simulated
def test_members_keep_the_same_bases_of_soap(lab, step):
    assert_grouped(on_machines(lab, partial(loop, step, 7, make_optimizer=OptimisticSOAP)))
    assert not any(each.said("keep getting different") for each in lab.workers)


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("loss_scale", [1.0, 1024.0])
@simulated
def test_a_pass_that_only_rank_0_makes_between_its_steps_teaches_nothing(lab, set_to_none, loss_scale):
    def step(model, optimizer, number, rank):
        if rank == 0 and number % 3 == 1:
            (1e3 * model.bias.sum() + model.weight.sum()).backward()
            optimizer.zero_grad(set_to_none)
        (loss_scale * (model.weight.sum() + 0 * model.bias.sum())).backward()
        model.weight.grad.data /= loss_scale
        optimizer.step()
        heights.setdefault(rank, []).append([model.weight.item(), model.bias.item()])

    heights = {}
    on_machines(lab, partial(loop, step, 9, partial(nn.Linear, 1, 1), torch.optim.SGD, **GROUPED), (2,))
    moves = torch.tensor(heights[0], dtype=torch.float64).diff(dim=0)
    assert heights[0] == heights[1]
    assert moves.tolist() == [pytest.approx([-0.1, 0])] * 8
    assert lab.workers[0].said("make different backward passes")


@simulated
def test_members_may_decide_for_themselves_whether_the_discriminator_steps(lab):
    def program():
        players = nn.ParameterList(torch.zeros(()) for _ in range(2))
        optimizers = [torch.optim.SGD([player], 1.0) for player in players]
        with Node(players, optimizers, **GROUPED) as node:
            for number in range(8):
                for sign, optimizer in [*zip((1, -1), optimizers, strict=True)][(number + node.rank) % 2 :]:
                    optimizer.zero_grad()
                    (sign * sum(players)).backward()  # each loss reaches both players, with opposite aims
                    optimizer.step()
                node.step()
        return [player.item() for player in players]

    assert on_machines(lab, program, (2,)) == [[-8, 8]] * 2


@simulated
def test_the_gradients_of_members_with_unequally_many_passes_add_up(lab):
    def step(model, optimizer, number, rank):
        for size in [(1, 2, 4), (8,)][rank]:
            (size * model.weight.sum()).backward()
        before = model.weight.item()
        optimizer.step()
        assert before - model.weight.item() == pytest.approx(0.1 * 15 / 2)

    on_machines(lab, partial(loop, step, 3, partial(nn.Linear, 1, 1), torch.optim.SGD, **GROUPED), (2,))


@simulated
def test_one_member_may_leave_out_a_step_of_one_of_two_optimizers(lab):
    def program():
        players = nn.ParameterList(torch.zeros(()) for _ in range(2))
        optimizers = [torch.optim.SGD([player], 1.0) for player in players]
        with Node(players, optimizers, **GROUPED) as node:
            for number in range(4):
                for player, optimizer in zip(players, optimizers, strict=True):
                    optimizer.zero_grad()
                    player.backward()
                    if (number, node.rank) != (1, 1) or player is players[1]:
                        optimizer.step()
                node.step()
        return [player.item() for player in players]

    assert on_machines(lab, program, (2,)) == [[-4, -4]] * 2


@pytest.mark.parametrize("steps", [(9, 4, 9, 9), (4, 9, 9, 9)], ids=str)
@simulated
def test_a_member_whose_loop_is_shorter_follows_the_others(lab, steps):
    def program():
        return loop(usual_step, steps[int(os.environ["RANK"])])

    assert len({tuple(end) for _, end in on_machines(lab, program)}) == 1


@simulated
def test_members_that_have_loaded_different_moments_begin_with_the_leaders(lab):
    def make_optimizer(parameters, lr):
        optimizer = torch.optim.Adam(parameters := [*parameters], lr)
        for each in parameters:
            moments = {"exp_avg": torch.randn_like(each), "exp_avg_sq": torch.ones_like(each)}
            optimizer.state[each] = {"step": torch.tensor(5.0), **moments}
        return optimizer

    (first, _), (second, _) = on_machines(
        lab, partial(loop, usual_step, 3, make_optimizer=make_optimizer, **GROUPED), (2,)
    )
    assert first == second


@simulated
def test_members_that_keep_parting_are_mended_and_told_of(lab):
    # Nothing gossips, so the leader's broadcasts cannot hide the difference.
    assert_grouped(on_machines(lab, partial(loop, adds_noise_to_its_weights, 30, gossip_every=99)))
    assert lab.workers[0].said("keep getting different weights")


@simulated
def test_sparse_gradients_stay_sparse(lab):
    def step(model, optimizer, number, rank):
        model(torch.tensor([rank])).sum().backward()
        assert model.weight.grad.coalesce().indices().tolist() == [[rank // 2 * 2, rank // 2 * 2 + 1]]
        optimizer.step()

    assert_grouped(
        on_machines(lab, partial(loop, step, 3, partial(nn.Embedding, 5, 2, sparse=True), torch.optim.SparseAdam))
    )


@simulated
def test_a_collective_that_one_member_lacks_is_an_error_and_no_hang(lab):
    def step(model, optimizer, number, rank):
        if rank == 1:
            dist.barrier()

    first, second = lab.torchrun(partial(loop, step, **GROUPED), [lab.network.add()] * 2)
    lab.finish(60)
    assert "worker 1 has called barrier" in str(first.error)
    assert second.error


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.seen = nn.Sequential(nn.Linear(1, 2), nn.BatchNorm1d(2)), []

    def training_step(self, batch, number):
        self.seen += batch.flatten().tolist()
        time.sleep(0.05)
        return (self.net(batch) - batch).square().mean() + self.global_rank * self.net[1].bias.sum()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)

    def on_train_epoch_end(self):
        self.weights = nn.utils.parameters_to_vector(self.parameters()).tolist()


def fit(strategy="decentralized_gossip", samples=32, ckpt_path=None, **arguments):
    torch.manual_seed(0)
    module, trainer = Regression(), make_trainer(strategy, 2, num_nodes=2, **arguments)
    trainer.strategy.evaluate = "fast"  # so that the end of an epoch sees each worker's own weights
    trainer.fit(module, DataLoader(torch.arange(float(samples))[:, None], 2), ckpt_path=ckpt_path)
    return module, trainer


def weights_of(module):
    return module.weights, [tensor.tolist() for tensor in module.state_dict().values() if tensor.is_floating_point()]


@pytest.mark.parametrize("lengths", [(10, 4, 4, 4), (4, 10, 6, 10)], ids=str)
@simulated
def test_a_member_without_data_follows_the_others_of_its_group(lab, lengths):
    def program():
        options = {"use_distributed_sampler": False, "accumulate_grad_batches": 2, "max_epochs": 2}
        return weights_of(fit(samples=lengths[int(os.environ["RANK"])], **options)[0])

    assert_grouped(on_machines(lab, program))


@pytest.mark.parametrize("pace", ["equal", "own"])
@simulated
def test_samplers_are_those_of_ddp(lab, pace):
    seen = on_machines(lab, lambda: fit(DecentralizedGossipStrategy(pace=pace), max_epochs=1)[0].seen)
    assert sorted(sample for its in seen for sample in its) == [*range(32)]
    assert {len(its) for its in seen} == {8}


@simulated
def test_the_mean_has_the_buffers_of_all_devices(lab):
    def program():
        model = nn.BatchNorm1d(1, momentum=1.0)
        with Node(model, [torch.optim.SGD(model.parameters())]) as node:
            model(torch.full((2, 1), float(node.rank**2)))
            node.step()
        return model.running_mean.item()

    assert on_machines(lab, program, (2, 3)) == pytest.approx([6.0] * 5)


class Quantizer(nn.Module):
    """Has the buffers of a codebook, and moves them in each forward pass."""

    def __init__(self):
        super().__init__()
        for name, shape in {"embed": (3, 2), "embed_avg": (3, 2), "cluster_size": (3,)}.items():
            self.register_buffer(name, torch.ones(shape))

    def forward(self, inputs):
        self.embed.copy_(self.embed_avg.lerp_(inputs[:3].detach(), 0.5))
        return inputs


@simulated
def test_members_have_the_codebook_of_their_leader(lab):
    def step(model, optimizer, number, rank):
        tables.setdefault(rank, []).append(model[1].embed.tolist())
        usual_step(model, optimizer, number, rank)

    tables = {}
    on_machines(lab, partial(loop, step, 6, lambda: nn.Sequential(nn.Linear(2, 2), Quantizer())))
    assert tables[0] == tables[1] != tables[2] == tables[3]


# ---- checkpoints ----


@pytest.mark.parametrize(("saved", "resumed"), [(None, None), (False, None), (None, False)], ids=str)
@simulated
def test_a_checkpoint_resumes_with_the_same_groups_and_with_others(lab, saved, resumed):
    def program():
        saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
        options = {"max_epochs": 4, "enable_checkpointing": True}
        whole, _ = fit(DecentralizedGossipStrategy(group_devices=saved), callbacks=[saver], **options)
        strategy = DecentralizedGossipStrategy(group_devices=resumed)
        module, _ = fit(strategy, ckpt_path="saved/epoch=1.ckpt", **options)
        assert strategy.engine.roster.is_follower or strategy.totals.swaps >= 7
        assert len(module.seen) == 16
        return weights_of(module), weights_of(whole)

    results = on_machines(lab, program)
    (_, found), (_, expected) = results[0]
    assert bool(lab.workers[0].said("other groups of devices")) == (saved != resumed)
    assert found == expected if saved == resumed else found[0][0] == pytest.approx(expected[0][0], abs=0.05)
    if resumed is None:
        assert_grouped([its for its, _ in results])


# ---- decgan run ----


@simulated
def test_a_script_for_torchrun_averages_its_gradients_within_each_machine(lab):
    def script(rank):
        os.environ.update(RANK=str(rank), WORLD_SIZE="4", DECGAN_OPTIONS='{"min_workers": 4, "group_devices": true}')
        hooks.install()
        dist.init_process_group("nccl")
        network = DistributedDataParallel(nn.Linear(1, 1, bias=False))
        optimizer, gradients = torch.optim.SGD(network.parameters(), 0.1), set()
        for _ in range(20):
            optimizer.zero_grad()
            network(torch.tensor([float(rank)])).backward()
            gradients.add(network.module.weight.grad.item())
            time.sleep(0.05)
            optimizer.step()
            dist.reduce(torch.ones(1), 0)  # only rank 0 waits here
        worker.current.end()
        return gradients, network.module.weight.item()

    first, _ = lab.run_several([partial(script, 0), partial(script, 1)])
    lab.run_several([partial(script, 2), partial(script, 3)], join=first.machine)
    lab.finish(120)
    gradients, weights = zip(*(each.result for each in lab.workers), strict=True)
    assert gradients == ({0.5}, {0.5}, {2.5}, {2.5})
    assert weights[0] == weights[1] == pytest.approx(weights[2], abs=0.6)


@pytest.mark.parametrize("short", [0, 1], ids=["leader", "follower"])
@simulated
def test_a_script_for_torchrun_may_have_uneven_inputs(lab, short):
    def script(rank):
        os.environ.update(DECGAN_OPTIONS='{"group_devices": true}')
        hooks.install()
        dist.init_process_group("nccl")
        network = DistributedDataParallel(nn.Linear(1, 1, bias=False))
        optimizer, first = torch.optim.SGD(network.parameters(), 1.0), network.module.weight.item()
        for block in (network.join(), nullcontext()):
            with block:
                for _ in range(2 if rank == short else 10):
                    optimizer.zero_grad()
                    network(torch.ones(1)).backward()
                    optimizer.step()
        worker.current.end()
        return first - network.module.weight.item()

    workers = lab.run_several([partial(script, 0), partial(script, 1)])
    lab.finish(30)
    assert [each.result for each in workers] == pytest.approx([20, 20])


@pytest.mark.parametrize("epoch_samples", [0, 40], ids=["plain loop", "Trainer"])
@simulated
def test_a_slower_machine_joins_with_one_copy_and_skips_as_a_whole(lab, epoch_samples):
    program = {"steps": 60, "size": 100_000, "epoch_samples": epoch_samples, "line": {"mbit": 8.0}}
    first = start_machine(lab, 2, **program)
    lab.until(lambda: len(first[0].batches) > 4)
    second = start_machine(lab, 3, first, **program, seconds=0.6)
    lab.until(lambda: second[0].batches)
    assert first[0].machine.sent_bytes < 1.3 * 8 * 100_000
    lab.finish()
    assert all(climber.worker.has_succeeded for climber in first + second)
    trained = [[(batch.step, batch.height) for batch in climber.batches] for climber in second]
    assert trained[0] == trained[1] == trained[2]
    assert 5 < len(trained[0]) < 0.7 * (60 - trained[0][0][0])
    assert {climber.height for climber in first + second} == {first[0].height}
    assert first[0].height == pytest.approx(60, abs=8)


@pytest.mark.parametrize("member", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
@simulated
def test_if_a_member_is_lost_its_group_leaves_and_the_other_machine_goes_on(lab, fault, member):
    first = start_machine(lab, 2, steps=60, epoch_samples=1000)
    lab.until(lambda: first[0].batches)
    second = start_machine(lab, 2, first, steps=60, epoch_samples=1000)
    lab.until(lambda: len(second[0].batches) > 4)
    second[member].worker.kill() if fault == "kill" else second[member].worker.freeze(1e4)
    lab.until(lambda: not second[1 - member].worker.is_alive, 5 if fault == "kill" else 15)
    assert isinstance(second[1 - member].worker.error, GroupBroken)
    assert f"worker {second[member].node.worker} is gone" in str(second[1 - member].worker.error)
    lab.until(lambda: all(climber.worker.has_succeeded for climber in first), 30)
    assert first[0].height == first[1].height == pytest.approx(60, abs=8)


@pytest.mark.parametrize(("pace", "most"), [("equal", 5), ("own", 8)])
@simulated
def test_the_members_meet_only_a_few_times_in_a_step(lab, pace, most):
    steps, meet = [[]], Group.meet

    def counting(group, call, *rest):
        if os.environ["RANK"] == "0":
            steps[-1].append(call.what)
            steps.extend([[]] * (call.what == END_OF_STEP))
        return meet(group, call, *rest)

    def program():
        trainer = make_trainer(DecentralizedGossipStrategy(pace=pace), 2, num_nodes=2, max_epochs=1)
        trainer.fit(Notes(lambda *_: time.sleep(0.1)), DataLoader(range(4 * 12)))

    with changed(Group, meet=counting):
        on_machines(lab, program)
    assert len(steps[5]) <= most, steps[5]


@simulated
def test_one_member_alone_may_have_a_hook_before_its_batches(lab):
    class Watcher(Callback):
        def on_train_batch_start(self, *_):
            pass

    def program():
        callbacks = [Watcher()] * (os.environ["RANK"] == "0")
        trainer = make_trainer(DecentralizedGossipStrategy(**GROUPED), 2, max_steps=3, callbacks=callbacks)
        trainer.fit(Notes(lambda *_: None), DataLoader(range(10)))
        return trainer.global_step

    assert on_machines(lab, program, [2]) == [3, 3]
