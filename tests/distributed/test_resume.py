"""Checkpoints: the same workers go on bit for bit, and everybody else starts from the average model."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import fsspec
import pytest
import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import EMAWeightAveraging, ModelCheckpoint
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler

from lightning_decgan import OuterNesterov, PowerGossip, Sparse
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.engine.directory import Directory
from lightning_decgan.optim import OptimisticAdam, OptimisticSOAP
from lightning_decgan.strategy import DecentralizedGossipStrategy
from lightning_decgan.strategy.checkpoints.format import MANIFEST_KEY, CheckpointError
from tests.distributed.models import UsersGAN, make_trainer
from tests.distributed.workers import Outcomes, run_cases, run_workers
from tests.programs import modules as users

pytestmark = pytest.mark.processes


def assert_same(first: Any, second: Any) -> None:
    if isinstance(first, Tensor):
        assert torch.equal(first, second)
    elif isinstance(first, dict):
        assert first.keys() == second.keys()
        for key in first:
            assert_same(first[key], second[key])
    elif isinstance(first, list | tuple):
        assert len(first) == len(second)
        for one, other in zip(first, second, strict=True):
            assert_same(one, other)
    else:
        assert first == second


def train(
    make_model: Callable[[], LightningModule], folder: str, steps: int, save_every: int | None, strategy: Any,
    ckpt_path: str | None = None, callbacks: tuple = (), **arguments: Any,
) -> tuple[Trainer, Any]:  # fmt: skip
    """Train to a number of optimizer steps; save every so many of them, or at the end of each epoch."""
    seed_everything(1, verbose=False)
    model, workers = make_model(), int(os.environ.get("WORLD_SIZE", "1"))
    saver = ModelCheckpoint(
        dirpath=folder, every_n_train_steps=save_every, save_top_k=-1, filename="{step}", save_on_train_epoch_end=False
    )
    datamodule = arguments.pop("datamodule", None)
    trainer = make_trainer(
        strategy, workers, max_steps=steps, callbacks=[saver, *callbacks], enable_checkpointing=True,
        **({"max_epochs": -1, "limit_val_batches": 0} | arguments),
    )  # fmt: skip
    trainer.fit(model, datamodule=datamodule, ckpt_path=ckpt_path)
    return trainer, model


# ---- four workers, every form of gossip ----

FORMS: dict[str, tuple[dict[str, Any], int]] = {  # settings, and batches in an epoch
    "overlapped": ({"topology": "ring"}, 4),
    "exact order, random rounds": (
        {"topology": "random_ring", "rounds": 2, "overlap": False, "evaluate": "consensus"}, 4,
    ),
    "local steps, saved at the end of an epoch": (
        {"topology": "random_matching", "gossip_every": 3, "buffers": "average"}, 3,
    ),
    "sparse": ({"compression": Sparse(share=0.05)}, 4),
    "auto": ({"compression": "auto"}, 4),
    "PowerGossip": ({"compression": PowerGossip(rank=1)}, 4),
    "int8 with random neighbours": ({"compression": "int8", "topology": "random_matching"}, 4),
    "saved in a validation": ({"evaluate": "consensus"}, 3),
    "outer step": ({"gossip_every": 4, "outer": OuterNesterov(0.7, 0.5)}, 4),
    "merged rounds": ({"topology": "ring", "rounds": 3}, 4),
    "SOAP": ({}, 4),
}  # fmt: skip


class Counting(UsersGAN):
    """Writes to a buffer while it is validated, with the average of all workers in place of its own weights."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.register_buffer("validations", torch.zeros(()))

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.validations += 1


