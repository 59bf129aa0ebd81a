"""Programs that keep state in the ways that users' programs do. Each returns what it has found, and what DDP gives."""

import csv
import time
from collections import Counter
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, callbacks, seed_everything
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities import rank_zero_only
from torch import nn
from torch.utils.data import DataLoader, Subset
from torchmetrics import SumMetric

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.gossip.run.roster import Roster
from tests.distributed.models import make_trainer

PROGRAMS = {}
SAMPLES = 320


def program(function):
    PROGRAMS[function.__name__] = function
    return function


class Pull(LightningModule):
    """Its weights go to `target`. The samples are their own numbers."""

    slow, target = -1, 1.0

    def __init__(self):
        super().__init__()
        self.w, self.samples, self.found = nn.Parameter(torch.zeros(4)), [], []

    def training_step(self, batch, batch_idx):
        time.sleep(0.1 if self.trainer.strategy.worker == self.slow else 0.02)
        self.samples += batch.tolist()
        return self.loss()

    def loss(self):
        return (self.w - self.target).square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD([self.w], lr=0.05)

    def train_dataloader(self):
        return DataLoader(range(SAMPLES), 4, shuffle=True)

    def fit(self, pace="own", **settings):
        trainer = make_trainer(DecentralizedGossipStrategy(pace=pace), 2, **settings)
        trainer.fit(self)
        return self

    @property
    def said(self):
        return " ".join(event["detail"] for event in self.trainer.strategy.gather_events())


class Validates(Pull):
    def validation_step(self, batch, batch_idx):
        self.log("loss", self.loss(), sync_dist=True, batch_size=len(batch))

    def val_dataloader(self):
        return DataLoader(range(60), 4)


