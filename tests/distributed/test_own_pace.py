"""`pace="own"`: a slower worker skips batches, and an unchanged script means the same on all machines."""

from __future__ import annotations

import csv
import itertools
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.distributed.paced_models import SECONDS, Line, Stream, data
from tests.simulation.runners import freeze, run_cases

FAR_APART = (0.02, 0.08, 0.3)


def fit(module, **arguments):
    trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 3, **arguments)
    trainer.fit(module)
    return {
        "steps": trainer.global_step,
        "epoch": trainer.current_epoch,
        "weights": torch.cat([parameter.detach().flatten() for parameter in module.parameters()]),
        "rate": trainer.optimizers[0].param_groups[0]["lr"],
        "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
        "events": [(event.kind, event.detail) for event in trainer.strategy.events],
        **{name: getattr(module, name) for name in ("seen", "samples", "validated", "epochs")},
    }


def by_steps(folder, seconds=FAR_APART):
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=25)
    found = fit(
        Line(seconds), max_steps=100, val_check_interval=20, check_val_every_n_epoch=None, callbacks=[saver],
        enable_checkpointing=True, logger=CSVLogger(folder, version=0), log_every_n_steps=10, num_sanity_val_steps=2,
    )  # fmt: skip
    return found | {"best": saver.best_model_path}


def by_epochs(folder, seconds=SECONDS):
    saver = ModelCheckpoint(folder, "{epoch}", monitor="val_loss", save_top_k=-1, save_last=True)
    found = fit(Line(seconds, schedule="epoch"), max_epochs=3, callbacks=[saver], enable_checkpointing=True)
    return found | {"scores": {Path(path).name: float(score) for path, score in saver.best_k_models.items()}}


def resumed(folder):
    trainer = make_trainer(DecentralizedGossipStrategy(pace="own"), 3, max_steps=100, limit_val_batches=0)
    trainer.fit(module := Line(), ckpt_path=f"{folder}/step=50.ckpt")
    return module.seen, trainer.global_step


def early_stopping():
    stopper = EarlyStopping("val_loss", mode="max", patience=2)  # the first validation is the best
    return fit(Line(schedule="plateau"), max_epochs=30, limit_train_batches=15, callbacks=[stopper])


class Stops(Line):
    def on_train_batch_end(self, *_):
        self.trainer.should_stop |= self.trainer.strategy.worker == 2 and self.global_step > 30


class Game(Line):
    """Trains one of two players in a batch, and steps its schedule by hand."""

    own_attributes = ("validated",)

    def __init__(self, rule):
        super().__init__()
        self.other, self.rule, self.automatic_optimization = nn.Linear(4, 1), rule, False
        self.validated = [0, 0]  # turns of each player

    def training_step(self, batch, batch_idx):
        self.note(batch, batch_idx)
        player = int(batch_idx % 5 == 0 if self.rule == "batch_idx % 5" else self.global_step % 2)
        optimizer = self.optimizers()[player]
        optimizer.zero_grad()
        self.manual_backward(((self.layer, self.other)[player](batch[0]) - batch[1]).square().mean())
        optimizer.step()
        self.lr_schedulers().step()
        self.validated[player] += 1

    def configure_optimizers(self):
        optimizers = [torch.optim.SGD(player.parameters(), lr=0.05) for player in (self.layer, self.other)]
        return optimizers, [LambdaLR(optimizers[0], lambda count: 0.99**count)]


class Contrastive(Line):
    def training_step(self, batch, batch_idx):
        assert self.all_gather(torch.tensor(self.global_step)).tolist() == [self.global_step] * self.trainer.world_size
        return super().training_step(batch, batch_idx)


class ShortEpochs(Contrastive):
    """The others wait for the first worker in their steps, so they seem to be slower than it."""

    def on_train_epoch_start(self):
        time.sleep(0.1 * (self.global_rank == 0) * (self.current_epoch % 3))

    def train_dataloader(self):
        return DataLoader(data(72), 4)


class WithMetric(Line):
    def __init__(self):
        super().__init__()
        self.trained, self.checked = MeanMetric(), MeanMetric()

    def training_step(self, batch, batch_idx):
        self.trained(1.0)
        self.log("one", self.trained, on_step=False, on_epoch=True)
        self.log("samples", float(len(batch[0])), on_step=False, on_epoch=True, reduce_fx="sum", sync_dist=True)
        return super().training_step(batch, batch_idx)

    def validation_step(self, batch, batch_idx):
        self.checked.update(batch[2])
        self.log("mean index", self.checked)


class Streams(Line):
    def __init__(self, lengths):
        super().__init__()
        self.lengths = lengths

    def train_dataloader(self):
        return DataLoader(Stream(self.lengths), 4)


