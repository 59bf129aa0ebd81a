"""The ways in which programs save and resume."""

import contextlib
import os
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset

from tests.programs.catalogue import STRATEGY, Setting, expect, pl, program
from tests.programs.common import (
    AVERAGE_SECONDS,
    SAMPLES,
    Classifier,
    Climbs,
    Pull,
    Validates,
    gossip_trainer,
    images,
    joined,
    trainer,
)


@program(Setting.SCRIPT)
def path_in_the_hyperparameters_is_unpickled_if_asked(folder: Path) -> None:
    path = folder / "objects.ckpt"
    for epochs, resumed in ((1, None), (2, path)):
        run = trainer(max_epochs=epochs)
        run.fit(Classifier(where=folder), images(), ckpt_path=resumed, weights_only=False)
        run.save_checkpoint(path)
    for verb in (run.validate, run.test):
        verb(Classifier(), images(16), ckpt_path=path, weights_only=False, verbose=False)
    run.predict(Classifier(), images(16), ckpt_path=path, weights_only=False)


@program(Setting.SCRIPT)
def environment_variable_allows_unpickling(folder: Path) -> None:
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"
    try:
        run = trainer()
        run.fit(Classifier(where=folder), images())
        run.save_checkpoint(folder / "forced.ckpt")
        trainer(max_epochs=2).fit(Classifier(where=folder), images(), ckpt_path=folder / "forced.ckpt")
    finally:
        del os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"]


@program(Setting.SCRIPT)
def folder_of_checkpoints_lists_as_such(folder: Path) -> None:
    saver = pl.callbacks.ModelCheckpoint(folder, filename="{epoch}", save_top_k=-1)
    trainer(max_epochs=2, enable_checkpointing=True, callbacks=[saver]).fit(Classifier(), images())
    assert [path.name for path in sorted(folder.glob("[!.]*"))] == ["epoch=0.ckpt", "epoch=1.ckpt"]


class LogsItsOwn(Classifier):
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", functional.cross_entropy(self(batch[0]), torch.zeros(len(batch[0]), dtype=torch.long)))


@program(Setting.SCRIPT)
def checkpoint_is_named_after_a_metric_that_is_not_synchronized(folder: Path) -> None:
    arguments = {"monitor": "val_loss", "filename": "{val_loss:.9f}"}
    saver = pl.callbacks.ModelCheckpoint(folder, save_top_k=1, **arguments)
    run = trainer(max_epochs=3, enable_checkpointing=True, callbacks=[saver])
    run.fit(LogsItsOwn(), images(), images(16))
    run.strategy.barrier()  # worker 0 may still be removing the previous file, also under DDP
    assert len(list(folder.glob("*.ckpt"))) == 1
    path = run.strategy.broadcast(saver.best_model_path)
    trainer(max_epochs=4).fit(LogsItsOwn(), images(), ckpt_path=path)
    others = [path.name for path in folder.glob(".*") if Path(saver.best_model_path).name not in path.name]
    assert run.global_rank or not others, others


class SavesAPart(Classifier):
    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.strict_loading = nn.Linear(2, 2).requires_grad_(False), False

    def state_dict(self) -> dict[str, Any]:
        return {name: value for name, value in super().state_dict().items() if "encoder" not in name}


@program(Setting.SCRIPT)
def state_dict_has_a_part_of_the_model(folder: Path) -> None:
    run = trainer()
    run.fit(SavesAPart(), images())
    run.save_checkpoint(folder / "part.ckpt")
    trainer(max_epochs=2).fit(SavesAPart(), images(), ckpt_path=folder / "part.ckpt")


class Fails(Classifier):
    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        if batch_idx == 3:
            raise ArithmeticError


@program(Setting.SCRIPT)
def checkpoint_after_an_error(folder: Path) -> None:
    saver = pl.callbacks.OnExceptionCheckpoint(folder, "error")
    run = trainer(callbacks=[saver], enable_checkpointing=True)
    with contextlib.suppress(ArithmeticError, RuntimeError):
        run.fit(Fails(), images())
    # Worker 1's error may arrive before this one has counted its step.
    assert run.global_rank or torch.load(folder / "error.ckpt", weights_only=True)["global_step"] in (3, 4)


class SavesAlone(pl.Callback):
    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        if trainer.is_global_zero:
            checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
            trainer.strategy.save_checkpoint(checkpoint, Path(trainer.default_root_dir, "alone.ckpt"))