def gathered(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def joined(values):
    return [value for its in gathered(values) for value in its]


def near(value, by=0.02):
    return pytest.approx(value, abs=by)


# ---- hooks of validations and epochs ----


@program
def phase_after_validation(folder):
    class Model(Validates):
        def on_validation_epoch_end(self):
            self.target = 2.0 if self.trainer.callback_metrics["loss"] < 0.01 else self.target

    return Model().fit(max_epochs=3).w.mean().item(), near(2.0)


@program
def validation_outputs_are_gathered(folder):
    class Model(Validates):
        def on_validation_epoch_start(self):
            self.outputs = []

        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.outputs.append(batch)

        def on_validation_epoch_end(self):
            own = torch.cat(self.outputs)
            dist.all_gather(parts := [torch.zeros_like(own) for _ in range(2)], own)
            self.found += [sorted(self.all_gather(own).flatten().tolist()), sorted(torch.cat(parts).tolist())]

    return Model().fit(max_epochs=3).found, [[*range(60)]] * 6


@program
def synchronized_batchnorm_has_the_mean_of_all_batches(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            self.norm(torch.full((4, 1), 2.0 * self.trainer.strategy.worker))

    model = Model()
    model.norm = nn.BatchNorm1d(1, momentum=1.0)
    return model.fit("equal", max_steps=3, sync_batchnorm=True).norm.running_mean.item(), 1.0


@program
def scores_of_a_sorted_validation_set_are_computed_at_the_end(folder):
    class Model(Validates):
        def on_validation_epoch_start(self):
            self.outputs = []

        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.outputs += batch.tolist()

        def on_validation_epoch_end(self):
            self.log("mean", sum(self.outputs) / len(self.outputs), sync_dist=True)
            self.log("classes", float(len({sample // 15 for sample in self.outputs})), sync_dist=True)
            self.log("count", float(len(self.outputs)), sync_dist=True, reduce_fx="sum")

    logged = Model().fit(max_epochs=1).trainer.callback_metrics
    return [logged[name].item() for name in ("mean", "classes", "count")], pytest.approx([29.5, 4, 60])


@program
def collective_in_validation_steps(folder):
    class Model(Validates):
        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.found += self.all_gather(batch).flatten().tolist()

    return Counter(Model().fit(max_epochs=3).found), dict.fromkeys(range(60), 3)


# ---- an epoch's length, and its data ----


@program
def each_sample_once(folder):
    return sorted(joined(Pull().fit(max_epochs=1).samples)), [*range(SAMPLES)]


@program
def each_sample_once_with_accumulation_and_validations_within(folder):
    model = Validates().fit(max_epochs=2, accumulate_grad_batches=2, val_check_interval=0.25)
    return Counter(joined(model.samples)), dict.fromkeys(range(SAMPLES), 2)


@program
def steps_are_asked_for(folder):
    class Model(Pull):
        def on_train_start(self):
            self.planned = self.trainer.estimated_stepping_batches

    model = Model().fit(max_epochs=2)
    is_said = "passes through the data" in model.said
    return (model.global_step, is_said), (model.planned, model.slow >= 0)


@program
def loader_is_asked_for_its_length(folder):
    class Model(Pull):
        def on_train_start(self):
            self.planned = 2 * len(self.trainer.train_dataloader)

    return (model := Model().fit(max_epochs=2)).global_step, model.planned


@program
def table_of_weights_by_step(folder):
    class Model(Pull):
        def setup(self, stage):
            self.table = torch.linspace(1, 2, 2 * SAMPLES // 4 // self.trainer.world_size).tolist()

        def loss(self):
            return self.table[self.global_step] * super().loss()

    return Model().fit(max_epochs=2).global_step, 80


@program
def rate_is_set_by_hand(folder):
    class Model(Pull):
        def on_before_optimizer_step(self, optimizer):
            optimizer.param_groups[0]["lr"] = 0.05 * (1 - self.global_step / 80)

    return Model().fit(max_epochs=2).global_step, 80


@program
def subset_is_drawn_in_each_epoch(folder):
    class Model(Pull):
        def train_dataloader(self):
            self.samples = []
            return DataLoader(Subset(range(SAMPLES), torch.randperm(SAMPLES)[:96].tolist()), 4)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PL_GLOBAL_SEED", "0")
        seed_everything(0)
        models = [Model().fit(pace, max_epochs=2, reload_dataloaders_every_n_epochs=1) for pace in ("equal", "own")]
    return [len({*joined(model.samples)}) for model in models], [96, 96]


@program
def epoch_is_ended_early(folder):
    class Model(Validates):
        def on_train_batch_start(self, batch, batch_idx):
            is_own_end = self.trainer.strategy.worker == 1 and batch_idx in (3, 4)
            return -1 if is_own_end or batch_idx == 20 else None

        def on_train_epoch_end(self):
            self.found.append(self.global_step)

    models = [Model().fit(pace, max_epochs=2) for pace in ("equal", "own")]
    return [(model.found, len({*gathered(model.w.sum().item())})) for model in models], [([20, 40], 1)] * 2


# ---- steps that a slower worker would skip ----


@program
def counter_in_the_module(folder):
    class Model(Pull):
        calls = 0

        def loss(self):
            self.calls += 1
            self.target = min(self.calls / 50, 2.0)
            return super().loss()

    model = Model().fit(max_steps=150)
    is_said = all(words in model.said for words in ("waits about 80%", "they change calls", "--shared-attribute"))
    return (model.calls, model.w.mean().item(), is_said), (150, near(2.0), model.slow >= 0)


@program
def first_worker_of_each_machine_writes(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            if self.global_step % 20 == 0 and self.local_rank == 0:
                (folder / str(self.global_step)).touch()

    Model().fit(max_steps=120)
    return len([*folder.iterdir()]), 6


@program
def record_of_a_change_is_lost(folder):
    class Model(Pull):
        def on_train_start(self):
            hear = (clock := self.trainer.strategy.engine.clock).hear
            clock.hear = lambda session, records: hear(session, [each for each in records if each[3] != 50])

        def on_train_batch_end(self, *_):
            self.target += self.global_step == 50

    return Model().fit(max_steps=100).target, 2.0


@program
def steps_are_logged_as_asked(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            self.log("every", float(self.trainer.log_every_n_steps))

    Model().fit(max_steps=100, logger=CSVLogger(folder, "", ""), log_every_n_steps=20).trainer.strategy.barrier()
    rows = csv.DictReader((folder / "metrics.csv").read_text().splitlines())
    return [(row["step"], row["every"]) for row in rows], [(str(step), "20.0") for step in range(19, 100, 20)]


@program
def layer_is_added_at_a_step(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.late = nn.Parameter(torch.zeros(4), requires_grad=False)

        def on_train_batch_start(self, batch, batch_idx):
            if self.global_step == 50:
                self.trainer.optimizers[0].add_param_group({"params": self.late.requires_grad_()})

        def loss(self):
            return super().loss() + (self.late - 3).square().sum()

    return Model().fit(max_steps=150).late.mean().item(), near(3.0)


@program
def first_worker_writes_files(folder):
    class Writes(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step % 20 == 0 and trainer.is_global_zero:
                (folder / f"a-{trainer.global_step}").touch()
            if trainer.global_step % 25 == 0 and dist.get_rank() == 0:
                (folder / f"b-{trainer.global_step}").touch()
            if trainer.global_step % 30 == 0:
                self.write(trainer.global_step)

        @rank_zero_only
        def write(self, step):
            (folder / f"c-{step}").touch()

    Pull().fit(max_steps=120, callbacks=[Writes()])
    return Counter(file.name[0] for file in folder.iterdir()), {"a": 6, "b": 4, "c": 4}


@program
def first_worker_is_asked_for_in_every_step(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            if self.trainer.is_global_zero and self.global_step % 10 == 0:
                (folder / str(self.global_step)).touch()

    is_said = "read the rank (programs.py, line" in Model().fit(max_steps=40).said
    return (len([*folder.iterdir()]), is_said), (4, Pull.slow >= 0)


@program
def gradients_are_added_up_by_hand(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.manual_backward(super().training_step(batch, batch_idx))
            if batch_idx % 4 == 3:
                self.found.append(len(self.samples))
                self.samples = []
                self.optimizers().step()
                self.optimizers().zero_grad()

    return {*Model().fit(max_epochs=3).found}, {16}


@program
def time_limits(folder):
    saver = callbacks.ModelCheckpoint(folder, train_time_interval=timedelta(seconds=1), save_top_k=-1)
    model = Pull().fit(max_time=timedelta(seconds=2), max_epochs=-1, callbacks=[saver], enable_checkpointing=True)
    return (len({*gathered(model.global_step)}), any(folder.glob("*.ckpt")), "wait" in model.said), (1, True, False)


@program
def saving_is_wrapped(folder):
    def wrap(name):
        original = trainer.save_checkpoint
        trainer.save_checkpoint = lambda *arguments: (calls.append(name), original(*arguments))

    trainer, calls = make_trainer(DecentralizedGossipStrategy(pace="own"), 2, max_steps=3), []
    wrap("before the first run")
    trainer.fit(model := Validates())
    wrap("before the second")
    trainer.validate(model, verbose=False)
    trainer.save_checkpoint(folder / "model.ckpt")
    return (calls, (folder / "model.ckpt").exists()), (["before the second", "before the first run"], True)


# ---- moving averages ----


class Climbs(Validates):
    """Its weights grow by 0.05 in each step."""

    def loss(self):
        return -self.w.sum()


@program
def lags_of_an_average(folder):
    average = callbacks.EMAWeightAveraging(decay=0.9)
    settings = {"callbacks": [average], "enable_checkpointing": True, "default_root_dir": folder}
    model = Climbs().fit(max_steps=100, val_check_interval=40, check_val_every_n_epoch=None, **settings)
    saved = torch.load(model.trainer.checkpoint_callback.best_model_path)
    lag = saved["current_model_state"]["w"] - saved["state_dict"]["w"]
    return lag.mean().item(), near(0.45, 0.15)


@program
def lags_of_an_average_on_a_slow_line(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Roster, "average_seconds", lambda *_: 60.0)
        return lags_of_an_average(folder)


@program
def teacher_in_the_module(folder):
    class Model(Climbs):
        def __init__(self):
            super().__init__()
            self.teacher = nn.Parameter(torch.zeros(4))  # many forget to freeze it

        def on_train_batch_end(self, *_):
            self.teacher.data.lerp_(self.w.data, 0.1)

    model = Model().fit(max_steps=100, limit_val_batches=0)
    return ((model.w - model.teacher).mean().item(), "teacher" in model.said), (near(0.45, 0.15), model.slow >= 0)


# ---- what workers collect ----


@program
def outputs_and_sums_of_an_epoch(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.metric, self.count = SumMetric(), 0

        def on_train_batch_end(self, outputs, batch, batch_idx):
            self.metric.update(len(batch))
            self.count += len(batch)

        def on_train_epoch_end(self):
            outputs, count = self.all_gather(torch.tensor(self.samples)), self.all_gather(self.count)
            self.found.append((outputs.numel(), int(self.metric.compute()), int(count.sum())))
            self.samples, self.count = [], 0
            self.metric.reset()

    return Model().fit(max_epochs=2).found, [(SAMPLES,) * 3] * 2


@program
def checkpoints_without_a_mean(folder):
    """One file is kept, and it is the best, whoever has written and removed files."""
    saver = callbacks.ModelCheckpoint(folder, "{epoch}", monitor="loss")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Roster, "average_seconds", lambda *_: 60.0)
        Climbs().fit(max_epochs=3, callbacks=[saver], enable_checkpointing=True).trainer.strategy.barrier()
    return [file.name for file in folder.iterdir()], ["epoch=2.ckpt"]


@program
def epoch_is_resumed(folder):
    saver = callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=30, save_top_k=-1)
    first = Pull().fit(max_steps=30, max_epochs=1, callbacks=[saver], enable_checkpointing=True)
    trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 2, max_epochs=1)
    trainer.fit(second := Pull(), ckpt_path=saver.best_model_path)
    counts = Counter(joined(first.samples + second.samples))
    return (len(counts), sum(counts.values()) < 1.4 * SAMPLES), (SAMPLES, True)


@program
def sparse_buffer(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.register_buffer("graph", torch.eye(4).to_sparse())

    for pace in ("equal", "own"):
        saver = callbacks.ModelCheckpoint(folder / pace)
        Model().fit(pace, max_steps=5, callbacks=[saver], enable_checkpointing=True)
        trainer = make_trainer(DecentralizedGossipStrategy(pace=pace), 2, max_steps=8)
        trainer.fit(model := Model(), ckpt_path=saver.best_model_path)
    return model.graph.to_dense().tolist(), torch.eye(4).tolist()
