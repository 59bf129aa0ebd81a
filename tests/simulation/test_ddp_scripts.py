"""Scripts for torchrun under `decgan run`, on the virtual clock. tests/cli/test_ddp_scripts.py has real processes."""

import copy
import sys
import time
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DistributedSampler

from lightning_decgan import Node
from lightning_decgan.engine.script_lag_limit import LEAD_STEPS
from lightning_decgan.peers import PeerError
from lightning_decgan.torchrun import hooks
from lightning_decgan.torchrun.watch import Watch
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.simulation.runners import simulated
from tests.simulation.scripts import launch, start


def results(lab, script, workers=2, **options):
    started = start(lab, script, workers, **options)
    lab.finish(120)
    assert all(each.has_succeeded for each in started)
    return [each.result for each in started]


def wrapped(optimizer=torch.optim.SGD, lr=0.02):
    network = DistributedDataParallel(nn.Linear(1, 1, bias=False), find_unused_parameters=True)
    return network, optimizer(network.parameters(), lr=lr)


def pull(network, optimizer, target, steps, seconds=0.05):
    """Train the one weight towards a target, and return it."""
    for _ in range(steps):
        optimizer.zero_grad()
        (network(torch.ones(1)) - target).square().sum().backward()
        time.sleep(seconds)
        optimizer.step()
    return network.module.weight.item()


@simulated
def test_two_networks_start_alike_and_learn_the_mean_of_all_targets(lab):
    def script(rank):
        (one, one_optimizer), (two, two_optimizer) = wrapped(), wrapped()
        first = one.module.weight.item(), two.module.weight.item()
        for _ in range(100):
            kept = one(torch.ones(1, requires_grad=True))  # as a generator's output, over the other network's step
            pull(two, two_optimizer, -rank, 1)
            one_optimizer.zero_grad()
            (kept - rank).square().sum().backward()
            one_optimizer.step()
        return first, (one.module.weight.item(), two.module.weight.item()), dist.get_rank()

    firsts, lasts, ranks = zip(*results(lab, script, 3), strict=True)
    assert (len({*firsts}), ranks) == (1, (0, 1, 2))
    assert [*lasts] == [pytest.approx((1, -1), abs=0.25)] * 3
    assert lab.workers[0].said("its 3 workers train every step at equal pace, nobody can join later")
    assert not lab.workers[0].said("--min-workers")


@simulated
def test_a_worker_that_is_alone_says_how_others_can_take_part(lab):
    results(lab, lambda rank: pull(*wrapped(), rank, 1), 1)
    (line,) = lab.workers[0].said("nobody can join later")
    assert "--min-workers" in line


@simulated
def test_collectives_stay_paired_if_a_scaler_skips_steps_on_one_worker(lab):
    def script(rank):
        network, optimizer = wrapped()
        scaler, sums = torch.amp.GradScaler("cpu"), []
        group = dist.new_group(backend="gloo")
        for step in range(30):
            optimizer.zero_grad()
            with network.no_sync():
                scaler.scale(network(torch.ones(1)).sum()).backward()
            scaler.scale(network(torch.full((1,), torch.inf if rank and step < 8 else 1.0)).sum()).backward()
            time.sleep(0.05)
            scaler.step(optimizer)
            scaler.update()
            if step % 10 == 9:
                dist.all_reduce(total := torch.tensor(step + rank), group=group)
                sums.append(total.item())
        dist.monitored_barrier()
        shard = [*DistributedSampler(range(4), shuffle=False)]
        return sums, shard, dist.get_backend(group), [*copy.deepcopy(network).state_dict()]

    assert results(lab, script) == [([19, 39, 59], shard, "peers", ["module.weight"]) for shard in ([0, 2], [1, 3])]


@pytest.mark.parametrize(("options", "factor"), [({}, 1 + (2**0.25 - 1) / 100), ({"lr_scale": 3}, 3)])
@simulated
def test_adam_gets_the_factor_from_its_first_step(lab, options, factor):
    def script(rank):
        network, optimizer = wrapped(torch.optim.Adam, lr=0.01)
        first = network.module.weight.item()
        return pull(network, optimizer, 100, 1) - first, optimizer.param_groups[0]["lr"]

    assert results(lab, script, **options) == [pytest.approx((0.01 * factor, 0.01), rel=1e-3)] * 2


@simulated
def test_a_fast_worker_stays_a_few_steps_ahead_and_nobody_waits_for_the_lines_delay(lab):
    steps, leads = [0, 0], []

    def script(rank):
        parts = wrapped()
        pull(*parts, 0, 1)
        began = time.perf_counter()
        for steps[rank] in range(40):
            pull(*parts, 0, 1, seconds=0.1 if rank else 0.01)
            leads.append(steps[0] - steps[1])
        return time.perf_counter() - began

    assert results(lab, script)[1] == pytest.approx(4.0, rel=0.05)
    assert 1 < max(leads) <= LEAD_STEPS