def train_form(folder: str, form: str, resume: bool = False) -> dict[str, Any]:
    """A GAN with a checkpoint after batch 6; returns this worker's own state."""
    settings, per_epoch = FORMS[form]
    make, save_every = (Counting, None) if "validation" in form else (UsersGAN, 12)
    optimizer = OptimisticSOAP if form == "SOAP" else OptimisticAdam
    trainer, model = train(
        lambda: make(optimizer=optimizer), f"{folder}/{form}{'/again' if resume else ''}", 22, save_every,
        DecentralizedGossipStrategy(**({"evaluate": "local"} | settings)),
        f"{folder}/{form}/step=12.ckpt" if resume else None, limit_train_batches=per_epoch,
        limit_val_batches=int(form.startswith(("overlapped", "exact", "saved"))),
    )  # fmt: skip
    return {
        "model": {name: value.clone() for name, value in model.state_dict().items()},
        "optimizers": [
            [value for state in optimizer.state.values() for value in state.values() if isinstance(value, Tensor)]
            for optimizer in trainer.optimizers
        ],
        "batches": trainer.fit_loop.epoch_loop.total_batch_idx + 1,
        "epoch": trainer.current_epoch,
        "random": trainer.strategy.evaluations.state_of_training["torch"],
    }


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def forms(folder: Path) -> Outcomes:
    cases: dict[str, tuple] = {}
    for form in FORMS:
        cases[form] = (train_form, str(folder), form)
        cases[f"{form}, resumed"] = (train_form, str(folder), form, True)
    return run_cases(4, cases)


@pytest.mark.parametrize("form", FORMS)
def test_a_resumed_run_equals_the_uninterrupted_one_bit_for_bit(forms: Outcomes, form: str) -> None:
    for straight, resumed in zip(forms[form], forms[f"{form}, resumed"], strict=True):
        assert straight["batches"] == 11
        assert_same(straight, resumed)
    if FORMS[form][0].get("evaluate") != "consensus":  # evaluated locally, so that each ends with its own model
        weights = [worker["model"]["generator.0.weight"] for worker in forms[form]]
        assert not torch.equal(weights[0], weights[1])


def test_the_file_which_other_machines_may_get_lacks_the_bases_of_soap(forms: Outcomes, folder: Path) -> None:
    saved = torch.load(folder / "SOAP" / "step=12.ckpt")["optimizer_states"]
    assert {name for each in saved for state in each["state"].values() for name in state} == {"previous_update"}


def start_from(checkpoint: str) -> dict[str, Any]:
    """Resume for no further batch, and test the checkpoint."""
    _, model = train(lambda: UsersGAN(optimizer=OptimisticAdam), f"{checkpoint}-2", 12, 12, "decentralized_gossip",
                     checkpoint, limit_train_batches=4)  # fmt: skip
    started = {name: value.clone() for name, value in model.state_dict().items()}
    tested = UsersGAN()
    tested.test_step = tested.validation_step  # type: ignore[method-assign]
    trainer = make_trainer("decentralized_gossip", 2)
    (values,) = trainer.test(tested, tested.val_dataloader(), ckpt_path=checkpoint, verbose=False)
    return {"started": started, **values}


def test_the_file_is_an_ordinary_checkpoint_of_the_average_model(forms: Outcomes, folder: Path) -> None:
    forms["overlapped"]
    checkpoint = folder / "overlapped" / "step=12.ckpt"
    consensus = torch.load(checkpoint, weights_only=True)["state_dict"]
    shards = [
        torch.load(path, weights_only=True) for path in checkpoint.with_name(f".{checkpoint.name}.workers").iterdir()
    ]
    own = [shard["checkpoint"]["state_dict"]["generator.0.weight"].double() for shard in shards]
    assert len(own) == 4
    torch.testing.assert_close(consensus["generator.0.weight"].double(), sum(own) / 4, rtol=0, atol=1e-7)
    loaded = UsersGAN.load_from_checkpoint(checkpoint, weights_only=True)
    assert_same(dict(loaded.state_dict()), dict(consensus))
    with torch.no_grad():
        expected = float(loaded.eval()(torch.linspace(-1, 1, 32).view(8, 4)).mean())
    for worker in run_workers(2, start_from, str(checkpoint)):  # another number of workers
        assert_same(worker["started"], dict(consensus))
        assert worker["fake_mean"] == pytest.approx(expected, abs=1e-6)


