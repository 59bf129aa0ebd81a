"""How data is prepared and split, and how long an epoch is."""

import time
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset, random_split

from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import SAMPLES, Classifier, Pull, Validates, gathered, images, joined, trainer


class Prepared(pl.LightningDataModule):
    """Fetches its images once, on one worker."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.path = folder / "fetched.pt"

    def prepare_data(self) -> None:
        assert not self.path.exists(), "two workers have fetched it"
        time.sleep(0.5)
        torch.save(torch.rand(64, 1, 8, 8), self.path)

    def setup(self, stage: str) -> None:
        self.pictures = torch.load(self.path, weights_only=True)

    def train_dataloader(self) -> DataLoader:
        return DataLoader(TensorDataset(self.pictures), batch_size=4)


@program(Setting.SCRIPT)
def data_is_prepared_on_one_worker(folder: Path) -> None:
    trainer().fit(Classifier(), datamodule=Prepared(folder))


class MakesLoaders(Classifier):
    """Splits its data at random, and waits for what worker 0 prepares."""

    def train_dataloader(self) -> DataLoader:
        cache = Path(self.trainer.default_root_dir, "cache")
        if self.trainer.is_global_zero:
            time.sleep(1)
            cache.touch()
        self.trainer.strategy.barrier()
        assert cache.exists()
        mine, _ = random_split(images().dataset, [0.5, 0.5])
        self.split = torch.tensor(mine.indices)
        return DataLoader(mine, batch_size=4)

    def on_train_end(self) -> None:
        assert len(self.all_gather(self.split).unique(dim=0)) == 1, "the workers have split the data differently"


@program(Setting.SCRIPT)
def random_split_and_a_barrier_where_loaders_are_made(folder: Path) -> None:
    trainer(default_root_dir=folder).fit(MakesLoaders())


@program(Setting.SCRIPT)
def random_split_for_each_of_several_runs(folder: Path) -> None:
    splits = []
    for _ in range(2):
        training, validation = random_split(images().dataset, [48, 16])
        splits.append(validation.indices)
        run = trainer()
        run.fit(Classifier(), DataLoader(training, 4), DataLoader(validation, 4))
        assert run.strategy.broadcast(splits) == splits, "one worker would train on what another one validates with"


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def each_sample_once(folder):
    expect(sorted(joined(Pull().fit(max_epochs=1).samples)), [*range(SAMPLES)])


@program(Setting.FIRST_IS_SLOWER, Setting.SECOND_IS_SLOWER)
def each_sample_once_with_accumulation_and_validations_within(folder):
    model = Validates().fit(max_epochs=2, accumulate_grad_batches=2, val_check_interval=0.25)
    expect(Counter(joined(model.samples)), dict.fromkeys(range(SAMPLES), 2))


@program(Setting.FIRST_IS_SLOWER)
def subset_is_drawn_in_each_epoch(folder):
    class Model(Pull):
        def train_dataloader(self):
            self.samples = []
            return DataLoader(Subset(range(SAMPLES), torch.randperm(SAMPLES)[:96].tolist()), 4)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PL_GLOBAL_SEED", "0")
        pl.seed_everything(0)
        models = [Model().fit(pace, max_epochs=2, reload_dataloaders_every_n_epochs=1) for pace in ("equal", "own")]
    expect([len({*joined(model.samples)}) for model in models], [96, 96])


# ---- an epoch's length ----


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
def steps_are_asked_for(folder):
    class Model(Pull):
        def on_train_start(self):
            self.planned = self.trainer.estimated_stepping_batches

    model = Model().fit(max_epochs=2)
    is_said = "passes through the data" in model.said
    expect((model.global_step, is_said), (model.planned, model.slow >= 0))


@program(Setting.SECOND_IS_SLOWER)
def loader_is_asked_for_its_length(folder):
    class Model(Pull):
        def on_train_start(self):
            self.planned = 2 * len(self.trainer.train_dataloader)

    expect((model := Model().fit(max_epochs=2)).global_step, model.planned)


@program(Setting.FIRST_IS_SLOWER)
def table_of_weights_by_step(folder):
    class Model(Pull):
        def setup(self, stage):
            self.table = torch.linspace(1, 2, 2 * SAMPLES // 4 // self.trainer.world_size).tolist()

        def loss(self):
            return self.table[self.global_step] * super().loss()

    expect(Model().fit(max_epochs=2).global_step, 80)


@program(Setting.FIRST_IS_SLOWER, Setting.SECOND_IS_SLOWER)
def epoch_is_ended_early(folder):
    class Model(Validates):
        def on_train_batch_start(self, batch, batch_idx):
            is_own_end = self.trainer.strategy.worker == 1 and batch_idx in (3, 4)
            return -1 if is_own_end or batch_idx == 20 else None

        def on_train_epoch_end(self):
            self.found.append(self.global_step)

    models = [Model().fit(pace, max_epochs=2) for pace in ("equal", "own")]
    expect([(model.found, len({*gathered(model.w.sum().item())})) for model in models], [([20, 40], 1)] * 2)
