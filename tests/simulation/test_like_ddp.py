"""Logged steps, skipped steps, buffers, BatchNorm, hooks and folders give what they give under DDP."""

import csv
import math
import os
import time
from pathlib import Path

import pytest
import torch
from hydra.core.hydra_config import HydraConfig
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.connectors import accelerator_connector
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.utils.data import DataLoader, IterableDataset

from lightning_decgan import DecentralizedGossipStrategy, Node
from lightning_decgan.compat import ddp_options
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.strategy import autoload
from lightning_decgan.torchrun.wrapper import DistributedDataParallel
from tests.distributed.models import make_trainer
from tests.simulation import commands, scripts
from tests.simulation.groups import on_machines
from tests.simulation.runners import simulated

both_launchers = pytest.mark.parametrize("launcher", ["torchrun", "decgan run"])


def on_two_machines(lab, launcher, script, **line):
    """Return the results of `script(rank, nodes)`."""
    if launcher == "decgan run":
        return commands.on_two_machines(lab, lambda rank: script(rank, 1), line)
    machines = [lab.network.add(**line) for _ in range(2)]
    return commands.results_of(lab, lab.torchrun(lambda: script(int(os.environ["RANK"]), 2), machines))


class Rises(LightningModule):
    """Each step adds 1 to its weight."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1, dtype=torch.float64))

    def training_step(self, batch, batch_idx):
        time.sleep(0.1)
        return -self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


def fit(module, nodes, strategy=None, samples=40, **settings):
    trainer = make_trainer(strategy or DecentralizedGossipStrategy(), 1, num_nodes=nodes, **settings)
    trainer.fit(module, DataLoader(range(samples)))
    return trainer


class Logs(Rises):
    def training_step(self, batch, batch_idx):
        value = batch_idx + 10.0 * self.global_rank
        self.log("mean", value, sync_dist=True)
        self.log("max", value, sync_dist=True, reduce_fx="max")
        self.log("sum", value, sync_dist=True, reduce_fx="sum")
        self.log("own", value)
        return super().training_step(batch, batch_idx)


@both_launchers
@simulated
def test_the_rows_of_steps_that_are_logged_with_sync_dist_are_reduced_over_the_workers(lab, launcher):
    def script(rank, nodes):
        fit(Logs(), nodes, max_steps=12, logger=CSVLogger(str(rank), "", "logs"), log_every_n_steps=1)

    on_two_machines(lab, launcher, script, latency_seconds=0.03)
    rows = csv.DictReader(Path("0/logs/metrics.csv").read_text().splitlines())
    found = [[float(row[name]) for name in ("step", "own", "mean", "max", "sum")] for row in rows if row["mean"]]
    assert found == [[step, step, step + 5, step + 10, 2 * step + 10] for step in range(12)]


@both_launchers
@pytest.mark.parametrize("readers", [{0, 1}, {1}], ids=str)
@simulated
def test_a_callback_on_any_rank_reads_a_steps_reduced_values(lab, launcher, readers):
    """Under `decgan run`, the second worker has no samples for the last batch of an epoch."""

    def script(rank, nodes):
        seen = []

        def read(trainer, *_):
            values = trainer.callback_metrics
            read = values["mean"], values.get("max"), dict(trainer.logged_metrics)["sum"], values["own"]
            seen.append([float(value) for value in read])

        trainer = fit(
            Logs(),
            nodes,
            samples=13,
            max_epochs=2,
            callbacks=[LambdaCallback(on_train_batch_end=read)] * (rank in readers),
        )
        return seen[:6], type(trainer.callback_metrics)

    for rank, (seen, kind) in enumerate(on_two_machines(lab, launcher, script, latency_seconds=0.03)):
        expected = [[step + 5, step + 10, 2 * step + 10, step + 10 * rank] for step in range(6)]
        assert (seen, kind) == (expected * (rank in readers), dict)


@both_launchers
@pytest.mark.parametrize("order", [(0, 1), (0, 1, 0)], ids=["a new Trainer", "an earlier Trainer"])
@simulated
def test_a_later_fit_reads_a_steps_value_that_the_other_worker_has_yet_to_log(lab, launcher, order):
    class LogsLate(Logs):
        def training_step(self, batch, batch_idx):
            time.sleep(0.5 * self.global_rank)
            return super().training_step(batch, batch_idx)

    def script(rank, nodes):
        seen = []
        read = LambdaCallback(
            on_train_batch_end=lambda trainer, *_: seen.append(trainer.callback_metrics["mean"].item())
        )
        strategies = [DecentralizedGossipStrategy(world_timeout=20) for _ in range(2)]
        trainers = [make_trainer(each, 1, num_nodes=nodes, max_epochs=0, callbacks=[read]) for each in strategies]
        for index in order:
            trainers[index].fit_loop.max_epochs += 1
            trainers[index].fit(LogsLate(), DataLoader(range(4)))
        return seen

    assert on_two_machines(lab, launcher, script, latency_seconds=0.03) == [[5, 6] * len(order)] * 2


@simulated
def test_a_machine_that_joins_can_read_the_runs_last_values_although_their_names_are_not_sent(lab):
    class LogsOnce(Rises):
        def training_step(self, batch, batch_idx):
            if self.global_step == 0:
                self.log("first", 5.0)
            self.read = self.trainer.callback_metrics["first"].item()
            return super().training_step(batch, batch_idx)

    def script():
        fit(module := LogsOnce(), 1, samples=1000, max_steps=60)
        return module.read

    first = lab.run(script)
    lab.wait(2)
    assert commands.results_of(lab, [first, lab.run(script, join=first.machine)]) == [5, 5]


@pytest.mark.parametrize("begins", ["with a loader", "with a step"])
@simulated
def test_nodes_with_one_seed_split_their_data_alike_and_train_with_their_own_random_numbers(lab, begins):
    def script(rank, nodes):
        torch.manual_seed(0)
        splits, orders = [], []
        for _ in range(2):
            layer = nn.Linear(1, 1)
            with Node(layer, [torch.optim.SGD(layer.parameters())]) as node:
                splits.append(torch.randperm(20).tolist())
                if begins == "with a step":
                    node.step()
                orders.append([int(sample) for sample in DataLoader(range(20), shuffle=True)])
        return splits, orders

    (splits, orders), (other_splits, other_orders) = on_two_machines(lab, "torchrun", script)
    assert splits == other_splits
    assert len({*map(tuple, splits + orders + other_orders)}) == 6


class Corpus(IterableDataset):
    def __init__(self, split, is_shuffled):
        self.split, self.is_shuffled = split, is_shuffled

    def __iter__(self):
        rank, size = torch.distributed.get_rank(), torch.distributed.get_world_size()
        return iter(range(rank, 9000, size) if self.split == "in turn" else range(rank * 9000 // size, 9000))


@pytest.mark.parametrize(("split", "is_shuffled"), [("in turn", False), ("in blocks", False), ("in turn", True)])
@simulated
def test_a_stream_goes_on_when_a_machine_joins_and_leaves_unless_it_is_declared_shuffled(lab, split, is_shuffled):
    seen = []

    def script():
        hook = LambdaCallback(on_train_batch_start=lambda _, __, batch, ___: seen.extend(batch.tolist()))
        trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=90, callbacks=hook)
        trainer.fit(Rises(), DataLoader(Corpus(split, is_shuffled), 2))

    first = lab.run(script)
    lab.wait(2)
    second = lab.run(script, join=first.machine)
    lab.until(lambda: len(seen) > 150)
    second.kill()
    commands.results_of(lab, [first])
    assert (len(seen) > len({*seen})) == is_shuffled
    if split == "in turn" and not is_shuffled:  # the lost worker's last batches are left out
        assert len({*range(max(seen))} - {*seen}) <= 8


class SkipsAfterNaN(Rises):
    def __init__(self, bad_batch):
        super().__init__()
        self.automatic_optimization, self.bad_batch = False, bad_batch

    def training_step(self, batch, batch_idx):
        factor = math.nan if (self.current_epoch, batch_idx) == (0, self.bad_batch) else 1.0
        self.optimizers().zero_grad()
        self.manual_backward(factor * super().training_step(batch, batch_idx))
        if self.weight.grad.isfinite().all():
            self.optimizers().step()


@both_launchers
@pytest.mark.parametrize("unlucky", [0, 1])
@simulated
def test_a_step_that_one_worker_skips_after_a_nan_leaves_all_with_the_count_of_ddp(lab, launcher, unlucky):
    def script(rank, nodes):
        saver = ModelCheckpoint(lab.folder / str(rank), "{step}", every_n_train_steps=4, save_top_k=-1)
        module = SkipsAfterNaN(2 if rank == unlucky else None)
        settings = {"max_epochs": 3, "limit_train_batches": 6, "enable_checkpointing": True}
        hook = LambdaCallback(on_train_epoch_end=lambda *_: None)  # the workers meet for it
        return fit(module, nodes, callbacks=[saver, hook], **settings).global_step, module.weight.item()

    first, second = on_two_machines(lab, launcher, script)
    assert first == second == (17, pytest.approx(17.5))  # the other worker's half of that step is kept
    assert {file.stem for file in Path("0").glob("*.ckpt")} == {f"step={step}" for step in (4, 8, 12, 16)}


@both_launchers
@simulated
def test_a_fabric_loop_goes_on_if_one_worker_skips_a_step_after_a_nan(lab, launcher):
    commands.separate_fabrics(lab)

    def script(rank, nodes):
        fabric = Fabric(strategy=FabricStrategy(), accelerator="cpu", devices=1, num_nodes=nodes)
        fabric.launch()
        module = Rises()
        _, optimizer = fabric.setup(module, module.configure_optimizers())
        for step in range(18):
            optimizer.zero_grad()
            fabric.backward(module.training_step(None, step) * (math.nan if (rank, step) == (1, 2) else 1.0))
            if module.weight.grad.isfinite().all():
                optimizer.step()
            if step % 6 == 5:
                fabric.save(lab.folder / str(rank) / f"{step}.ckpt", {"model": module})
        return module.weight.item()

    assert on_two_machines(lab, launcher, script) == pytest.approx([17.5, 17.5])


class Remembers(Rises):
    """Each step adds `rank + 1` to a buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("anything", torch.zeros(3, dtype=torch.float64))

    def training_step(self, batch, batch_idx):
        self.anything += self.global_rank + 1
        return super().training_step(batch, batch_idx)


