"""What programs do in a validation, and what they decide from it."""

import copy
from collections import Counter
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from tests.programs import modules
from tests.programs.catalogue import Setting, expect, pl, program
from tests.programs.common import AVERAGE_SECONDS, Classifier, Pull, Validates, fit_in_rounds, images, near, trainer


@program(Setting.FIRST_IS_SLOWER)
def phase_after_validation(folder):
    class Model(Validates):
        def on_validation_epoch_end(self):
            self.target = 2.0 if self.trainer.callback_metrics["loss"] < 0.01 else self.target

    expect(Model().fit(max_epochs=3).w.mean().item(), near(2.0))


@program(Setting.FIRST_IS_SLOWER)
def validation_outputs_are_gathered(folder):
    class Model(Validates):
        def on_validation_epoch_start(self):
            self.outputs = []

        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.outputs.append(batch)

        def on_validation_epoch_end(self):
            own = torch.cat(self.outputs)
            dist.all_gather(parts := [torch.zeros_like(own) for _ in range(2)], own)
            self.found += [sorted(self.all_gather(own).flatten().tolist()), sorted(torch.cat(parts).tolist())]

    expect(Model().fit(evaluate="fast", max_epochs=3).found, [[*range(60)]] * 6)


@program(Setting.EQUAL_WORKERS, Setting.SECOND_IS_SLOWER)
def scores_of_a_sorted_validation_set_are_computed_at_the_end(folder):
    class Model(Validates):
        def on_validation_epoch_start(self):
            self.outputs = []

        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.outputs += batch.tolist()

        def on_validation_epoch_end(self):
            self.log("mean", sum(self.outputs) / len(self.outputs), sync_dist=True)
            self.log("classes", float(len({sample // 15 for sample in self.outputs})), sync_dist=True)
            self.log("count", float(len(self.outputs)), sync_dist=True, reduce_fx="sum")

    logged = Model().fit(evaluate="fast", max_epochs=2).trainer.callback_metrics
    expect([logged[name].item() for name in ("mean", "classes", "count")], pytest.approx([29.5, 4, 60]))


@program(Setting.SECOND_IS_SLOWER)
def collective_in_validation_steps(folder):
    class Model(Validates):
        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.found += self.all_gather(batch).flatten().tolist()

    expect(Counter(Model().fit(evaluate="fast", max_epochs=3).found), dict.fromkeys(range(60), 3))


@program(Setting.FIRST_IS_SLOWER)
def each_worker_validates_the_share_that_it_has_under_ddp(folder):
    class Model(Validates):
        def on_validation_batch_end(self, outputs, batch, batch_idx):
            self.found += batch.tolist()

    model = Model().fit(max_epochs=3)
    expect(model.found, [*range(dist.get_rank(), 60, 2)] * 3)


class ScoresOnFirst(Pull):
    """The workers' weights differ by their samples. The first worker alone computes the score."""

    def training_step(self, batch, batch_idx):
        super().training_step(batch, batch_idx)
        return -self.w.sum() * batch.float().mean()

    def score(self):
        self.log("score", self.trainer.strategy.broadcast(self.w.sum().item()))


class ScoresInValidation(ScoresOnFirst, Validates):
    on_validation_epoch_end = ScoresOnFirst.score


class ScoresAtEndOfEpoch(ScoresOnFirst):
    on_train_epoch_end = ScoresOnFirst.score


@program(Setting.FIRST_IS_SLOWER)
def checkpoints_on_a_slow_line_hold_the_weights_that_were_scored(folder):
    ways = [(ScoresInValidation, "own", "consensus"), (ScoresInValidation, "own", "fast")]
    ways += [(ScoresAtEndOfEpoch, "own", "consensus"), (ScoresAtEndOfEpoch, "equal", "consensus")]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AVERAGE_SECONDS, lambda *_: 60.0)
        for number, (model, *settings) in enumerate(ways):
            saver = pl.callbacks.ModelCheckpoint(folder / str(number), monitor="score", save_top_k=-1)
            model().fit(*settings, max_epochs=3, callbacks=[saver], enable_checkpointing=True)
            saved = [torch.load(path)["state_dict"]["w"].sum().item() for path in saver.best_k_models]
            expect(saved, pytest.approx([score.item() for score in saver.best_k_models.values()], rel=1e-6))
            expect(len(saved), 3)


@program(Setting.FIRST_IS_SLOWER)
def program_saves_the_validated_model_itself_on_a_slow_line(folder):
    def keep(module):
        module.found.append(module.trainer.strategy.broadcast(module.w.sum().item()))
        module.trainer.save_checkpoint(folder / f"{type(module).__name__} {module.current_epoch}.ckpt")

    class InHook(ScoresOnFirst):
        def on_train_epoch_end(self):
            self.found.append(self.trainer.strategy.broadcast(self.w.sum().item()))
            self.trainer.save_checkpoint(folder / f"InHook {self.current_epoch}.ckpt")

    class ByFunction(ScoresOnFirst, Validates):
        def on_validation_end(self):
            keep(self)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AVERAGE_SECONDS, lambda *_: 60.0)
        for kind in (InHook, ByFunction):
            scores = kind().fit(max_epochs=3).found
            files = [folder / f"{kind.__name__} {epoch}.ckpt" for epoch in range(3)]
            expect([torch.load(file)["state_dict"]["w"].sum().item() for file in files], scores)


class SwapsWeights(Classifier):
    """Validates with other weights, as users do who keep a moving average by hand, and keeps a threshold of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("threshold", torch.zeros(1))

    def on_validation_start(self) -> None:
        self.kept = copy.deepcopy(self.model.state_dict())
        self.model.requires_grad_(False).weight.fill_(0.5)
        self.model.requires_grad_(True)

    def on_validation_end(self) -> None:
        self.model.load_state_dict(self.kept)
        self.threshold.fill_(0.7)

    def on_train_epoch_start(self) -> None:
        if self.current_epoch:
            assert torch.equal(self.model.weight, self.kept["weight"])
            assert self.threshold.item() > 0.6


@program(Setting.SCRIPT)
def validation_with_other_weights_by_hand(folder: Path) -> None:
    trainer(max_epochs=2, num_sanity_val_steps=0).fit(SwapsWeights(), images(), images(16))


@program(Setting.ROUNDS)
def early_stopping_on_one_worker_stops_both_in_the_same_epoch(folder):
    """Worker 1 wants to stop after the second epoch, and worker 0 never."""
    workers = fit_in_rounds(modules.Plateau, max_epochs=6, callbacks=[pl.callbacks.EarlyStopping("mine", patience=1)])
    expect([(worker["epochs"], worker["swaps"]) for worker in workers], [(2, 12)] * 2)
