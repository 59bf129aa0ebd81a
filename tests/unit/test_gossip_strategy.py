"""Bad settings are refused when the strategy or the Trainer is made, before any process is started."""

from __future__ import annotations

import pickle
import random
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningDataModule, Trainer
from lightning.pytorch.callbacks import LearningRateMonitor
from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.tuner import Tuner
from lightning.pytorch.utilities.rank_zero import rank_zero_only
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from lightning_decgan import OuterNesterov
from lightning_decgan.engine.directory import Directory
from lightning_decgan.peers.membership.members import SILENT, Row, View
from lightning_decgan.peers.rendezvous.meeting import alone
from lightning_decgan.strategy import DecentralizedGossipStrategy
from lightning_decgan.strategy.checkpoints.format import CheckpointError
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.topology import Complete, Ring, rebuild


@pytest.fixture(autouse=True)
def no_process_group() -> Iterator[None]:
    if dist.is_initialized():  # A fit in another file of tests leaves its group behind, as under DDP.
        dist.destroy_process_group()
    yield
    assert not dist.is_initialized()


def make_trainer(strategy: Any, devices: int = 4, **arguments: Any) -> Trainer:
    return Trainer(strategy=strategy, accelerator="cpu", devices=devices, barebones=True, **arguments)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"rounds": 0}, "rounds must be an integer >= 1, found 0"),
        ({"rounds": "2"}, "rounds must be an integer >= 1, found '2'"),
        ({"gossip_every": 0}, "gossip_every must be an integer >= 1, found 0"),
        ({"workers_per_device": 0}, "workers_per_device must be an integer >= 1, found 0"),
        ({"seed": -1}, "seed must be an integer >= 0, found -1"),
        ({"max_delay": -1}, "max_delay must be an integer >= 0, found -1"),
        ({"max_delay": 2, "overlap": False}, "max_delay must be 0 with overlap=False, found 2"),
        ({"overlap": "yes"}, "overlap must be one of True, False, found 'yes'"),
        ({"buffers": "x"}, "buffers must be one of broadcast, local, own, average, found 'x'"),
        ({"evaluate": None}, "evaluate must be one of consensus, local, fast, found None"),
        ({"on_failure": "stop"}, "on_failure must be one of continue, raise, found 'stop'"),
        ({"start_method": "thread"}, "start_method must be one of popen, spawn, fork, forkserver, found"),
        ({"timeout": "3"}, "timeout must be a positive number of seconds or a datetime.timedelta, found '3'"),
        ({"timeout": float("inf")}, "timeout must be a positive number of seconds"),
        ({"timeout": True}, "timeout must be a positive number of seconds"),
        ({"timeout": -1}, "timeout must be a positive number of seconds"),
        ({"world_timeout": timedelta(0)}, "world_timeout must be a positive number of seconds"),
        ({"buffers": "average", "compression": "int8"}, "buffers must not be 'average' with Int8(block=256), whose"),
        ({"outer": 0.7}, "outer must be None, OuterNesterov(lr, momentum) or a mapping of these two, found 0.7"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, dict) else "",
)
def test_a_bad_setting_is_refused_with_its_name_what_was_found_and_what_is_valid(
    settings: dict[str, Any], message: str
) -> None:
    with pytest.raises((ValueError, TypeError)) as caught:
        DecentralizedGossipStrategy(**settings)
    assert str(caught.value).startswith(message)


def test_the_outer_step_names_its_arguments() -> None:
    with pytest.raises(ValueError, match=r"lr must be a number in \(0, 2\), found 0.0"):
        OuterNesterov(lr=0.0)
    with pytest.raises(ValueError, match=r"momentum must be a number in \[0, 1\), found 1.0"):
        OuterNesterov(momentum=1.0)


@pytest.mark.parametrize(
    ("topology", "message"),
    [
        ("rign", "did you mean 'ring'?"),
        (nx.Graph([(0, 1), (2, 3)]), "must bring all workers to agreement"),
        (np.full((3, 3), 1 / 3), "must be for 4 workers, found matrix for 3"),
        (Ring(5), "must be for 4 workers, found ring for 5"),
    ],
    ids=["unknown name", "graph in two parts", "matrix of 3", "ring of 5"],
)
def test_a_topology_that_four_workers_cannot_use_is_refused_when_the_trainer_is_made(
    topology: Any, message: str
) -> None:
    with pytest.raises(ValueError) as caught:  # noqa: PT011
        make_trainer(DecentralizedGossipStrategy(topology))
    assert message in str(caught.value)