@both_launchers
@pytest.mark.parametrize("settings", [{}, {"forward_sync_buffers": False}, {"broadcast_buffers": False}], ids=str)
@simulated
def test_a_buffer_that_training_changes_is_that_of_rank_0_unless_it_is_declared_local(lab, launcher, settings):
    def script(rank, nodes):
        seen = {}

        def look(trainer, module, *_):
            seen[trainer.global_step] = module.anything.tolist()

        strategy, hook = DecentralizedGossipStrategy(**settings), LambdaCallback(on_train_batch_start=look)
        (module := Remembers()).anything += 100 * rank
        fit(module, nodes, strategy, max_steps=19, callbacks=hook)
        return seen[16], module.anything.tolist()

    (first, first_at_end), (second, second_at_end) = on_two_machines(lab, launcher, script)
    start, step = 100 * ("broadcast_buffers" in settings), 2 if settings else 1
    assert (first, second) == ([16] * 3, [start + 16 * step] * 3)
    assert (first_at_end, second_at_end) == ([19] * 3, [start + 19 * step] * 3)


def images(rank, samples):
    generator = torch.Generator().manual_seed(rank)
    return rank + torch.randn(samples, 3, 2, 2, dtype=torch.float64, generator=generator)


def loss_of(outputs):
    return (outputs + 1).pow(3).sum()