class Tires(Line):
    def note(self, batch, batch_idx):
        self.seconds = FAR_APART if self.global_step < 60 else FAR_APART[::-1]
        super().note(batch, batch_idx)


class Sleeps(Line):
    def __init__(self):
        super().__init__((0.03,) * 3)

    def on_train_batch_end(self, *_):
        if self.global_step == 30 and self.global_rank == 0:
            freeze(4.0)


def silent(folder):
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False)
    settings = {"val_check_interval": 25, "check_val_every_n_epoch": None, "enable_checkpointing": True}
    return fit(Sleeps(), max_steps=100, callbacks=[saver], **settings)


def _fit(cls, arguments, settings):
    return fit(cls(*arguments), **{"limit_val_batches": 0} | settings)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("own pace")


@pytest.fixture(scope="module")
def found(folder):
    return run_cases(
        3,
        {
            "steps": (by_steps, folder / "steps"),
            "steps, the first is slow": (by_steps, folder / "steps, the first is slow", FAR_APART[::-1]),
            "resumed": (resumed, folder / "steps"),
            "epochs": (by_epochs, folder / "epochs"),
            "epochs, equal": (by_epochs, folder / "epochs, equal", (0.03,) * 3),
            "one cycle": (_fit, Line, (SECONDS, (4, 4, 4), "one cycle"), {"max_epochs": 2}),
            "accumulation": (_fit, Line, (), {"max_steps": 30, "accumulate_grad_batches": 3}),
            "batch sizes": (_fit, Line, ((0.03,) * 3, (2, 4, 10), "epoch"), {"max_epochs": 3}),
            "early stopping": (early_stopping,),
            "stop": (_fit, Stops, (), {"max_steps": 1000}),
            "batch_idx % 5": (_fit, Game, ("batch_idx % 5",), {"max_steps": 250}),
            "global_step % 2": (_fit, Game, ("global_step % 2",), {"max_steps": 150}),
            "contrastive": (_fit, Contrastive, (), {"max_steps": 12}),
            "short epochs": (_fit, ShortEpochs, ((0.0,) * 3, (4, 4, 4), "epoch"), {"max_epochs": 20}),
            "metrics": (_fit, WithMetric, (), {"max_epochs": 2, "limit_val_batches": 1.0}),
            "streams": (_fit, Streams, ((120, 40, 200),), {"max_epochs": 3}),
            "change": (_fit, Tires, (), {"max_steps": 200}),
            "silent": (silent, folder / "silent"),
        },
    )


def assert_one_end(workers):
    for name in ("steps", "epoch", "rate"):
        assert len({its[name] for its in workers}) == 1, name
    assert all(torch.equal(its["weights"], workers[0]["weights"]) for its in workers)


@pytest.mark.parametrize("case", ["steps", "steps, the first is slow"])
def test_each_worker_trains_by_its_pace_and_steps_mean_the_same_everywhere(found, case):
    workers = found[case]
    assert_one_end(workers)
    assert workers[0]["steps"] == 100
    # Rank 0 trains every tenth step in any case, to log it.
    counts = [sum(step % 10 < 9 for *_, step, _ in its["seen"]) for its in workers]
    fast, half, slow = counts[:: 1 if case == "steps" else -1]
    assert slow < 0.6 * half
    assert half < 0.6 * fast
    for its in workers:
        assert [rate for *_, rate in its["seen"]] == pytest.approx([0.05 * 0.99**step for *_, step, _ in its["seen"]])
    assert workers[0]["weights"].tolist() == pytest.approx([1, 1, 1, 1, 0], abs=0.02)


@pytest.mark.parametrize("case", ["steps", "steps, the first is slow"])
def test_every_validation_checkpoint_and_logged_value_is_there(found, folder, case):
    assert [its["validated"] for its in found[case]] == [[20, 40, 60, 80, 100]] * 3
    for step in (25, 50, 75, 100):
        assert torch.load(folder / case / f"step={step}.ckpt")["global_step"] == step
    assert {its["best"] for its in found[case]} == {str(folder / case / "step=100.ckpt")}
    with (folder / case / "lightning_logs" / "version_0" / "metrics.csv").open() as file:
        rows = [*csv.DictReader(file)]
    assert [int(row["step"]) for row in rows if row["val_loss"]] == [19, 39, 59, 79, 99]
    assert [int(row["step"]) for row in rows if row["loss_step"]] == [*range(9, 100, 10)]


def test_a_checkpoint_is_resumed_where_it_was_saved(found):
    assert [steps for _, steps in found["resumed"]] == [100] * 3
    for seen, _ in found["resumed"]:
        assert min(step for *_, step, _ in seen) >= 50
        assert [rate for *_, rate in seen] == pytest.approx([0.05 * 0.99**step for *_, step, _ in seen])


