"""Lightning's loggers for W&B and MLflow keep one run when the lead changes. Files stand in for the servers."""

from __future__ import annotations

import os
import sys
import uuid
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from lightning.pytorch import Trainer, loggers
from lightning.pytorch.callbacks import LearningRateMonitor
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_decgan.callbacks.fault_injector import FaultInjector, Kill
from tests.distributed.workers import run_workers

pytestmark = pytest.mark.processes


class Server:
    """A file for each run, with the logged steps. It plays both clients."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder)
        self.folder.mkdir(exist_ok=True)

    def init(self, **options: Any) -> Any:
        run = options.get("id") or uuid.uuid4().hex
        (self.folder / run).touch()
        config = SimpleNamespace(update=lambda *_, **__: None)
        return SimpleNamespace(id=run, config=config, log=lambda row: self.log_batch(run, [row["trainer/global_step"]]))

    def create_run(self, **_: Any) -> Any:
        return self.get_run(self.init().id)

    def get_run(self, run: str, *_: Any) -> Any:
        if not (self.folder / run).exists():
            raise LookupError(run)
        return SimpleNamespace(info=SimpleNamespace(run_id=run, experiment_id="0"))

    update_run = set_terminated = get_run

    def get_experiment_by_name(self, _: str) -> Any:
        return SimpleNamespace(experiment_id="0", lifecycle_stage="active")

    def log_batch(self, run_id: str, metrics: Any = (), **_: Any) -> None:
        with (self.folder / run_id).open("a") as file:
            print(*metrics, file=file)


def _train(folder: Path) -> None:
    wandb = SimpleNamespace(run=None, init=Server(f"{folder}/wandb").init, Run=int, RunDisabled=int)
    mlflow = SimpleNamespace(MlflowClient=Server, MlflowException=LookupError, set_tracking_uri=str, Param=dict)
    mlflow.Metric = lambda step, **_: step
    sys.modules.update(dict.fromkeys(("wandb", "wandb.sdk.lib", "wandb.wandb_run"), wandb))
    sys.modules.update(dict.fromkeys(("mlflow", "mlflow.tracking", "mlflow.entities"), mlflow))
    loggers.wandb._WANDB_AVAILABLE = loggers.mlflow._MLFLOW_AVAILABLE = True
    loggers.mlflow._get_resolve_tags = lambda: str
    stores = (f"{folder}/mlflow", f"{folder}/disk-{os.environ['RANK']}")
    Trainer(
        strategy="decentralized_gossip", accelerator="cpu", devices=2, max_steps=12, log_every_n_steps=1,
        logger=[loggers.WandbLogger(save_dir=folder), *(loggers.MLFlowLogger(tracking_uri=each) for each in stores)],
        callbacks=[LearningRateMonitor("step"), FaultInjector(Kill(worker=0, step=4))], default_root_dir=folder,
        enable_checkpointing=False, enable_progress_bar=False,
    ).fit(BoringModel())  # fmt: skip


def test_the_next_lead_writes_to_the_same_run_or_begins_one_where_its_store_lacks_that(tmp_path: Path) -> None:
    run_workers(2, _train, tmp_path, lost=[0])
    for store, logged in {"wandb": {"0", "11"}, "mlflow": {"0", "11"}, "disk-0": {"0"}, "disk-1": {"11"}}.items():
        (run,) = (tmp_path / store).iterdir()
        assert {*run.read_text().split()} & {"0", "11"} == logged
