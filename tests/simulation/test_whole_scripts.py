"""What a script does around `fit` works on every machine of `decgan run`: predicting, loading, and fitting again."""

import io
import os
import time
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import TorchCheckpointIO
from lightning.pytorch.trainer.connectors import accelerator_connector
from torch.utils.data import DataLoader

from lightning_decgan import Node
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.peers import RunEnded
from lightning_decgan.peers.protocols import results, transfer
from lightning_decgan.strategy import autoload
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.evaluation.setup import Evaluations
from tests.distributed.models import make_trainer
from tests.simulation.climbers import together
from tests.simulation.runners import simulated

ROWS = torch.arange(16.0)


class Counter(LightningModule):
    """Each step adds 1 to its weights. Its loss is lowest after the second epoch."""

    own_attributes = ("samples",)

    def __init__(self, size=1):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(size))
        self.register_buffer("samples", torch.zeros(2))

    def forward(self, batch):
        return batch

    def training_step(self, batch, _):
        time.sleep(0.2)
        self.samples.copy_(batch)
        return -self.weight.sum()

    def on_train_epoch_end(self):
        self.log("loss", abs(self.current_epoch - 1.0), sync_dist=True)

    def test_step(self, *_):
        self.log("height", self.height, sync_dist=True, batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)

    @property
    def height(self):
        return round(self.weight.mean().item(), 2)


def fit(home, saver=None, strategy="auto", devices=1, rows=ROWS, size=1):
    saving = {"callbacks": [saver], "enable_checkpointing": True} if saver else {}
    trainer = make_trainer(strategy, devices, max_epochs=3, default_root_dir=home, **saving)
    trainer.fit(Counter(size), DataLoader(rows, 2))
    return trainer


def start(lab, script, options="{}"):
    """Run a script on a new machine, and give it a folder of its own."""

    def main(home):
        os.environ["DECGAN_OPTIONS"] = options
        return script(home)

    autoload._take_over(accelerator_connector)
    home = lab.folder / f"home {len(lab.workers)}"
    return lab.run(partial(main, home), join=lab.workers[0].machine if lab.workers else None)


def finish(lab):
    lab.finish()
    assert [worker.error for worker in lab.workers] == [None] * len(lab.workers)
    return [worker.result for worker in lab.workers]


def on_two_machines(lab, script, data="shared"):
    for _ in range(2):
        start(lab, script, f'{{"min_workers": 2, "data": "{data}"}}')
    return finish(lab)


def predict(trainer):
    return torch.cat(trainer.predict(Counter(), DataLoader(ROWS, 3))).tolist()


@pytest.mark.parametrize(("strategy", "devices", "shares"), [("auto", 1, 1), ("auto", "auto", 1), ("ddp", 1, 2)])
@simulated
def test_a_script_for_one_device_gets_all_predictions_and_one_for_ddp_its_share(lab, strategy, devices, shares):
    def script(home):
        return predict(fit(home, None, strategy, devices)), dist.get_world_size(), fit(home, None, "ddp").global_step

    assert on_two_machines(lab, script) == [(ROWS[rank % shares :: shares].tolist(), 2, 12) for rank in range(2)]


@simulated
def test_after_the_process_group_has_ended_a_trainer_for_one_device_works_alone(lab):
    def script(home):
        is_first = fit(home, devices="auto").is_global_zero
        dist.destroy_process_group()
        return is_first and (type((trainer := make_trainer("auto", 1)).strategy).__name__, predict(trainer))

    dist.distributed_c10d._unregister_all_process_groups = lambda: None
    assert on_two_machines(lab, script) == [("SingleDeviceStrategy", ROWS.tolist()), False]


@pytest.mark.parametrize(("data", "batches"), [("shared", 4), ("own", 8)])
@pytest.mark.parametrize(("monitor", "epochs"), [(None, 3), ("loss", 2)])
@simulated
def test_the_best_checkpoint_opens_on_each_machine_and_is_sent_only_if_needed(lab, monitor, epochs, data, batches):
    def script(home):
        trainer = fit(home, saver := ModelCheckpoint(home, "best", monitor, save_last=True))
        paths = saver.best_model_path, saver.last_model_path
        assert [Path(path).parent for path in paths] == [home, home]
        heights = [Counter.load_from_checkpoint(path).height for path in paths]
        tested = trainer.test(dataloaders=DataLoader(ROWS), ckpt_path="best", verbose=False)[0]["height"]
        return tested, *heights

    (earlier := lab.folder / "home 1" / "best.ckpt").parent.mkdir()
    earlier.write_text("of another run")
    first, second = on_two_machines(lab, script, data)
    assert first == second
    assert first[:2] == pytest.approx([epochs * batches] * 2, abs=0.5)
    assert len(lab.workers[1].said("is sent to the machines")) == bool(monitor)
    assert earlier.read_text() == "of another run"


