"""The parts from which `composed.py` draws programs: ways to keep state, to plan learning rates and to load data."""

import math
import os
import random
from collections import defaultdict, deque

import numpy as np
import torch
from lightning.pytorch import Callback
from torch.optim import lr_scheduler
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler

RATE = 0.01


class Trait(Callback):
    """Keeps state under its `name`, in itself or in the module. `is_right` holds at the end under DDP."""

    def __init__(self, module, is_in_module, is_shared):
        name = self.name = f"kept_by_{type(self).__name__.lower()}"
        holder = module if is_in_module else self
        self.get, self.set = lambda: getattr(holder, name), lambda value: setattr(holder, name, value)
        self.begin(module)
        if is_shared and hasattr(holder, name):
            holder.shared_attributes = (*getattr(holder, "shared_attributes", ()), name)

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.step(trainer.fit_loop.total_batch_idx + 1, batch)

    def is_right(self, trainer, batches):
        return self.get() == batches


class Counter(Trait):
    def begin(self, module):
        self.set(0)

    def step(self, number, batch):
        self.set(self.get() + 1)


class TensorCounter(Counter):
    def begin(self, module):
        self.set(torch.tensor(0))


class RareCounter(Counter):
    def step(self, number, batch):
        self.set(self.get() + (number % 9 == 0))

    def is_right(self, trainer, batches):
        return self.get() == batches // 9


class CounterInList(Trait):
    def begin(self, module):
        self.set([0, 0])

    def step(self, number, batch):
        self.get()[number % 2] += 1

    def is_right(self, trainer, batches):
        return self.get()[0] + self.get()[1] == batches


class CounterInDictionary(CounterInList):
    def begin(self, module):
        self.set(defaultdict(int))


class NumpyCounter(Counter):
    def begin(self, module):
        self.set(np.int64(0))


class CounterInBuffer(Trait):
    def begin(self, module):
        module.register_buffer(self.name, torch.zeros(1, dtype=torch.long))
        self.get = lambda: getattr(module, self.name)

    def step(self, number, batch):
        self.get().data += 1


class Flag(Trait):
    def begin(self, module):
        self.set({"early": False, "late": False})

    def step(self, number, batch):
        if number in (3, 41):
            self.get()["early" if number == 3 else "late"] = True

    def is_right(self, trainer, batches):
        return all(self.get().values())


class Box:
    def __init__(self, **values):
        vars(self).update(values)


class Pool(Trait):
    def begin(self, module):
        self.set([Box(filled=0, pictures=[])])

    def step(self, number, batch):
        (pool,) = self.get()
        if pool.filled < 20:
            pool.filled += 1
            pool.pictures.append(self.picture(batch))
        else:
            pool.pictures[random.Random(number).randrange(20)] = self.picture(batch)

    def picture(self, batch):
        return batch

    def is_right(self, trainer, batches):
        return self.get()[0].filled == len(self.get()[0].pictures) == 20


class PoolOfObjects(Pool):
    def picture(self, batch):
        return Box(pixels=batch)


class FirstBatch(Trait):
    def begin(self, module):
        self.set(None)

    def step(self, number, batch):
        if number == 1:
            self.set(batch)

    def is_right(self, trainer, batches):
        return self.get() is not None


class LastBatches(Trait):
    def begin(self, module):
        self.set(deque(maxlen=3))

    def step(self, number, batch):
        self.get().append(batch)

    def is_right(self, trainer, batches):
        return len(self.get()) == 3


class Meter(Trait):
    def begin(self, module):
        self.set(Box(total=0.0))

    def on_train_epoch_start(self, trainer, module):
        self.get().total = 0.0

    def step(self, number, batch):
        self.get().total += 1.0

    def is_right(self, trainer, batches):
        return self.get().total == trainer.fit_loop.epoch_loop.batch_progress.current.ready


class Average(Trait):
    def begin(self, module):
        self.set(Box(shadows=[torch.zeros_like(weight) for weight in module.parameters()]))

    def step(self, number, batch):
        for shadow in self.get().shadows:
            shadow.data.mul_(0.99).add_(0.01)

    def is_right(self, trainer, batches):
        return math.isclose(self.get().shadows[0].mean(), 1 - 0.99**batches, rel_tol=1e-3)


class WritesOnFirst(Trait):
    def begin(self, module):
        written = []  # like files, this is out of the strategy's sight
        self.get, self.is_first = lambda: written, lambda: module.global_rank == 0

    def step(self, number, batch):
        if number % 10 == 0 and self.is_first():
            self.get().append(number)

    def is_right(self, trainer, batches):
        return len(self.get()) == (batches // 10 if self.is_first() else 0)


class SwitchesDropoutOff(Trait):
    def begin(self, module):
        self.name = "drop.p"

    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1:
            module.drop.p = 0.0

    def step(self, number, batch):
        pass

    def is_right(self, trainer, batches):
        has_one_epoch = batches == trainer.fit_loop.epoch_loop.batch_progress.current.ready
        return has_one_epoch or trainer.lightning_module.drop.p == 0


def _subclasses(cls):
    return [each for direct in cls.__subclasses__() for each in (direct, *_subclasses(direct))]


TRAITS = _subclasses(Trait)


def _linear(optimizer, steps):
    return lr_scheduler.LambdaLR(optimizer, lambda step: max(1 - step / steps, 0.0)), "step"


SCHEDULES = {
    "constant": lambda trainer, optimizer: (lr_scheduler.LambdaLR(optimizer, lambda _: 1.0), "epoch"),
    "by epochs": lambda trainer, optimizer: (lr_scheduler.StepLR(optimizer, 1, 0.5), "epoch"),
    "by the estimate": lambda trainer, optimizer: _linear(optimizer, trainer.estimated_stepping_batches),
    "by the devices": lambda trainer, optimizer: _linear(optimizer, 400 / (trainer.num_devices * trainer.num_nodes)),
    "by the variables": lambda trainer, optimizer: _linear(optimizer, 400 / int(os.environ["WORLD_SIZE"])),
    "one cycle": lambda trainer, optimizer: (
        lr_scheduler.OneCycleLR(optimizer, RATE * trainer.world_size, int(trainer.estimated_stepping_batches)),
        "step",
    ),
}

LOADERS = {
    "in order": lambda samples: DataLoader(samples, 4),
    "shuffled": lambda samples: DataLoader(samples, 4, shuffle=True),
    "whole batches": lambda samples: DataLoader(samples, 4, shuffle=True, drop_last=True),
    "own sampler": lambda samples: DataLoader(samples, 4, sampler=DistributedSampler(samples, seed=3)),
    "batch sampler": lambda samples: DataLoader(
        samples, batch_sampler=BatchSampler(SequentialSampler(samples), 4, False)
    ),
}