def test_the_topology_is_of_all_workers_of_all_machines() -> None:
    strategy = DecentralizedGossipStrategy("ring", workers_per_device=2)
    with pytest.raises(RuntimeError, match="give the strategy to a Trainer first"):
        _ = strategy.topology
    assert make_trainer(strategy, devices=3, num_nodes=2).num_devices == 6
    assert strategy.topology.workers == 12


def test_a_function_is_asked_for_a_topology_whenever_the_number_of_workers_changes() -> None:
    strategy = DecentralizedGossipStrategy(lambda workers: (Ring if workers < 4 else Complete)(workers))
    make_trainer(strategy)
    assert (strategy.topology.name, rebuild(strategy.topology, [0, 1, 3]).name) == ("complete", "ring")


@pytest.mark.parametrize("start", ["", "_spawn", "_fork", "_notebook"])
def test_a_trainer_knows_every_name(start: str) -> None:
    strategy = make_trainer(f"decentralized_gossip{start}").strategy
    assert isinstance(strategy, DecentralizedGossipStrategy)
    assert strategy.launcher.is_interactive_compatible is (start in ("_fork", "_notebook"))


@pytest.mark.parametrize("start", ["", "_spawn"])
def test_a_notebook_forks_whatever_was_asked_for(start: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    assert make_trainer(f"decentralized_gossip{start}").strategy.launcher.is_interactive_compatible


def test_a_process_that_has_trained_alone_can_start_workers() -> None:
    model = BoringModel()
    make_trainer("decentralized_gossip", 1, max_steps=2).fit(model)
    alone = model.layer.weight.detach().clone()
    make_trainer("decentralized_gossip_fork", 2, max_steps=2).fit(model)
    dist.destroy_process_group()  # of this process
    assert not torch.equal(model.layer.weight, alone)


def test_a_notebook_finds_the_logs_of_its_workers_also_after_a_test(tmp_path: Path) -> None:
    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    logs = {"logger": CSVLogger(tmp_path), "callbacks": [LearningRateMonitor()], "log_every_n_steps": 1}
    trainer = Trainer(strategy="decentralized_gossip_fork", accelerator="cpu", devices=2, max_steps=2, **quiet, **logs)
    trainer.fit(BoringModel())
    file = Path(str(trainer.log_dir), "metrics.csv")
    logged = file.read_text()
    assert "lr-SGD" in logged
    trainer.test(BoringModel(), verbose=False)
    assert file.read_text() == logged
    assert trainer.logger is not None
    trainer.logger.log_metrics({"score": 1.0})  # here, as another Trainer with the same logger does
    trainer.logger.save()
    assert "lr-SGD" in file.read_text()


def test_a_search_whose_result_would_be_lost_is_refused_at_once() -> None:
    tuner = Tuner(make_trainer("decentralized_gossip_fork", 2, max_steps=2))
    with pytest.raises(NotImplementedError, match="needs a script"):
        tuner.lr_find(BoringModel())


def test_forked_workers_know_their_ranks_before_they_meet(tmp_path: Path) -> None:
    """Or each would print what Lightning warns of until then."""
    model: Any = BoringModel()
    model.configure_callbacks = lambda: (tmp_path / str(rank_zero_only.rank)).touch() or []
    make_trainer("decentralized_gossip_fork", 2, max_steps=2).fit(model)
    assert {path.name for path in tmp_path.iterdir()} == {"0", "1"}


def test_a_module_may_have_no_optimizer() -> None:
    """As one that only remembers what it has seen."""
    model: Any = BoringModel()
    model.configure_optimizers = lambda: None
    trainer = make_trainer("decentralized_gossip", 1, max_epochs=1, limit_train_batches=2, limit_val_batches=0)
    trainer.fit(model)
    dist.destroy_process_group()
    assert trainer.strategy.totals.steps == 2


def test_the_smaller_side_of_a_split_names_its_files_apart_also_if_it_misses_the_others_one_by_one() -> None:
    suffixes = []
    for side in ([0], [1, 2, 3], [0, 1], [2, 3]):
        files = Files(SimpleNamespace(directory=Directory(alone())))
        rows, gone = {worker: Row(worker, worker) for worker in range(4)}, {}
        files.follow(View((0, 1, 2, 3), rows), is_first=False)
        for lost in sorted({0, 1, 2, 3} - {*side}):
            gone = gone | {lost: f"{SILENT} for 10 s"}
            files.follow(View(tuple(sorted(rows.keys() - gone)), rows, gone=gone), is_first=False)
        suffixes.append(files.suffix)
    assert suffixes == ["-apart-0", "", "", "-apart-2"]


def test_decgan_run_fits_messages_to_the_network_unless_told_otherwise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    settings: list[Any] = [{}, {"compression": "int8"}, {"buffers": "average"}, {"gossip_every": 2}]
    found = [str(DecentralizedGossipStrategy(**each).compression) for each in settings]
    assert found == ["Auto()", "Int8(block=256)", "Auto()", "None"]
    assert DecentralizedGossipStrategy().silence_timeout == timedelta(seconds=10)
    with pytest.raises(ValueError, match="must be a name or a function of the number of workers with decgan run"):
        make_trainer(DecentralizedGossipStrategy(Ring(4)))


def test_more_workers_than_there_are_cannot_be_demanded() -> None:
    with pytest.raises(ValueError, match="min_workers must be at most 2, as many as there are, found 3"):
        Trainer(
            strategy=DecentralizedGossipStrategy(min_workers=3), accelerator="cpu", devices=2, logger=False,
            barebones=True,
        )  # fmt: skip


def test_a_slurm_job_without_srun_does_not_train_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"NTASKS": "1", "PROCID": "0", "LOCALID": "0", "NODEID": "0", "JOB_NAME": "train"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    with pytest.raises(ValueError, match=r"has 4 workers, but SLURM has started 1: start the script with `srun"):
        make_trainer("decentralized_gossip")


def test_a_checkpoint_with_objects_is_loaded_only_if_the_user_says_so(tmp_path: Path) -> None:
    torch.save({"state_dict": {}, "where": tmp_path}, tmp_path / "x.ckpt")
    strategy = make_trainer("decentralized_gossip", 1).strategy
    with pytest.raises(CheckpointError, match="loading that can run code"):
        strategy.load_checkpoint(tmp_path / "x.ckpt")
    assert strategy.load_checkpoint(tmp_path / "x.ckpt", weights_only=False)["where"] == tmp_path


def test_an_optimizer_computes_as_it_suits_this_machine_whoever_has_saved_its_state() -> None:
    """On a GPU by a fused kernel, say, and with the channels last."""
    own = torch.nn.Parameter(torch.rand(2, 3, 4, 4))
    its = torch.nn.Parameter(own.detach().to(memory_format=torch.channels_last))
    its.grad = its.detach().clone()
    saved = torch.optim.Adam([its], fused=True)
    saved.step()
    strategy = make_trainer("decentralized_gossip", 1).strategy
    strategy.optimizers = [torch.optim.Adam([own])]
    strategy.load_optimizer_state_dict({"optimizer_states": [saved.state_dict()]})
    assert strategy.optimizers[0].param_groups[0]["fused"] is None
    moment = strategy.optimizers[0].state[own]["exp_avg"]
    assert moment.stride() == own.stride()
    assert torch.equal(moment, saved.state[its]["exp_avg"])


def test_a_metric_that_a_validation_has_reset_goes_on_in_fit() -> None:
    model: Any = BoringModel()
    model.mean = MeanMetric()
    model.validation_step = lambda *_: model.mean.update(1.0 + model.global_step)
    means = []
    model.on_validation_epoch_end = lambda: (means.append(model.mean.compute().item()), model.mean.reset())
    trainer = make_trainer("decentralized_gossip", 1, max_epochs=1, limit_train_batches=1, limit_val_batches=1)
    trainer.validate(model, verbose=False)
    trainer.fit(model)
    dist.destroy_process_group()
    assert (means[0], means[-1]) == (1.0, 2.0)


def save_within_fit(model: Any, path: Path | str, **arguments: Any) -> None:
    """Save a checkpoint after the only batch."""
    model.on_train_batch_end = lambda *_: model.trainer.save_checkpoint(path)
    make_trainer(DecentralizedGossipStrategy(), 1, max_steps=1, **arguments).fit(model)
    dist.destroy_process_group()


def test_a_plugin_may_write_the_checkpoints_of_a_strategy_object(tmp_path: Path) -> None:
    save_within_fit(BoringModel(), tmp_path / "x.ckpt", plugins=[AsyncCheckpointIO()])
    assert "layer.weight" in torch.load(tmp_path / "x.ckpt")["state_dict"]


def test_a_tilde_in_a_checkpoints_path_is_the_users_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    save_within_fit(BoringModel(), "~/x.ckpt")
    assert (tmp_path / "home" / "x.ckpt").is_file()


def test_a_network_that_a_hook_leaves_out_takes_no_room_in_the_file(tmp_path: Path) -> None:
    model: Any = BoringModel()
    model.register_buffer("teacher", torch.zeros(100_000))
    model.on_save_checkpoint = lambda checkpoint: checkpoint["state_dict"].pop("teacher")
    save_within_fit(model, tmp_path / "x.ckpt")
    assert (tmp_path / "x.ckpt").stat().st_size < model.teacher.nbytes / 2


def test_a_hook_may_save_a_file_of_its_own_while_a_checkpoint_is_saved(tmp_path: Path) -> None:
    model = BoringModel()

    def save_weights_too(checkpoint: dict[str, Any]) -> None:
        if "optimizer_states" in checkpoint:
            model.trainer.save_checkpoint(tmp_path / "weights.ckpt", weights_only=True)

    model.on_save_checkpoint = save_weights_too
    save_within_fit(model, tmp_path / "whole.ckpt")
    saved = {path.name: torch.load(path, weights_only=True) for path in tmp_path.iterdir()}
    assert {name: "optimizer_states" in content for name, content in saved.items()} == {
        "weights.ckpt": False, "whole.ckpt": True,
    }  # fmt: skip


def test_a_buffer_and_its_transpose_are_saved_each_as_it_is(tmp_path: Path) -> None:
    model: Any = BoringModel()
    model.register_buffer("table", torch.arange(9.0).view(3, 3))
    model.register_buffer("transposed", model.table.T)
    save_within_fit(model, tmp_path / "x.ckpt")
    saved = torch.load(tmp_path / "x.ckpt")["state_dict"]
    assert torch.equal(saved["table"], saved["transposed"].T)


def test_a_module_may_save_what_it_computes_of_its_weights(tmp_path: Path) -> None:
    model: Any = BoringModel()
    model.state_dict = lambda: {"twice": 2 * model.layer.weight}
    save_within_fit(model, tmp_path / "x.ckpt")
    assert torch.equal(torch.load(tmp_path / "x.ckpt")["state_dict"]["twice"], 2 * model.layer.weight)


def test_what_a_validation_draws_at_random_is_new_each_time() -> None:
    class Chooses(BoringModel):
        chosen: list[float] = []  # noqa: RUF012

        def on_validation_epoch_start(self) -> None:
            self.chosen.append(random.random())

    make_trainer("decentralized_gossip", devices=1, max_epochs=3, limit_train_batches=1).fit(model := Chooses())
    dist.destroy_process_group()
    assert len({*model.chosen}) == 3


class Pairs(LightningDataModule):
    """Its loader processes get all of it, with the method that makes batches."""

    def train_dataloader(self) -> DataLoader:
        return DataLoader(RandomDataset(32, 4), collate_fn=self.collate)

    def collate(self, samples: list[torch.Tensor]) -> torch.Tensor:
        pickle.loads(pickle.dumps(self))  # as for processes that are not forked
        return torch.stack(samples)


def test_data_of_ones_own_can_go_to_processes_that_are_not_forked() -> None:
    trainer = make_trainer("decentralized_gossip", devices=1, max_epochs=1, limit_val_batches=0)
    trainer.fit(BoringModel(), datamodule=Pairs())
    dist.destroy_process_group()
    assert trainer.global_step == 4