@simulated
def test_a_join_block_takes_uneven_inputs_and_ends_with_one_model(lab):
    def script(rank):
        network, optimizer = wrapped()
        for _ in range(2):
            with network.join():
                pull(network, optimizer, rank, 10 + 20 * rank)
        return network.module.weight.item()

    first, second = results(lab, script)
    assert first == second


@simulated
def test_a_script_may_train_one_model_after_another(lab):
    def script(rank):
        first = pull(*wrapped(), rank, 80)
        dist.destroy_process_group()
        dist.init_process_group("gloo")
        return first, pull(*wrapped(), -rank, 80)

    assert results(lab, script) == [pytest.approx((0.5, -0.5), abs=0.15)] * 2


@pytest.mark.parametrize("fault", ["killed", "cut off", "asleep"])
@simulated
def test_a_lost_worker_ends_the_run(lab, fault):
    first, second = start(lab, lambda rank: pull(*wrapped(), rank, 10_000, seconds=0.5))
    lab.wait(5)
    if fault == "killed":
        first.kill()
    else:
        lab.network.cut([first.machine], 999) if fault == "cut off" else lab.suspend(first.machine, 80)
    lab.finish(160)
    assert "(worker 0) was lost" in str(second.error)
    assert fault == "killed" or isinstance(first.error, PeerError)


@simulated
def test_a_run_outlives_an_outage_and_a_latecomer(lab):
    def script(rank):
        return pull(*wrapped(), rank, 80, seconds=0.2)

    first, second = start(lab, script)
    lab.wait(3)
    late = lab.run(partial(launch, script, 1, 2, {}), join=first.machine)
    lab.wait(5)
    lab.network.cut([first.machine], 25)
    lab.finish(120)
    assert late.error.code == 2
    assert late.said("--min-workers")
    assert [first.result, second.result] == pytest.approx([0.5, 0.5], abs=0.15)


@simulated
def test_nobody_waits_in_a_collective_for_a_script_that_has_ended(lab):
    first, _ = start(lab, lambda rank: (pull(*wrapped(), rank, 3), rank or dist.barrier()))
    lab.finish(20)
    assert "(worker 1) was lost" in str(first.error)


@simulated
def test_averaging_by_hand_works_and_is_named(lab):
    def script(rank):
        weight, watch = nn.Parameter(torch.zeros(())), Watch()
        for _ in range(3):
            weight.grad = torch.tensor(rank + 1.0)
            dist.all_reduce(weight.grad)
            weight.data -= weight.grad
            watch.see_step()
        return weight.item()

    assert results(lab, script) == [-9, -9]
    assert all(len(each.said("gradients by hand")) == 1 for each in lab.workers)


@simulated
def test_a_loop_that_connects_to_nothing_is_told_so_once(lab):
    def script():
        hooks.install()
        optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
        for _ in range(10):
            optimizer.step()
            time.sleep(0.5)

    alone = lab.run(script)
    lab.finish()
    assert len(alone.said("without being connected")) == 1
    assert alone.said("device_count") == alone.said("WORLD_SIZE") == alone.said("without being connected")


@simulated
def test_a_node_may_follow_init_process_group(lab):
    def script(rank):
        network = nn.Linear(1, 1)
        with Node(network, [optimizer := torch.optim.SGD(network.parameters())]) as node:
            while node.progress < 5:
                optimizer.step()
                node.step()
        return node.world_size

    assert results(lab, script) == [2, 2]
    assert not any(each.said("torchrun") for each in lab.workers)


@simulated
def test_sites_with_their_own_data_learn_one_model(lab):
    weights = results(lab, lambda rank: pull(*wrapped(), rank, 150), data="own")
    assert weights == pytest.approx([0.5, 0.5], abs=0.15)


@pytest.mark.parametrize("name", ["ZeroRedundancyOptimizer", "process_group", "throw_on_early_termination", "a copy"])
@simulated
def test_what_cannot_gossip_is_an_error_that_names_it(lab, name):
    def script(rank):
        network, optimizer = wrapped()
        if name == "ZeroRedundancyOptimizer":
            optimizer = ZeroRedundancyOptimizer(network.parameters(), torch.optim.SGD, lr=0.1)
        elif name == "process_group":
            DistributedDataParallel(nn.Linear(1, 1), process_group=[dist.new_group([0]), dist.new_group([1])][rank])
        elif name == "a copy":
            network = copy.deepcopy(network)
            optimizer = torch.optim.SGD(network.parameters())
        with network.join(throw_on_early_termination=name.startswith("throw")):
            pull(network, optimizer, rank, 3)

    first, _ = start(lab, script)
    lab.finish()
    assert name in str(first.error)


@simulated
def test_updates_that_no_optimizer_makes_are_an_error(lab):
    def script(rank):
        network, _ = wrapped()
        for _ in range(10):
            network(torch.ones(1)).backward()
            network.module.weight.data -= 0.1

    (alone,) = start(lab, script, 1)
    lab.finish()
    assert "would never gossip" in str(alone.error)
    assert alone.said("--min-workers")