class Normalizes(LightningModule):
    """Its inputs need no gradient, for which a simulated worker could not wait. See unit/test_sync_batchnorm.py."""

    def __init__(self, found):
        super().__init__()
        self.norm, self.found = nn.BatchNorm2d(3, dtype=torch.float64), found

    def training_step(self, batch):
        self.found["outputs"] = self.norm(batch)
        self.found["statistics"] = [each.clone() for each in self.norm.buffers()]
        return loss_of(self.found["outputs"])

    def on_before_optimizer_step(self, optimizer):
        self.found["of weights"] = [each.grad.clone() for each in self.parameters()]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def normalize(sizes, nodes):
    rank, found = int(os.environ["RANK"]), {}
    settings = {"num_nodes": nodes, "max_steps": 1, "sync_batchnorm": True, "use_distributed_sampler": False}
    trainer = make_trainer(DecentralizedGossipStrategy(), 2, **settings)
    trainer.fit(Normalizes(found), DataLoader([images(rank, sizes[rank % 2])], None))
    return found


@pytest.mark.parametrize(("sizes", "machines"), [((9, 7), 2), ((1, 2), 1)], ids=str)
@simulated
def test_sync_batchnorm_is_batchnorm_on_the_whole_batch_of_a_machine(lab, sizes, machines):
    results = on_machines(lab, lambda: normalize(sizes, machines), [2] * machines)
    for rank, found in enumerate(results):
        member, layer = rank % 2, nn.BatchNorm2d(3, dtype=torch.float64)
        parts = [images(rank - member + number, size) for number, size in enumerate(sizes)]
        loss_of(outputs := layer(torch.cat(parts))).backward()
        expected = {
            "outputs": outputs.split(sizes)[member],
            "statistics": [*layer.buffers()],
            "of weights": [each.grad / 2 for each in layer.parameters()],  # DDP averages them
        }
        torch.testing.assert_close(found, expected, rtol=1e-10, atol=1e-10)


