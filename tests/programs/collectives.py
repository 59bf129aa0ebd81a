"""What programs send to the other workers themselves."""

import functools
from dataclasses import dataclass
from pathlib import Path

import torch
from torchmetrics import SumMetric

from tests.programs.catalogue import Setting, expect, program
from tests.programs.common import SAMPLES, Classifier, Pull, images, trainer


@dataclass
class Anything:
    value: int


@program(Setting.SCRIPT)
def any_object_is_broadcast(folder: Path) -> None:
    run = trainer()
    run.fit(Classifier(), images())
    others = "text", torch.arange(3.0), {"a": [1, (2.5, True)], "b": torch.ones(2)}, Anything(3)
    for value in (None, {"a": [1, (2.0, "b")]}, Path("x"), torch.float16, functools.partial(int, base=2), *others):
        assert repr(run.strategy.broadcast(value if run.global_rank == 0 else torch.zeros(7))) == repr(value)
    assert run.strategy.broadcast(run.global_rank, src=1) == 1


class AsksItsOwnGroup(Classifier):
    def on_train_start(self) -> None:
        group, ones = torch.distributed.new_group(backend="gloo"), torch.ones(1)
        torch.distributed.all_reduce(ones, group=group)
        torch.distributed.destroy_process_group(group)
        assert ones.item() == 2


@program(Setting.SCRIPT)
def process_group_of_gloo(folder: Path) -> None:
    trainer().fit(AsksItsOwnGroup(), images())


@program(Setting.EQUAL_WORKERS, Setting.FIRST_IS_SLOWER)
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

    expect(Model().fit(max_epochs=2).found, [(SAMPLES,) * 3] * 2)