@simulated
def test_a_callback_goes_on_to_another_fit_with_the_paths_that_all_workers_know(lab):
    def script(home):
        trainer = fit(home, saver := ModelCheckpoint(home, "best", save_last=True))
        trainer.fit_loop.max_epochs = 5
        trainer.fit(trainer.lightning_module, DataLoader(ROWS, 2))
        return Counter.load_from_checkpoint(saver.best_model_path).height

    assert on_two_machines(lab, script) == [pytest.approx(20, abs=0.5)] * 2


@simulated
def test_all_machines_open_the_best_checkpoint_of_a_faster_worker_on_a_slow_line(lab):
    class Noisy(Counter):
        def training_step(self, batch, number):
            time.sleep(0.6 * (self.trainer.strategy.worker == 0))
            return super().training_step(batch, number) * torch.rand(())

    def script(home):
        saver = ModelCheckpoint(monitor="loss")
        trainer = make_trainer(
            "auto", 1, max_epochs=3, default_root_dir=home, callbacks=[saver], enable_checkpointing=True
        )
        trainer.fit(Noisy(200_000), DataLoader(torch.arange(96.0), 2))
        assert Path(saver.best_model_path).is_relative_to(home)
        best = torch.load(saver.best_model_path)  # the files differ in what stays on each machine
        return best["global_step"], str(best["optimizer_states"]), best["state_dict"]["weight"].numpy().tobytes()

    lab.network.add = partial(lab.network.add, mbit=0.5)
    for _ in range(3):
        start(lab, script, '{"min_workers": 3}')
    assert len({*finish(lab)}) == 1


def folds(home, numbers=(0, 1), size=1):
    found = []
    for fold in numbers:
        Path(f"fold {fold}").touch()
        trainer = fit(
            home, saver := ModelCheckpoint(home / str(fold), monitor="loss"), rows=ROWS + 50 * fold, size=size
        )
        module = trainer.lightning_module
        trainer.save_checkpoint(home / "final.ckpt")
        assert Counter.load_from_checkpoint(home / "final.ckpt", size=size).height == module.height
        found.append({"final": module.height, "loss": trainer.callback_metrics["loss"].item()})
        found[-1] |= {"has trained": bool(module.samples.any()), "score": saver.best_model_score.item()}
        found[-1] |= trainer.test(dataloaders=DataLoader(ROWS), ckpt_path="best", verbose=False)[0]
    return found


def join_second_fold(lab, script, late_script):
    first = start(lab, script)
    lab.until(Path("fold 1").exists)
    return first, start(lab, late_script)


@simulated
def test_a_machine_that_joins_the_second_fit_gets_the_result_of_the_first_but_no_samples(lab):
    results._PIECE_BYTES = 3000
    _, late = join_second_fold(lab, *[partial(folds, size=1000)] * 2)
    first, second = finish(lab)
    assert first[0] == {"final": 24, "loss": 1, "has trained": True, "score": 0, "height": 16}
    assert second == [first[0] | {"has trained": False}, first[1]]
    assert len(late.said("this worker has joined")) == 1
    assert not late.said("data of its own")


class Remembers(Counter):
    """Has momentum, a schedule, and attributes that its hooks compute."""

    def __init__(self):
        super().__init__()
        self.epochs, self.heights, self.has_ended = 0, [], False

    def on_train_epoch_end(self):
        super().on_train_epoch_end()
        self.epochs += 1
        self.heights.append(self.height)

    def on_fit_end(self):
        self.has_ended = True

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=1.0, momentum=0.5)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


