"""Every worker runs every step unless something declares otherwise, and the terminal says what waiting costs."""

import os
import time
from functools import wraps

import numpy as np
import pytest
import torch
from lightning.fabric import Fabric
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, Dataset

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.fabric import DecentralizedGossipStrategy as FabricStrategy
from lightning_decgan.gan import DecentralizedGANModule
from tests.distributed.models import make_trainer
from tests.simulation.commands import on_two_machines, results_of, separate_fabrics
from tests.simulation.runners import simulated


class Calls(LightningModule):
    """Calls a function with the number of each step, and changes nothing but its weight."""

    def __init__(self, in_step):
        super().__init__()
        self.weight, self.in_step = nn.Parameter(torch.zeros(1, dtype=torch.float64)), in_step

    def training_step(self, batch):
        self.in_step(self.global_step)
        return -self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


def fit(in_step, steps, **settings):
    trainer = make_trainer(DecentralizedGossipStrategy(), 1, max_steps=steps, **settings)
    trainer.fit(Calls(in_step), DataLoader(range(200)))


@pytest.mark.parametrize("options", [{}, {"data": "own"}, {"pace": "own"}], ids=str)
@simulated
def test_a_slow_rank_0_runs_every_step_unless_the_pace_is_declared(lab, options):
    def script(machine):
        trained = []
        fit(lambda step: (time.sleep(0.1 if machine else 0.4), trained.append(step)), 40)
        return trained

    slow, fast = on_two_machines(lab, script, **options)
    assert fast == [*range(40)]
    assert len(slow) < 30 if "pace" in options else slow == fast


@pytest.mark.parametrize("launcher", ["decgan run", "torchrun"])
@pytest.mark.parametrize("slow_seconds", [1.0, 2.0])
@simulated
def test_within_a_minute_the_terminal_names_a_slow_machine_and_the_flag(lab, launcher, slow_seconds):
    def script(machine, **settings):
        fit(lambda _: time.sleep(slow_seconds if machine else 1.0), int(55 / slow_seconds), **settings)

    if launcher == "torchrun":
        machines = [lab.network.add(), lab.network.add()]
        results_of(lab, lab.torchrun(lambda: script(int(os.environ["RANK"]), num_nodes=2), machines))
    else:
        on_two_machines(lab, script)
    assert lab.kernel.now < 60
    for worker in lab.workers:
        if slow_seconds == 1:
            assert worker.said("is slow") == worker.said("--pace") == []
        else:
            (line,) = worker.said("--pace own")
            assert f"{lab.workers[1].machine.address} (worker 1) is slow" in line
            assert all(words in line for words in ("waits 50%", "up to 2.0 times", "You then promise"))


class SlowSamples(Dataset):
    """Makes a step take time without any code of the user's in the module."""

    def __init__(self, seconds):
        self.seconds = seconds

    def __len__(self):
        return 200

    def __getitem__(self, index):
        time.sleep(self.seconds)
        return torch.full((4,), index / 200)


class WithStepHook(DecentralizedGANModule):
    def on_train_batch_end(self, *arguments):
        super().on_train_batch_end(*arguments)


class WithEpochHook(DecentralizedGANModule):
    def on_train_epoch_end(self):
        super().on_train_epoch_end()


class OwnLayer(nn.Linear):
    pass


class StepCallback(Callback):
    def on_train_batch_start(self, *_):
        pass


def make_gan(kind=DecentralizedGANModule, layer=nn.Linear):
    return kind(layer(3, 4), nn.Linear(4, 1), latent_dim=3)


def test_a_gan_may_skip_steps_only_if_no_code_of_the_users_runs_in_them():
    (hooked := make_gan()).generator.register_forward_hook(lambda *_: None)
    assert [gan.may_skip_steps for gan in (make_gan(), make_gan(WithEpochHook))] == [True] * 2
    assert [gan.may_skip_steps for gan in (make_gan(WithStepHook), make_gan(layer=OwnLayer), hooked)] == [False] * 3


@pytest.mark.parametrize("addition", ["nothing", "a layer", "a callback", "pace equal"])
@simulated
def test_a_gan_declares_its_own_pace_unless_the_user_adds_something(lab, addition):
    def script(machine):
        strategy = DecentralizedGossipStrategy(pace="equal" if addition == "pace equal" else None)
        callbacks = [StepCallback()] * (addition == "a callback")
        trainer = make_trainer(strategy, 1, max_epochs=1, limit_train_batches=24, callbacks=callbacks)
        gan = make_gan(layer=OwnLayer if addition == "a layer" else nn.Linear)
        trainer.fit(gan, DataLoader(SlowSamples(0.4 if machine else 0.1), 2))

    trained, step = ([], []), DecentralizedGANModule.training_step

    def counted(gan, *arguments):
        trained[gan.trainer.strategy.worker].append(gan.global_step)
        return step(gan, *arguments)

    DecentralizedGANModule.training_step = wraps(step)(counted)
    on_two_machines(lab, script, data="shared")
    fast, slow = trained
    assert len(fast) == 24
    assert len(slow) < 18 if addition == "nothing" else slow == fast


@simulated
def test_a_fabric_loop_that_goes_by_the_progress_is_joined_at_equal_pace(lab):
    separate_fabrics(lab)

    def script():
        fabric = Fabric(strategy=FabricStrategy(), accelerator="cpu", devices=1)
        fabric.launch()
        layer = nn.Linear(1, 1, bias=False, dtype=torch.float64)
        nn.init.zeros_(layer.weight)
        _, optimizer = fabric.setup(layer, torch.optim.SGD(layer.parameters(), 1.0))
        trained = []
        while (step := fabric.strategy.progress) < 40:
            trained.append(step)
            optimizer.zero_grad()
            fabric.backward(-layer.weight.sum())
            time.sleep(0.2)
            optimizer.step()
        fabric.strategy.average()
        return trained, layer.weight.item()

    first = lab.run(script)
    lab.wait(2)
    late = lab.run(script, join=first.machine)
    (all_steps, weight), (late_steps, late_weight) = results_of(lab, [first, late])
    assert all_steps == [*range(40)]
    assert 0 < late_steps[0] < 25
    assert late_steps == [*range(late_steps[0], 40)]
    assert weight == late_weight == pytest.approx(40, abs=0.01)


@pytest.mark.parametrize("pace", ["equal", "own"])
@pytest.mark.parametrize("kind", [np.random.PCG64, np.random.Philox])
@simulated
def test_a_fit_with_a_checkpoint_leaves_numpy_the_scripts_bit_generator(lab, kind, pace):
    lab.kernel.variables.append((np.random.get_bit_generator, np.random.set_bit_generator))
    lab.initial_values.append(np.random.get_bit_generator)

    def script(machine):
        np.random.set_bit_generator(generator := kind(machine))
        drawn, saver = [], ModelCheckpoint(lab.folder / str(machine), every_n_train_steps=3)
        fit(lambda _: (time.sleep(0.1), drawn.append(np.random.rand())), 6, callbacks=saver, enable_checkpointing=True)
        return np.random.get_bit_generator() is generator, drawn

    for machine, (is_kept, drawn) in enumerate(on_two_machines(lab, script, pace=pace)):
        assert is_kept
        assert len({*drawn}) == 6
        assert pace == "own" or drawn == np.random.RandomState(kind(machine)).rand(6).tolist()
