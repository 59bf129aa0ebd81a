"""A worker whose data is shorter than the others' repeats it, under every launcher and across a resume."""

import time
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.runners import simulated

seen = []  # the rank and the sample of each batch of all workers


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return (self.samples[index] for index in torch.randperm(len(self.samples)))


class Overstated(Stream):
    def __len__(self):
        return 100


class Shards(LightningModule):
    """Gives each worker as many samples as `sizes` says, one in a batch."""

    def __init__(self, kind, sizes):
        super().__init__()
        self.kind, self.sizes = kind, sizes
        self.net = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))

    def train_dataloader(self):
        samples = self.kind(torch.arange(float(self.sizes[self.global_rank])))
        return DataLoader(samples, shuffle=self.kind is list)

    def training_step(self, batch):
        note(self.global_rank, int(batch))
        return (self.net(batch) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)


def note(rank, sample):
    time.sleep(0.05)
    seen.append((rank, sample))


def script(module, machines=2, path=None, saver=None, **gossip):
    torch.manual_seed(0)
    module = module()
    options = {"callbacks": saver and [saver()], "enable_checkpointing": bool(saver), "use_distributed_sampler": False}
    trainer = make_trainer(DecentralizedGossipStrategy(**gossip), 1, num_nodes=machines, max_epochs=2, **options)
    trainer.fit(module, ckpt_path=path)
    return trainer.global_step, [parameter.tolist() for parameter in module.parameters()]


def fit(lab, module, is_open=False, **options):
    """Train on two machines, and return the number of steps, the weights, and the samples of each worker."""
    seen.clear()
    if is_open:
        first = lab.run(partial(script, module, 1, min_workers=2, data="shared", **options))
        workers = [first, lab.run(partial(script, module, 1, min_workers=2, data="shared"), join=first.machine)]
    else:
        machines = [lab.network.add(), lab.network.add()]
        workers = lab.torchrun(partial(script, module, compression="exact", **options), machines)
    lab.finish()
    assert [worker.error for worker in workers] == [None, None]
    assert workers[0].result == workers[1].result
    return *workers[0].result, [[sample for its, sample in seen if its == rank] for rank in range(2)]


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("kind", [list, Stream, Overstated])
@simulated
def test_a_short_shard_repeats_until_the_longest_has_ended(lab, kind, is_open):
    steps, _, (short, long) = fit(lab, partial(Shards, kind, (3, 6)), is_open)
    assert steps == 12
    assert [sorted(short[start : start + 3]) for start in range(0, 12, 3)] == [[0, 1, 2]] * 4
    assert sorted(long) == sorted([*range(6)] * 2)


@pytest.mark.parametrize("kind", [list, Stream])
@simulated
def test_a_run_resumes_bit_for_bit_before_and_after_a_short_shard_has_ended(lab, kind):
    module = partial(Shards, kind, (3, 8))
    saver = partial(ModelCheckpoint, lab.folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    steps, weights, samples = fit(lab, module, saver=saver)
    for step in (2, 3, 7):
        rest = [its[step:] for its in samples]
        assert fit(lab, module, path=lab.folder / f"step={step}.ckpt") == (steps, weights, rest)


class LeavesFirstBatch(Shards):
    def on_train_batch_start(self, batch, index):
        return -1 if (self.global_rank, index) == (0, 0) else None


@simulated
def test_the_first_worker_may_leave_the_first_batch_of_an_epoch_to_the_others(lab):
    steps, _, samples = fit(lab, partial(LeavesFirstBatch, list, (3, 3)))
    assert (steps, [*map(len, samples)]) == (6, [4, 6])


class Shrinks(Shards):
    """Has six samples in the first epoch, and then as many as `sizes` says."""

    def train_dataloader(self):
        self.samples = [*torch.arange(6.0)]
        return DataLoader(self.samples)

    def on_train_epoch_end(self):
        del self.samples[self.sizes[self.global_rank] :]


@pytest.mark.parametrize("sizes", [(3, 3), (2, 4), (5, 6)])
@simulated
def test_an_epoch_ends_with_the_longest_loader_also_if_the_loaders_have_become_shorter(lab, sizes):
    steps, _, samples = fit(lab, partial(Shrinks, list, sizes))
    assert steps == 6 + max(sizes)
    assert [its[6:] for its in samples] == [[index % size for index in range(max(sizes))] for size in sizes]
