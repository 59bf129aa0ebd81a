"""Layers that are frozen, tied, normalized, pruned or compiled: what is trained gossips, and nothing else."""

from pathlib import Path

import torch
from torch import nn

from tests.programs import modules
from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import (
    Classifier,
    Pull,
    fit_in_rounds,
    gathered,
    gossip_trainer,
    gossips_once_a_batch,
    images,
    near,
    trainer,
)


@program(Setting.ROUNDS)
def frozen_parameters(folder):
    gossips_once_a_batch(modules.FrozenBackbone, 4 * (50 * 3 + 3), still="backbone")


@program(Setting.ROUNDS)
def frozen_parameters_of_an_optimizer_are_not_sent(folder):
    model, run = modules.Regression(), gossip_trainer({}, max_epochs=1, limit_train_batches=2, limit_val_batches=0)
    model.judge = nn.Linear(600, 600).requires_grad_(False)
    run.fit(model)
    expect(run.strategy.totals.bytes_sent // run.strategy.totals.swaps, modules.LINEAR_BYTES)


@program(Setting.ROUNDS)
def callback_hands_parameters_to_the_optimizer(folder):
    head, whole = 4 * (50 * 3 + 3), 4 * (50 * 3 + 3 + 50 * 4 + 50)
    first, second = fit_in_rounds(modules.FrozenBackbone, max_epochs=4, callbacks=[modules.Unfreeze()])
    for worker in (first, second):
        expect((worker["still"], worker["swaps"], worker["bytes_sent"]), ([], 24, 12 * head + 12 * whole))
    for name in ("backbone.weight", "net.weight"):
        torch.testing.assert_close(first["parameters"][name], second["parameters"][name], rtol=0, atol=1e-6)


@program(Setting.FIRST_IS_SLOWER)
def layer_is_added_at_a_step(folder):
    class Model(Pull):
        def __init__(self):
            super().__init__()
            self.late = nn.Parameter(torch.zeros(4), requires_grad=False)

        def on_train_batch_start(self, batch, batch_idx):
            if self.global_step == 50:
                self.trainer.optimizers[0].add_param_group({"params": self.late.requires_grad_()})

        def loss(self):
            return super().loss() + (self.late - 3).square().sum()

    expect(Model().fit(max_steps=150).late.mean().item(), near(3.0))


@program(Setting.ROUNDS)
def one_parameter_under_two_names(folder):
    gossips_once_a_batch(modules.Tied, 4 * (4 * 4 + 4 + 4))


@program(Setting.ROUNDS)
def weight_and_its_transpose(folder):
    gossips_once_a_batch(modules.Transposed, 4 * (4 * 4 + 4 + 4))


@program(Setting.ROUNDS)
def unused_parameters(folder):
    gossips_once_a_batch(modules.Unused, modules.LINEAR_BYTES + 4 * 7, still="spare")


@program(Setting.ROUNDS)
def three_dtypes(folder):
    """3 bfloat16 take 6 bytes, 15 float64 take 120 and 15 float32 take 60. Each dtype begins at a multiple of 64."""
    gossips_once_a_batch(modules.ThreeDtypes, 64 + 128 + 60)


@program(Setting.ROUNDS)
def batchnorm(folder):
    gossips_once_a_batch(modules.BatchNorm, 4 * (4 * 5 + 5 + 10 + 5 * 3 + 3))


@program(Setting.EQUAL_WORKERS)
def synchronized_batchnorm_has_the_mean_of_all_batches(folder):
    class Model(Pull):
        def on_train_batch_end(self, *_):
            self.norm(torch.full((4, 1), 2.0 * self.trainer.strategy.worker))

    model = Model()
    model.norm = nn.BatchNorm1d(1, momentum=1.0)
    expect(model.fit("equal", max_steps=3, sync_batchnorm=True).norm.running_mean.item(), 1.0)


@program(Setting.ROUNDS)
def old_spectral_norm(folder):
    gossips_once_a_batch(modules.OldSpectralNorm, 4 * (4 * 5 + 5 + 5 * 3 + 3))


@program(Setting.ROUNDS)
def parametrizations(folder):
    gossips_once_a_batch(modules.Parametrized, 4 * (4 * 5 + 5 + 3 + 5 * 3 + 3))


@program(Setting.ROUNDS)
def compiled_module(folder):
    gossips_once_a_batch(lambda: torch.compile(modules.Regression(), backend="eager"))


class Masked(Classifier):
    def __init__(self) -> None:
        super().__init__()
        self.shown = nn.Parameter(torch.ones(8, 8, dtype=torch.bool).tril(), requires_grad=False)
        self.mask = nn.Parameter(torch.full((8, 8), -torch.inf).triu(1), requires_grad=False)


@program(Setting.SCRIPT)
def masks_among_the_parameters(folder: Path) -> None:
    trainer().fit(Masked(), images(), images(16))


@program(Setting.SCRIPT)
def callback_prunes(folder: Path) -> None:
    pruning, model = pl.callbacks.ModelPruning, Classifier()
    model.register_buffer("large", torch.zeros(300_000))  # with so much, workers first ask what is the same
    trainer(callbacks=[pruning("random_unstructured", parameter_names=["weight"], amount=0.5)]).fit(model, images())
    assert int((model.model.weight == 0).sum()) == 64


@program(Setting.ROUNDS)
def pruning_masks_do_not_gossip_with_other_buffers(folder):
    gossip_trainer({"buffers": "average", "evaluate": "local"}, max_epochs=1).fit(model := modules.Pruned())
    expect(gathered(model.net.weight_mask.sum(1).tolist()), [[0.0, 4.0, 4.0], [4.0, 0.0, 4.0]])
