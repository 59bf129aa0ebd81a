"""By default a module holds the mean of all workers wherever it is scored or saved, however slow the line is."""

import time
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from tests.distributed.models import make_trainer
from tests.simulation.commands import on_two_machines
from tests.simulation.runners import simulated

SLOW = {"mbit": 0.4}
SHAPE, BATCHES = (200, 200), 6


def slopes(machine):
    return torch.randn(SHAPE, dtype=torch.float64, generator=torch.Generator().manual_seed(machine))


def mean_after(steps):
    """Return the weights that DDP has after so many steps."""
    return steps * (slopes(0) + slopes(1)) / 2


def distance(weights, expected):
    return float((weights - expected).norm() / expected.norm())


class Drifts(LightningModule):
    """Each step adds the slopes of its machine to the weights. The score is their mean square."""

    def __init__(self, machine):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(SHAPE, dtype=torch.float64))
        self.machine = machine

    def training_step(self, batch):
        time.sleep(0.1)
        return -(self.weight * slopes(self.machine)).sum()

    def validation_step(self, batch):
        self.log("score", self.weight.square().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


def fit(module, *callbacks, validates=True, epochs=3):
    saves = any(isinstance(each, ModelCheckpoint) for each in callbacks)
    settings = {"callbacks": [*callbacks], "enable_checkpointing": saves, "limit_val_batches": int(validates)}
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_epochs=epochs, limit_train_batches=BATCHES, **settings)
    trainer.fit(module, DataLoader(range(2 * BATCHES)), DataLoader(range(2)))


def saved_weights(file):
    return torch.load(file)["state_dict"]["weight"]


@pytest.mark.parametrize("data", ["shared", "own"])
@simulated
def test_the_logged_score_is_that_of_the_checkpoint_although_nothing_monitors_it(lab, data):
    def script(machine):
        saver = ModelCheckpoint(lab.folder / str(machine), "{epoch}-{score:.6f}", save_top_k=-1)
        fit(Drifts(machine), saver)

    on_two_machines(lab, script, SLOW, data=data)
    files = sorted((lab.folder / "0").glob("*.ckpt"))
    logged = [float(file.stem.partition("score=")[2]) for file in files]
    assert logged == pytest.approx([saved_weights(file).square().mean().item() for file in files], rel=1e-6)
    if data == "shared":  # the gradients of sites are corrected, and so have no closed form
        assert logged == pytest.approx([mean_after(BATCHES * n).square().mean().item() for n in (1, 2, 3)], rel=0.01)
    assert len(files) == 3


@simulated
def test_a_hook_at_the_end_of_an_epoch_sees_the_same_mean_on_all_workers(lab):
    seen = [], []

    def script(machine):
        def look(trainer, module):
            seen[machine].append(module.weight.detach().clone())

        fit(Drifts(machine), LambdaCallback(on_train_epoch_end=look), validates=False)

    on_two_machines(lab, script, SLOW)
    for epochs, first, second in zip((1, 2, 3), *seen, strict=True):
        assert torch.equal(first, second)
        assert distance(first, mean_after(epochs * BATCHES)) < 0.02


KEPT = slopes(2) > 0


class Pruned(Drifts):
    def optimizer_step(self, *arguments, **options):
        super().optimizer_step(*arguments, **options)
        self.weight.data *= KEPT


class PrunedByHand(Drifts):
    def __init__(self, machine):
        super().__init__(machine)
        self.automatic_optimization = False

    def training_step(self, batch):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch))
        self.optimizers().step()
        self.weight.data *= KEPT


class PrunedAfterTheBatch(Drifts):
    def on_train_batch_end(self, *_):
        self.weight.data *= KEPT


@pytest.mark.parametrize("kind", [Pruned, PrunedByHand, PrunedAfterTheBatch])
@simulated
def test_pruned_weights_are_exactly_zero_in_the_module_and_in_its_checkpoints(lab, kind):
    def script(machine):
        fit(module := kind(machine), ModelCheckpoint(lab.folder / str(machine), save_top_k=-1), epochs=2)
        return module.weight.detach()

    returned = on_two_machines(lab, script, SLOW)
    saved = [*map(saved_weights, sorted((lab.folder / "0").glob("*.ckpt")))]
    for epochs, weights in zip((1, 2, 2, 2), saved + returned, strict=True):
        assert weights[~KEPT].count_nonzero() == 0
        assert distance(weights, KEPT * mean_after(epochs * BATCHES)) < 0.05


@pytest.mark.parametrize(
    ("mbit", "options", "lines"), [(0.1, {}, 1), (100, {}, 0), (0.1, {"evaluate": "fast"}, 0)], ids=str
)
@simulated
def test_each_machine_is_told_once_of_the_flag_if_means_take_much_of_its_time(lab, mbit, options, lines):
    on_two_machines(lab, lambda machine: fit(Drifts(machine), epochs=5), {"mbit": mbit}, **options)
    told = [worker.said("of its time on the mean") for worker in lab.workers]
    assert [*map(len, told)] == [lines] * 2
    assert all("--evaluate fast" in line and "You then promise" in line for its in told for line in its)


@simulated
def test_the_mean_includes_a_moving_average_that_is_kept_as_torch_ema_keeps_it(lab):
    class Averages(Drifts):
        def on_train_start(self):
            self.ema, self.seen = SimpleNamespace(shadow_params=[self.weight.detach().clone()]), []

        def on_train_batch_end(self, *_):
            self.ema.shadow_params[0].lerp_(self.weight.detach(), 0.5)

        def on_validation_end(self):
            if not self.trainer.sanity_checking:
                self.seen.append(self.ema.shadow_params[0].clone())

    def script(machine):
        fit(module := Averages(machine), epochs=2)
        return module.seen

    first, second = on_two_machines(lab, script, SLOW)
    assert len(first) == 2
    assert all(map(torch.equal, first, second))