class Scrambles(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        torch.save(checkpoint, content := io.BytesIO())
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_bytes(content.getvalue()[::-1])

    def load_checkpoint(self, path, map_location=None, weights_only=True):
        return torch.load(io.BytesIO(Path(path).read_bytes()[::-1]), weights_only=weights_only)


def two_fits(home, plugin=TorchCheckpointIO):
    def progress(checkpoint):
        momentum = checkpoint["optimizer_states"][0]["state"][0]["momentum_buffer"].item()
        return checkpoint["global_step"], checkpoint["epoch"], momentum, checkpoint["lr_schedulers"][0]["_last_lr"]

    options = {"callbacks": [saver := ModelCheckpoint(home, monitor="loss")], "enable_checkpointing": True}
    trainer = make_trainer("auto", 1, max_epochs=3, default_root_dir=home, plugins=[plugin()], **options)
    trainer.fit(module := Remembers(), DataLoader(ROWS, 2))
    trainer.save_checkpoint(home / "final.ckpt")
    found = [progress(plugin().load_checkpoint(path)) for path in (home / "final.ckpt", saver.best_model_path)]
    found.append((trainer.global_step, module.epochs, module.heights, module.has_ended))
    Path("fold 1").touch()
    make_trainer("auto", 1, max_epochs=3).fit(Remembers(), DataLoader(ROWS, 2))
    return found


@pytest.mark.parametrize(
    ("options", "plugin"),
    [('{"data": "shared"}', TorchCheckpointIO), ('{"shared_attributes": ["heights"]}', Scrambles)],
)
@simulated
def test_a_machine_that_passes_over_a_fit_gets_its_optimizers_counters_and_attributes(lab, options, plugin):
    start(lab, partial(two_fits, plugin=plugin), options)
    lab.until(Path("fold 1").exists)
    start(lab, partial(two_fits, plugin=plugin), options)
    first, late = finish(lab)
    assert [steps for steps, *_ in first] == [24, 16, 24]
    assert late == first


@simulated
def test_a_machine_that_would_lack_an_attribute_of_a_finished_fit_is_refused_with_the_flag(lab):
    first, late = join_second_fold(lab, two_fits, two_fits)
    lab.finish()
    assert (first.error, late.error.code) == (None, 2)
    assert late.said("--shared-attribute heights")


@pytest.mark.parametrize("data", ["shared", "own"])
@simulated
def test_with_a_checkpoint_plugin_no_weights_that_are_sent_reach_a_disk_without_it(lab, data):
    def script(home):
        options = {"callbacks": [saver := ModelCheckpoint(home, monitor="loss")], "enable_checkpointing": True}
        trainer = make_trainer("auto", 1, max_epochs=3, default_root_dir=home, plugins=[Scrambles()], **options)
        trainer.fit(Counter(1000), DataLoader(ROWS, 2))
        return Scrambles().load_checkpoint(saver.best_model_path)["global_step"]

    def look(content, offset):
        with at(content, offset) as file:
            yield file
            if not isinstance(getattr(file, "_file", file), io.BytesIO):
                file.seek(0)
                on_disk.append(file.read(2) if file.readable() else Path(file.name).read_bytes()[:2])

    on_disk, at = [], transfer.Content.at
    transfer.Content.at, transfer._IN_MEMORY_BYTES = contextmanager(look), 1
    start(lab, script, f'{{"data": "{data}"}}')
    lab.wait(1)
    late = start(lab, script, f'{{"data": "{data}"}}')
    first, second = finish(lab)
    assert first == second
    assert late.said("this worker has joined")
    assert late.said("is sent to the machines")
    assert b"PK" not in on_disk  # how the files of `torch.save` begin


@pytest.mark.parametrize(
    ("changes", "room", "reason"),
    [({"numbers": [1]}, 10**6, "same calls"), ({"size": 2}, 10**6, "another model"), ({}, 0, "no machine has sent")],
)
@simulated
def test_a_machine_that_cannot_have_the_first_fits_result_is_refused_on_both_terminals(lab, changes, room, reason):
    results.MOST_BYTES = room
    first, late = join_second_fold(lab, folds, partial(folds, **changes))
    lab.finish()
    assert (first.error, late.error.code) == (None, 2)
    assert first.said(reason)
    assert late.said(reason)


@simulated
def test_a_machine_that_comes_after_the_only_fit_learns_that_the_training_has_ended(lab):
    start(lab, lambda home: (fit(home), Path("done").touch(), time.sleep(5)))
    lab.until(Path("done").exists)
    late = start(lab, fit)
    lab.finish()
    assert isinstance(late.error, RunEnded)


@simulated
def test_the_first_machine_learns_why_a_late_fabric_loop_is_refused(lab):
    def late_script():
        strategy = FabricStrategy()
        Fabric(strategy=strategy, accelerator="cpu", devices=1).launch()

    (first,) = together(lab, 0.25, steps=30)
    late = lab.run(late_script, join=first.machine)
    lab.finish()
    assert late.error.code == 2
    assert first.worker.said("--min-workers N")


@pytest.mark.parametrize("factor", [1, 2])
@simulated
def test_each_machine_names_one_that_stays_slower(lab, factor):
    def script(_):
        module = Counter()
        with Node(module, [module.configure_optimizers()], pace="equal") as node:
            for seconds in (0.6, 2.0, *[1.2] * 10):
                time.sleep(seconds * factor**node.rank)
                node.step()

    on_two_machines(lab, script)
    told = [len(worker.said("(worker 1) is slow: its step takes 2.4 s")) for worker in lab.workers]
    assert told == [factor > 1] * 2


@simulated
def test_a_machine_is_not_silent_while_it_sets_up_or_ends_in_many_short_waits(lab):
    class Large(Counter):
        def configure_optimizers(self):
            time.sleep(10)
            return super().configure_optimizers()

    def slowly(method):
        return lambda *arguments: time.sleep(3) or method(*arguments)

    Checkpoints.bring_to_first = slowly(Checkpoints.bring_to_first)
    Evaluations.apply_mean = slowly(Evaluations.apply_mean)
    worker = start(lab, lambda _: make_trainer("auto", 1, max_epochs=1).fit(Large(), DataLoader(ROWS, 2)))
    finish(lab)
    assert len(worker.said("setting up the model: ")) >= 2
    assert worker.said("ending the training: ")