def test_one_process_without_gossip_goes_on_from_it(forms: Outcomes, folder: Path, tmp_path: Path) -> None:
    forms["overlapped"]
    checkpoint = str(folder / "overlapped" / "step=12.ckpt")
    trainer, model = train(lambda: UsersGAN(optimizer=OptimisticAdam), str(tmp_path), 20, 20, "auto", checkpoint,
                           limit_train_batches=4)  # fmt: skip
    assert trainer.global_step == 20
    assert not torch.equal(model.generator[0].weight, torch.load(checkpoint)["state_dict"]["generator.0.weight"])


def resume_errors(checkpoints: list[str]) -> list[str]:
    errors = []
    for checkpoint in checkpoints:
        try:
            train(lambda: UsersGAN(optimizer=OptimisticAdam), f"{checkpoint}-2", 24, 24, "decentralized_gossip",
                  checkpoint)  # fmt: skip
            errors.append("no error")
        except CheckpointError as error:
            errors.append(str(error))
    return errors


def test_a_damaged_checkpoint_is_refused_by_all_workers_with_the_reason(
    forms: Outcomes, folder: Path, tmp_path: Path
) -> None:
    forms["overlapped"]
    damaged = {
        "missing": "worker 2: its shard .* is missing",
        "truncated": r"worker 2: its shard .* is damaged or cut short",
        "altered": "worker 2: its shard .* is damaged",
        "consensus": "has been altered: its weights",
    }
    for damage in damaged:
        checkpoint = tmp_path / f"{damage}.ckpt"
        shutil.copy(folder / "overlapped" / "step=12.ckpt", checkpoint)
        shards = tmp_path / f".{damage}.ckpt.workers"
        shutil.copytree(folder / "overlapped" / ".step=12.ckpt.workers", shards)
        shard = next(shards.glob("worker-2.*.pt"))
        content = bytearray(shard.read_bytes())
        if damage == "missing":
            shard.unlink()
        elif damage == "truncated":
            shard.write_bytes(content[:-10])
        elif damage == "altered":
            weight = next(iter(torch.load(shard)["checkpoint"]["state_dict"].values()))
            content[content.index(weight.numpy().tobytes())] ^= 1  # any other byte might be the archive's padding
            shard.write_bytes(content)
        else:
            stored = torch.load(checkpoint, weights_only=True)
            stored["state_dict"]["generator.0.weight"][0, 0] += 1.0
            torch.save(stored, checkpoint)
    for errors in run_workers(4, resume_errors, [str(tmp_path / f"{damage}.ckpt") for damage in damaged]):
        for error, expected in zip(errors, damaged.values(), strict=True):
            with pytest.raises(CheckpointError, match=expected):
                raise CheckpointError(error)


# ---- two workers: data, callbacks, files ----


class Numbers(Dataset):
    """Augmented data: an index and a random number."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> tuple[int, Tensor]:
        return index, torch.rand(())


class Remembers(LightningModule):
    """Writes down what it is trained on: the batch's second half, the sum of its first, and a random number."""

    def __init__(self, loader: dict[str, Any] | None = None) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.loader, self.seen = loader, []

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        first, second = batch
        self.seen.append((second.tolist(), float(first.sum()), float(torch.rand(()))))
        return (self.weight - self.global_rank - 1).square().sum()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def train_dataloader(self) -> DataLoader:
        assert self.loader is not None
        arguments = dict(self.loader)
        if arguments.pop("subset", False):
            arguments["sampler"] = SubsetRandomSampler(range(64))
        return DataLoader(Numbers(), batch_size=4, **arguments)


def resume_data(folder: str, loader: dict[str, Any] | None, **arguments: Any) -> tuple[list, list]:
    """What is trained on after batch 13 of 21, in an uninterrupted run and in a resumed one."""
    seen = []
    for name, checkpoint in (("a", None), ("b", f"{folder}/a/step=13.ckpt")):
        digits = DigitsDataModule(batch_size=100, partition="dirichlet", alpha=0.3) if loader is None else None
        _, model = train(lambda: Remembers(loader), f"{folder}/{name}", 21, 13, "decentralized_gossip", checkpoint,
                         datamodule=digits, **arguments)  # fmt: skip
        seen.append(model.seen)
    return seen[0][13:], seen[1]