@pytest.mark.parametrize("breaks", [0, 4])
@simulated
def test_a_reduce_in_each_step_is_exact_and_does_not_cost_the_lines_delay(lab, breaks):
    def script(rank):
        parts, sums = wrapped(), []
        pull(*parts, 0, 1)
        began = time.perf_counter()
        for step in range(100):
            pull(*parts, 0, 1)
            for _ in range(3):
                dist.reduce(total := torch.tensor(step + rank), 1)
            sums.append(total.item())
        return sums, time.perf_counter() - began

    workers = start(lab, script, 3)
    for index in range(breaks):
        lab.wait(1.7)
        lab.network.reset(workers[index % 3].machine)
    lab.finish(120)
    sums, seconds = zip(*(each.result for each in workers), strict=True)
    assert sums == ([*range(100)], [*range(3, 303, 3)], [*range(2, 102)])
    assert breaks or max(seconds) < 5.5


@pytest.mark.parametrize("slow", [0, 1])
@simulated
def test_a_reduce_in_each_step_neither_lets_a_worker_run_away_nor_hangs_after_skipped_steps(lab, slow):
    steps, leads = [0, 0], []

    def script(rank):
        parts = wrapped()
        for steps[rank] in range(60):
            if rank != slow or not 30 < steps[rank] < 40:
                pull(*parts, 0, 1, seconds=0.1 if rank == slow else 0.01)
            dist.reduce(torch.ones(1), 0)
            leads.append(steps[1 - slow] - steps[slow])

    results(lab, script)
    assert max(leads) <= LEAD_STEPS + 1


@pytest.mark.parametrize("call", ["barrier", "reduce", "end"])
@simulated
def test_workers_that_decide_differently_are_told_the_cause_and_the_cure(lab, call):
    def script(rank):
        pull(*wrapped(), rank, 2)
        calls = {"barrier": dist.barrier, "reduce": lambda: dist.reduce(torch.ones(1), 0), "end": lambda: None}
        calls[call]() if rank else dist.all_reduce(torch.ones(1))

    first, _ = start(lab, script)
    lab.finish(30)
    assert "gradient norm" in str(first.error)
    assert "all_reduce that value" in str(first.error)


@pytest.mark.parametrize("case", ["broadcast", "not broadcast", "own data"])
@simulated
def test_the_buffers_that_ddp_would_broadcast_are_those_of_rank_0(lab, case):
    def script(rank):
        layers = nn.Sequential(nn.utils.spectral_norm(nn.Linear(2, 2)), nn.BatchNorm1d(2))
        for name in ("codes", "set_by_first", "counter", "constant"):
            layers.register_buffer(name, torch.rand(3))
        network = DistributedDataParallel(layers, broadcast_buffers=case != "not broadcast")
        optimizer = torch.optim.SGD(network.parameters())
        for _ in range(48):
            network(torch.randn(4, 2) + 9 * rank).sum().backward()
            layers.codes = torch.eye(3)[rank]
            layers.set_by_first += rank == 0
            layers.counter += 1
            optimizer.step()
        return [getattr(layers, name).tolist() for name in ("codes", "set_by_first", "counter")], layers[1].running_mean

    (first, first_statistics), (second, second_statistics) = results(
        lab, script, **({"data": "own"} if case == "own data" else {})
    )
    assert not torch.equal(first_statistics, second_statistics)
    assert (first == second) == (case == "broadcast")


@simulated
def test_a_group_may_name_a_gpu(lab):
    def script(rank):
        dist.all_reduce(total := torch.ones(1), group=dist.new_group([0, 1], device_id=torch.device("cuda", rank)))
        return total.item()

    assert results(lab, script) == [2, 2]


@pytest.mark.parametrize("name", ["_unpickler", "pg_options", "_to_kwargs", "monitored_barrier", "device_ids"])
@simulated
def test_a_torch_that_no_longer_fits_a_patch_is_named(lab, name):
    c10d = dist.distributed_c10d  # the lab is a process of its own, so nothing needs to be restored
    if name == "_unpickler":
        c10d._tensor_to_object = lambda tensor: None
    elif name == "pg_options":
        dist.new_group = c10d.new_group = lambda backend=None, options=None, device_id=None: None
    elif name == "_to_kwargs":
        del dist.utils._to_kwargs, sys.modules["lightning_decgan.torchrun.wrapper"]
    elif name == "monitored_barrier":
        del dist.monitored_barrier
    else:
        nn.parallel.DistributedDataParallel.__init__ = lambda self, module, find_unused_parameters: None
    (alone,) = start(lab, lambda rank: (dist.new_group(), wrapped()), 1)
    lab.finish()
    assert f"does not fit torch {torch.__version__}" in str(alone.error)
    assert name in str(alone.error)
