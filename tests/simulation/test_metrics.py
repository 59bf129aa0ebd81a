"""torchmetrics give what they give in one process, with a slow worker and with one that joins."""

import time
from collections import defaultdict
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import CatMetric, MeanSquaredError, PearsonCorrCoef
from torchmetrics.image.fid import FrechetInceptionDistance
from torchmetrics.image.inception import InceptionScore
from torchmetrics.image.kid import KernelInceptionDistance

from lightning_decgan import DecentralizedGossipStrategy, Node
from tests.distributed.models import make_trainer
from tests.simulation.groups import on_machines
from tests.simulation.runners import simulate, simulated

IMAGES, EPOCHS = 48, 4
REAL, FAKE = torch.rand(2, IMAGES, 1, 1, 3, generator=torch.Generator().manual_seed(0))


class Pixels(nn.Module):
    num_features = 3

    def forward(self, images):
        return images.flatten(1)[:, :3].double()


class Scores(nn.Module):
    """One metric for each kind of state. None depends on the order of the samples."""

    def __init__(self, keeps_real=False):
        super().__init__()
        self.sums, self.concatenated, self.stacked = MeanSquaredError(), CatMetric(), PearsonCorrCoef()
        self.lists = InceptionScore(Pixels(), splits=1)
        options = {"reset_real_features": not keeps_real, "normalize": True}
        self.fid = FrechetInceptionDistance(Pixels(), **options)
        self.kid = KernelInceptionDistance(Pixels(), subsets=1, subset_size=IMAGES, **options)

    def update(self, rows, with_real=True):
        real, fake = REAL[rows], FAKE[rows]
        self.sums.update(fake, real)
        self.concatenated.update(rows)
        self.stacked.update(fake.flatten(), real.flatten())
        self.lists.update(fake)
        for metric in (self.fid, self.kid):
            metric.update(fake, real=False)
            if with_real:
                metric.update(real, real=True)

    def take(self):
        values = [self.sums.compute(), self.concatenated.compute().square().sum(), self.stacked.compute()]
        values += [self.lists.compute()[0], self.fid.compute(), self.kid.compute()[0]]
        for metric in self.children():
            metric.reset()
        return [float(value) for value in values]


def in_one_process():
    scores = Scores()
    scores.update(torch.arange(IMAGES))
    return pytest.approx(scores.take(), rel=1e-4)


def in_first_epoch(module):
    return module.current_epoch == 0


def never(module):
    return False


def if_it_has_none(module):
    return not module.with_kept.kid.real_features


def fit(seconds, note, evaluate="consensus", adds_real=in_first_epoch, at_start=lambda module: None, **settings):
    class Scored(LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(2))
            self.of_training, self.of_validation, self.with_kept = Scores(), Scores(), Scores(keeps_real=True)

        def on_train_start(self):
            at_start(self)

        def training_step(self, rows):
            time.sleep(seconds)
            self.of_training.update(rows)
            return self.weight.sum()

        def on_train_epoch_end(self):
            note("training", self, self.of_training.take())

        def on_validation_epoch_start(self):
            self.adds_real = adds_real(self)

        def validation_step(self, rows):
            self.of_validation.update(rows)
            self.with_kept.update(rows, with_real=self.adds_real)

        def on_validation_epoch_end(self):
            note("validation", self, self.of_validation.take())
            note("kept", self, self.with_kept.take())

        def configure_optimizers(self):
            return torch.optim.SGD([self.weight], 0.01)

    trainer = make_trainer(DecentralizedGossipStrategy(pace="own", evaluate=evaluate), 1, max_epochs=EPOCHS, **settings)
    trainer.fit(Scored(), DataLoader(range(IMAGES), 2), DataLoader(range(IMAGES), 4))
    return [event.kind for event in trainer.strategy.events]


def notebook():
    def note(kind, module, values):
        if not module.trainer.sanity_checking:
            found[kind, module.trainer.world_size].append(values)

    found = defaultdict(list)
    return found, note