def resume_averaged(folder: str) -> list[Tensor]:
    """A callback puts its own average into the checkpoint and the weights somewhere else."""
    weights = []
    for name, checkpoint in (("a", None), ("b", f"{folder}/a/step=6.ckpt")):
        _, model = train(lambda: Remembers({"shuffle": True}), f"{folder}/{name}", 12, 6, "decentralized_gossip",
                         checkpoint, callbacks=(EMAWeightAveraging(decay=0.5),))  # fmt: skip
        weights.append(model.weight.detach().clone())
    return weights


def resume_unfrozen(folder: str) -> list[Tensor]:
    """A callback hands parameters to the optimizer in the third epoch; the checkpoint is of its end."""
    weights = []
    for name, checkpoint in (("a", None), ("b", f"{folder}/a/step=18.ckpt")):
        strategy = DecentralizedGossipStrategy(evaluate="local")
        _, model = train(users.FrozenBackbone, f"{folder}/{name}", -1, None, strategy, checkpoint,
                         callbacks=(users.Unfreeze(),), max_epochs=4, limit_val_batches=1.0)  # fmt: skip
        weights.append(model.backbone.weight.detach().clone())
    return weights


class HoldsAPath(users.Regression):
    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["where"] = Path("somewhere")


def resume_with_a_path(folder: str) -> tuple[str, int]:
    """The error of a resumption that unpickles nothing, and the last step of one that the user allowed to."""
    train(HoldsAPath, folder, 6, 6, "decentralized_gossip")
    trainer = make_trainer("decentralized_gossip", 2, max_steps=12, max_epochs=-1)
    with pytest.raises(CheckpointError) as caught:
        trainer.fit(HoldsAPath(), ckpt_path=f"{folder}/step=6.ckpt")
    trainer = make_trainer("decentralized_gossip", 2, max_steps=12, max_epochs=-1)
    trainer.fit(HoldsAPath(), ckpt_path=f"{folder}/step=6.ckpt", weights_only=False)
    return str(caught.value), trainer.global_step


class Changed(users.Regression):
    def on_train_epoch_end(self) -> None:
        if self.global_rank == 1:
            self.net.weight.data.add_(1.0)


def save_after_a_change(folder: str) -> None:
    """One worker's model changes between the average of the validation and the checkpoint."""
    saver = ModelCheckpoint(dirpath=folder, filename="changed", save_on_train_epoch_end=True)
    make_trainer("decentralized_gossip", 2, max_epochs=1, limit_val_batches=1, enable_checkpointing=True,
                 callbacks=[saver]).fit(Changed())  # fmt: skip


def keep_last(folder: str) -> list[str]:
    saver = ModelCheckpoint(dirpath=folder, every_n_train_steps=6, save_top_k=1, filename="{step}", save_last=True)
    trainer = make_trainer("decentralized_gossip", 2, max_steps=18, max_epochs=-1, limit_val_batches=0,
                           enable_checkpointing=True, callbacks=[saver])  # fmt: skip
    trainer.fit(users.Regression())
    trainer.strategy.barrier()
    return sorted(os.listdir(folder))


def save_in_two_homes(folder: str) -> list[str]:
    """As on two machines on which the user has different names."""
    home = Path(folder, f"home-{os.environ['RANK']}")
    trainer = make_trainer("decentralized_gossip", 2, default_root_dir=home, max_steps=2, limit_val_batches=0,
                           enable_checkpointing=True)  # fmt: skip
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(trainer), "node_rank", int(os.environ["RANK"]))
        trainer.fit(users.Regression())
    return sorted(path.name.partition(".")[0] for path in home.rglob("*") if path.is_file())


def save_far_away(folder: str) -> list[str]:
    """Into a file system that is named by an address; here each worker has one of its own."""
    trainer = make_trainer("decentralized_gossip", 2, default_root_dir="memory://runs", max_steps=2,
                           limit_val_batches=0, enable_checkpointing=True)  # fmt: skip
    trainer.fit(users.Regression())
    return sorted(Path(path).name.partition(".")[0] for path in fsspec.filesystem("memory").find("/runs"))