@program(Setting.SCRIPT)
def only_the_main_worker_saves(folder: Path) -> None:
    run = trainer(max_epochs=2, callbacks=[SavesAlone()], default_root_dir=folder)
    run.fit(Classifier(), images(), images(16))
    run.strategy.barrier()
    assert torch.load(folder / "alone.ckpt", weights_only=True)["epoch"] == 1


class Exports(Classifier):
    def on_train_end(self) -> None:
        assert self.is_alike()
        self.model.bias.data.fill_(self.global_rank)
        self.trainer.save_checkpoint(Path(self.trainer.default_root_dir, "final.ckpt"))

    def is_alike(self) -> bool:
        return all(torch.equal(*self.all_gather(parameter)) for parameter in self.parameters())


@program(Setting.SCRIPT)
def model_is_exported_in_on_train_end(folder: Path) -> None:
    model = Exports()
    trainer(default_root_dir=folder).fit(model, images())
    assert STRATEGY.startswith("ddp") or model.is_alike()


@program(Setting.EQUAL_WORKERS)
def saving_is_wrapped(folder):
    def wrap(name):
        original = trainer.save_checkpoint
        trainer.save_checkpoint = lambda *arguments: (calls.append(name), original(*arguments))

    trainer, calls = gossip_trainer({"pace": "own"}, max_steps=3), []
    wrap("before the first run")
    trainer.fit(model := Validates())
    wrap("before the second")
    trainer.validate(model, verbose=False)
    trainer.save_checkpoint(folder / "model.ckpt")
    expect((calls, (folder / "model.ckpt").exists()), (["before the second", "before the first run"], True))


@program(Setting.FIRST_IS_SLOWER, Setting.SECOND_IS_SLOWER)
def checkpoints_without_a_mean(folder):
    """One file is kept, and it is the best, whoever has written and removed files."""
    saver = pl.callbacks.ModelCheckpoint(folder, "{epoch}", monitor="loss")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AVERAGE_SECONDS, lambda *_: 60.0)
        Climbs().fit(max_epochs=3, callbacks=[saver], enable_checkpointing=True).trainer.strategy.barrier()
    expect([file.name for file in folder.iterdir()], ["epoch=2.ckpt"])


# ---- resuming ----


@program(Setting.SCRIPT)
def run_is_resumed_at_its_end(folder: Path) -> None:
    run, model = trainer(), Classifier()
    run.fit(model, images())
    run.save_checkpoint(folder / "end.ckpt")
    again = Classifier()
    trainer().fit(again, images(), ckpt_path=folder / "end.ckpt")
    assert torch.equal(again.model.weight, model.model.weight)


class Endless(IterableDataset):
    def __iter__(self) -> Any:
        return (torch.full((1, 8, 8), i / 20) for i in range(20))


class OneItem(Classifier):
    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        return super().training_step([batch], batch_idx)


@program(Setting.SCRIPT)
def stream_without_a_length_is_resumed(folder: Path) -> None:
    run = trainer()
    run.fit(OneItem(), DataLoader(Endless(), batch_size=4))
    run.save_checkpoint(folder / "stream.ckpt")
    run, model = trainer(max_epochs=2), OneItem()
    run.fit(model, DataLoader(Endless(), batch_size=4), ckpt_path=folder / "stream.ckpt")
    assert model.seen == [1] * 5, model.seen


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def epoch_is_resumed(folder):
    saver = pl.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=30, save_top_k=-1)
    first = Pull().fit(max_steps=30, max_epochs=1, callbacks=[saver], enable_checkpointing=True)
    trainer = gossip_trainer({"pace": "own"}, max_epochs=1)
    trainer.fit(second := Pull(), ckpt_path=saver.best_model_path)
    counts = Counter(joined(first.samples + second.samples))
    expect((len(counts), sum(counts.values()) < 1.4 * SAMPLES), (SAMPLES, True))


@program(Setting.FIRST_IS_SLOWER)
def sparse_buffer(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.register_buffer("graph", torch.eye(4).to_sparse())

    for pace in ("equal", "own"):
        saver = pl.callbacks.ModelCheckpoint(folder / pace)
        Model().fit(pace, max_steps=5, callbacks=[saver], enable_checkpointing=True)
        trainer = gossip_trainer({"pace": pace}, max_steps=8)
        trainer.fit(model := Model(), ckpt_path=saver.best_model_path)
    expect(model.graph.to_dense().tolist(), torch.eye(4).tolist())