@pytest.mark.parametrize("evaluate", ["consensus", "fast"])
@simulated
def test_every_kind_of_state_is_right_with_a_slow_worker(lab, evaluate):
    expected, (found, note) = in_one_process(), notebook()
    seconds = iter([0.5, 0.1])
    slow, _ = lab.torchrun(
        lambda: fit(next(seconds), note, evaluate, num_nodes=2), [lab.network.add(), lab.network.add()]
    )
    lab.finish()
    assert "behind" in slow.result
    assert found == {(kind, 2): [expected] * 2 * EPOCHS for kind in ("training", "validation", "kept")}


def with_a_joiner(lab, **settings):
    found, note = notebook()
    first = lab.run(partial(fit, 0.2, note, **settings))
    lab.until(lambda: found["training", 1])
    late = lab.run(partial(fit, 0.2, note, **settings), join=first.machine)
    lab.finish()
    assert first.has_succeeded
    assert late.has_succeeded
    return found


@simulated
def test_every_kind_of_state_is_right_with_a_worker_that_joins(lab):
    expected = in_one_process()
    found = with_a_joiner(lab)
    del found["training", 2][:2]  # in the epoch of the join, some samples are trained on twice
    for kind in ("training", "validation", "kept"):
        assert len(found[kind, 2]) >= 4
        assert found[kind, 2] == [expected] * len(found[kind, 2]), kind


def adds_its_share(module):
    for metric in (module.with_kept.fid, module.with_kept.kid):
        metric.update(REAL[module.global_rank :: module.trainer.world_size], real=True)


@pytest.mark.parametrize(
    "settings",
    [
        {"adds_real": if_it_has_none},
        {"adds_real": if_it_has_none, "num_sanity_val_steps": -1},
        {"adds_real": never, "at_start": adds_its_share},
    ],
    ids=["in a validation", "in the sanity check", "at the start"],
)
def test_real_features_that_a_joiner_adds_once_more_do_not_count(settings):
    kept = simulate(kept_with_a_joiner, settings)
    assert len(kept) >= 4
    assert kept == [in_one_process()] * len(kept)


def kept_with_a_joiner(lab, settings):
    return with_a_joiner(lab, **settings)["kept", 2]


@pytest.mark.parametrize("lost", [0, 1])
@simulated
def test_the_real_features_of_a_lost_worker_stay(lab, lost):
    expected, (found, note) = in_one_process(), notebook()
    workers = lab.torchrun(partial(fit, 0.2, note, num_nodes=2), [lab.network.add(), lab.network.add()])
    lab.until(lambda: len(found["training", 2]) == 2)
    workers[lost].kill()
    lab.finish()
    assert found["kept", 1] == [expected] * (EPOCHS - 1)


@simulated
def test_a_joiner_has_the_real_features_after_the_first_worker_has_left(lab):
    expected, (found, note) = in_one_process(), notebook()
    first = lab.run(partial(fit, 0.2, note))
    lab.until(lambda: found["training", 1])
    lab.run(partial(fit, 0.2, note), join=first.machine)
    lab.until(lambda: len(found["training", 2]) == 2)
    first.kill()
    lab.finish()
    assert len(found["kept", 1]) >= 2
    assert found["kept", 1] == [expected] * len(found["kept", 1])


@simulated
def test_real_features_that_are_added_in_every_validation_count_each_time(lab):
    def script():
        node = Node(layer := nn.Linear(1, 1), [torch.optim.SGD(layer.parameters())])
        metric, scores = Scores(keeps_real=True).fid, []
        for rows in torch.arange(IMAGES).chunk(3):
            metric.update(REAL[rows[node.rank :: 2]], real=True)
            metric.update(FAKE[node.rank :: 2], real=False)
            scores.append(metric.compute().item())
            metric.reset()
        node.close()
        return scores

    *_, expected, _ = in_one_process().expected
    for *earlier, last in on_machines(lab, script, (1, 1)):
        assert earlier[0] != earlier[1] != last == pytest.approx(expected, rel=1e-4)