class JudgesAlone(users.Regression):
    def on_train_epoch_end(self) -> None:
        self.log("own", [[3.0, 2.0, 1.0], [2.0, 3.0, 1.0]][self.global_rank][self.current_epoch])


def keep_by_own_metric(folder: str) -> list[str]:
    """As on two machines with a disk each: whose shards are left there."""
    home = Path(folder, f"home-{os.environ['RANK']}")
    saver = ModelCheckpoint(monitor="own", save_top_k=2, filename="{epoch}")
    trainer = make_trainer("decentralized_gossip", 2, default_root_dir=home, max_epochs=3, limit_val_batches=0,
                           enable_checkpointing=True, callbacks=[saver])  # fmt: skip
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Directory, "is_first_of_machine", True)
        patch.setattr(type(trainer), "node_rank", int(os.environ["RANK"]))
        trainer.fit(JudgesAlone())
    return sorted(path.parent.name for path in home.rglob("worker-*"))


def keep_two_of_one_name(folder: str) -> list[str]:
    """Into a file system that each worker has for itself, and only one writes the file: what each counts as kept."""
    saver = ModelCheckpoint(f"memory://{folder}", "best", monitor="val_loss", save_top_k=2)
    trainer = make_trainer("decentralized_gossip", 2, max_epochs=2, enable_checkpointing=True, callbacks=[saver])
    trainer.fit(users.Regression())
    return sorted(Path(path).name for path in saver.best_k_models)


def load_the_newest(folder: str) -> int:
    """As on two machines with a disk each: the first has an older file of that name, and its clock is ahead."""
    worker = int(os.environ["RANK"])
    ahead = 600 * (1 - worker)
    written = time.time() + ahead - 60 * (2 - worker)
    path = Path(folder, f"disk-{worker}", "x.ckpt")
    path.parent.mkdir(parents=True)
    torch.save({"state_dict": {}, "written by": worker}, path)
    os.utime(path, (written, written))
    trainer = make_trainer("decentralized_gossip", 2)
    trainer.validate(users.Regression(), verbose=False)  # so they meet
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", lambda clock=time.time: clock() + ahead)
        return trainer.strategy.load_checkpoint(path)["written by"]


class Draws(Remembers):
    def on_train_epoch_start(self) -> None:
        self.seen.append(float(torch.rand(())))


def resume_after_an_epoch(folder: str) -> tuple[list, list]:
    """What the second epoch draws and is trained on, in an uninterrupted run and in a resumed one."""
    seen = []
    for name, checkpoint in (("a", None), ("b", f"{folder}/a/epoch=0.ckpt")):
        seed_everything(1, verbose=False)
        saver = ModelCheckpoint(dirpath=f"{folder}/{name}", filename="{epoch}", save_top_k=-1)
        trainer = make_trainer("decentralized_gossip", 2, max_epochs=2, enable_checkpointing=True, callbacks=[saver])
        model = Draws({"shuffle": True})
        trainer.fit(model, ckpt_path=checkpoint)
        seen.append(model.seen[-9:])
    return seen[0], seen[1]


LOADERS: dict[str, dict[str, Any] | None] = {
    "shuffled": {"shuffle": True},
    "a random sampler": {"subset": True},
    "shards by label": None,
}


@pytest.fixture(scope="module")
def pair(folder: Path) -> Outcomes:
    cases: dict[str, tuple] = {name: (resume_data, f"{folder}/{name}", loader) for name, loader in LOADERS.items()}
    others = {
        "averaged": resume_averaged, "unfrozen": resume_unfrozen, "path": resume_with_a_path, "last": keep_last,
        "homes": save_in_two_homes, "far": save_far_away, "own metric": keep_by_own_metric,
        "epoch": resume_after_an_epoch, "changed": save_after_a_change, "one name": keep_two_of_one_name,
        "newest": load_the_newest,
    }  # fmt: skip
    return run_cases(2, cases | {name: (function, f"{folder}/{name}") for name, function in others.items()})


@pytest.mark.parametrize("loader", LOADERS)
def test_a_run_resumed_in_the_middle_of_a_later_epoch_sees_the_same_data(pair: Outcomes, loader: str) -> None:
    for straight, resumed in pair[loader]:
        assert len(resumed) == 8
        assert straight == resumed