@pytest.mark.parametrize("case", ["epochs", "epochs, equal", "batch sizes"])
def test_an_epoch_is_one_pass_through_the_data_by_all_workers_together(found, case):
    assert_one_end(found[case])
    for number in range(3):
        assert sorted(sample for its in found[case] for epoch, sample in its["samples"] if epoch == number) == [
            *range(480)
        ]
    for its in found[case]:
        assert its["epochs"] == [0, 1, 2]
        assert [rate for *_, rate in its["seen"]] == pytest.approx([0.05 * 0.99**epoch for epoch, *_ in its["seen"]])


@pytest.mark.parametrize("case", ["epochs", "epochs, equal"])
def test_a_checkpoint_holds_the_model_that_was_validated(found, folder, case):
    scores = found[case][0]["scores"]
    assert sorted(scores) == ["epoch=0.ckpt", "epoch=1.ckpt", "epoch=2.ckpt"]
    assert all(its["scores"] == scores for its in found[case])
    for name, score in scores.items():
        loss = Line.load_from_checkpoint(folder / case / name).loss(data(48).tensors).item()
        assert loss == pytest.approx(score, rel=0.05, abs=1e-12)


def test_a_schedule_that_was_fitted_to_the_run_ends_with_it(found):
    assert_one_end(found["one cycle"])
    assert found["one cycle"][0]["steps"] == 80
    assert found["one cycle"][0]["rate"] < 1e-4


def test_a_step_has_all_its_accumulated_batches(found):
    assert_one_end(found["accumulation"])
    for its in found["accumulation"]:
        for _, batches in itertools.groupby(its["seen"], lambda seen: seen[2]):
            assert next(batches)[1] % 3 == 0


def test_early_stopping_and_plateaus_decide_for_all(found):
    assert_one_end(found["early stopping"])
    assert 3 <= found["early stopping"][0]["epoch"] <= 4
    assert found["early stopping"][0]["rate"] <= 0.05 / 4


def test_a_stop_on_the_slowest_worker_ends_all(found):
    assert_one_end(found["stop"])
    assert 30 < found["stop"][0]["steps"] < 100


@pytest.mark.parametrize(("rule", "share"), [("batch_idx % 5", 0.2), ("global_step % 2", 0.5)])
def test_both_players_of_a_gan_train_at_every_pace(found, rule, share):
    assert_one_end(found[rule])
    for its in found[rule]:
        print(rule, "turns of each player:", its["validated"])
        count = sum(its["validated"])  # a worker that is behind draws its next batch at random
        assert min(its["validated"]) > 0
        assert its["validated"][1] == pytest.approx(share * count, abs=4 * (count * share * (1 - share)) ** 0.5)
        assert [rate for *_, rate in its["seen"]] == pytest.approx([0.05 * 0.99**step for *_, step, _ in its["seen"]])


def test_collectives_in_a_step_keep_all_at_one_pace_and_the_log_says_why(found):
    assert [[step for *_, step, _ in its["seen"]] for its in found["contrastive"]] == [[*range(12)]] * 3
    assert any("all_gather" in detail for kind, detail in found["contrastive"][0]["events"] if kind == "lockstep")


def test_a_worker_says_once_that_it_skips_steps(found):
    assert [kind for kind, _ in found["steps"][2]["events"]].count("behind") == 1
    assert "behind" not in dict(found["contrastive"][2]["events"])


def test_workers_that_meet_in_every_batch_end_each_epoch_together(found):
    for its in found["short epochs"]:
        assert [batch[:2] for batch in its["seen"]] == [*itertools.product(range(20), range(6))]


def test_metrics_count_all_validation_data_and_sums_all_workers(found):
    metrics = found["metrics"][0]["metrics"]
    assert (metrics["one"], metrics["mean index"]) == (1.0, 23.5)
    assert metrics["samples"] == sum(epoch == 1 for its in found["metrics"] for epoch, _ in its["samples"])


def test_streams_of_unequal_length_end_together(found):
    assert_one_end(found["streams"])
    assert found["streams"][0]["epoch"] == 3
    for rank, its in enumerate(found["streams"]):
        assert {sample % 3 for _, sample in its["samples"]} == {rank}


def test_a_pace_that_changes_is_followed(found):
    assert_one_end(found["change"])
    first, _, last = (sum(step >= 100 for *_, step, _ in its["seen"]) for its in found["change"])
    assert first < 0.5 * last


def test_a_worker_that_was_silent_for_a_while_misses_no_validation(found, folder):
    assert_one_end(found["silent"])
    assert {file.stem for file in (folder / "silent").glob("*.ckpt")} == {f"step={step}" for step in (25, 50, 75, 100)}
    assert [its["validated"] for its in found["silent"]] == [[25, 50, 75, 100]] * 3