@simulated
def test_sync_batchnorm_is_refused_with_fewer_than_16_samples_on_one_of_several_machines(lab):
    workers = lab.torchrun(lambda: normalize((8, 7), 2), [each for _ in range(2) for each in [lab.network.add()] * 2])
    lab.finish(120)
    for worker in workers[:2]:
        assert "at least 16 samples in the batches of a machine, found 15" in str(worker.error)
    for worker in workers[2:]:  # this machine begins later, and the text of an error does not leave the other
        assert "ValueError (the details stay at its site" in str(worker.error)


def register(network):
    for _ in range(2):
        network.register_comm_hook(None, fp16_compress_hook)


def as_an_argument():
    fit(Rises(), 1, DecentralizedGossipStrategy(ddp_comm_hook=fp16_compress_hook), max_steps=2)


def as_an_argument_of_ddp():
    autoload._take_over(accelerator_connector)
    fit(Rises(), 1, DDPStrategy(ddp_comm_hook=fp16_compress_hook), max_steps=2)


def in_a_hook():
    fit(Rises(), 1, max_steps=2, callbacks=LambdaCallback(on_train_start=lambda trainer, _: register(trainer.model)))


def as_an_argument_for_fabric():
    Fabric(strategy=FabricStrategy(ddp_comm_hook=fp16_compress_hook), accelerator="cpu", devices=1).launch()


def in_a_fabric_loop():
    (fabric := Fabric(strategy=FabricStrategy(), accelerator="cpu", devices=1)).launch()
    register(fabric.setup(Rises()))


def in_a_script_for_torchrun():
    scripts.launch(lambda _: register(DistributedDataParallel(Rises())), 0, 1, {})


@pytest.mark.parametrize(
    "script",
    [
        as_an_argument,
        as_an_argument_of_ddp,
        in_a_hook,
        as_an_argument_for_fabric,
        in_a_fabric_loop,
        in_a_script_for_torchrun,
    ],
)
@simulated
def test_a_communication_hook_is_accepted_with_one_line(lab, script):
    ddp_options._say_so.cache_clear()
    commands.results_of(lab, [worker := lab.run(script)])
    (line,) = worker.said("communication hook")
    assert "gossip replaces it" in line


@pytest.mark.parametrize(("devices", "uses_hydra"), [((2,), False), ((1, 1), True)], ids=["one machine", "one disk"])
@simulated
def test_all_files_of_a_checkpoint_lie_in_one_folder_although_each_worker_has_its_own(lab, devices, uses_hydra):
    HydraConfig.initialized = staticmethod(lambda: uses_hydra)

    def script():
        (folder := lab.folder / f"second {os.environ['RANK']}").mkdir()  # Hydra names it by the process's start
        settings = {"num_nodes": len(devices), "default_root_dir": folder, "enable_checkpointing": True}
        trainer = make_trainer(DecentralizedGossipStrategy(), devices[0], max_epochs=3, **settings)
        trainer.fit(Rises(), DataLoader(range(4)))

    on_machines(lab, script, devices)
    files = [file.relative_to(lab.folder) for file in lab.folder.rglob("*") if file.is_file()]
    assert len(files) >= 2
    assert all(file.is_relative_to("second 0/checkpoints") and "epoch=2-step=6" in str(file) for file in files), files


@both_launchers
@simulated
def test_the_advice_on_equal_seeds_appears_on_the_first_machine(lab, launcher):
    lab.separate_random_numbers()

    class Noisy(Rises):
        def training_step(self, batch, batch_idx):
            return torch.rand(()) * super().training_step(batch, batch_idx)

    def script(rank, nodes):
        seed_everything(0, verbose=False)
        fit(Noisy(), nodes, max_steps=9)

    on_two_machines(lab, launcher, script)
    assert [len(worker.said("have the same seed")) for worker in lab.workers] == [1, 0]