def test_a_run_whose_data_comes_from_a_loader_process_is_resumed_alike(tmp_path: Path) -> None:
    for straight, resumed in run_workers(2, resume_data, str(tmp_path), {"shuffle": True, "num_workers": 1}):
        assert len(resumed) == 8
        assert straight == resumed


def test_a_worker_alone_is_resumed_alike_from_a_single_file(tmp_path: Path) -> None:
    ((straight, resumed),) = run_workers(1, resume_data, str(tmp_path), {"shuffle": True})
    assert len(resumed) == 8
    assert straight == resumed
    assert not [*tmp_path.rglob("*.workers")]


@pytest.mark.parametrize("callback", ["averaged", "unfrozen"])
def test_what_callbacks_change_is_resumed_as_each_workers_own(pair: Outcomes, callback: str) -> None:
    for straight, resumed in pair[callback]:
        assert torch.equal(straight, resumed)


def test_what_a_hook_draws_before_an_epoch_is_drawn_again(pair: Outcomes) -> None:
    for straight, resumed in pair["epoch"]:
        assert len(resumed) == 9
        assert straight == resumed


def test_the_average_that_a_callback_saves_is_that_of_all_workers(pair: Outcomes, folder: Path) -> None:
    assert pair["averaged"]
    checkpoint = folder / "averaged" / "a" / "step=6.ckpt"
    shards = checkpoint.with_name(f".{checkpoint.name}.workers").iterdir()
    own = [torch.load(shard, weights_only=True)["checkpoint"]["state_dict"]["weight"] for shard in shards]
    assert not torch.equal(*own)
    torch.testing.assert_close(torch.load(checkpoint, weights_only=True)["state_dict"]["weight"], sum(own) / 2)


def test_a_checkpoint_is_of_the_moment_also_if_only_one_worker_has_changed_since_the_evaluation(
    pair: Outcomes, folder: Path
) -> None:
    checkpoint = folder / "changed" / "changed.ckpt"
    shards = checkpoint.with_name(f".{checkpoint.name}.workers").iterdir()
    own = [torch.load(shard, weights_only=True)["checkpoint"]["state_dict"]["net.weight"] for shard in shards]
    assert (own[0] - own[1]).abs().min() > 0.5
    torch.testing.assert_close(torch.load(checkpoint, weights_only=True)["state_dict"]["net.weight"], sum(own) / 2)


def test_a_checkpoint_is_unpickled_only_if_the_user_says_so(pair: Outcomes) -> None:
    for message, last_step in pair["path"]:
        assert "PosixPath: loading that can run code" in message
        assert "weights_only=False" in message
        assert last_step == 12


def test_removed_checkpoints_take_their_shards_along_and_replaced_ones_leave_none(pair: Outcomes, folder: Path) -> None:
    for names in pair["last"]:
        assert names == [".last.ckpt.workers", ".step=18.ckpt.workers", "last.ckpt", "step=18.ckpt"]
    for checkpoint in (folder / "last").glob("*.ckpt"):
        listed = {entry["file"] for entry in torch.load(checkpoint, weights_only=True)[MANIFEST_KEY]["shards"]}
        assert set(os.listdir(checkpoint.with_name(f".{checkpoint.name}.workers"))) == listed


def test_each_worker_saves_in_its_own_home(pair: Outcomes) -> None:
    assert pair["homes"] == pair["far"] == [["epoch=0-step=2", "worker-0"], ["worker-1"]]


def test_no_machine_removes_its_part_of_a_checkpoint_that_is_kept(pair: Outcomes) -> None:
    assert pair["own metric"] == [[".epoch=1.ckpt.workers", ".epoch=2.ckpt.workers"]] * 2


def test_machines_with_a_disk_each_count_as_many_checkpoints(pair: Outcomes) -> None:
    assert pair["one name"] == [["best-v1.ckpt", "best.ckpt"]] * 2


def test_a_machine_with_an_older_checkpoint_of_that_name_gets_the_newest(pair: Outcomes) -> None:
    assert pair["newest"] == [1, 1]
