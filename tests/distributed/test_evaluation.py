"""Evaluation looks at the average of all workers and leaves no trace; after fit the model is that average."""

from __future__ import annotations

import os
import traceback
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import Tensor
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

from lightning_decgan.callbacks import FidelityCallback, OwnRandomNumbers
from lightning_decgan.metrics import ClassifierFeatures, network_digest
from lightning_decgan.peers.protocols import averages
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.strategy import DecentralizedGossipStrategy
from tests.distributed.models import UsersGAN, make_trainer
from tests.distributed.workers import Outcomes, run_cases
from tests.programs import modules as users

pytestmark = pytest.mark.processes


class Watch(Callback):
    """Copies the module's state before, within and after the last validation."""

    def __init__(self) -> None:
        self.states: dict[str, dict[str, Tensor]] = {}

    def _note(self, moment: str, module: LightningModule) -> None:
        self.states[moment] = {name: value.detach().clone() for name, value in module.state_dict().items()}

    def on_train_batch_end(self, trainer: Trainer, module: LightningModule, *_: Any) -> None:
        self._note("before", module)

    def on_validation_epoch_start(self, trainer: Trainer, module: LightningModule) -> None:
        self._note("first", module)

    def on_validation_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        self._note("last", module)

    def on_train_epoch_end(self, trainer: Trainer, module: LightningModule) -> None:
        with trainer.strategy.engine.consensus.own_values():  # the hook itself may get the average again
            self._note("after", module)

    def on_train_end(self, trainer: Trainer, module: LightningModule) -> None:
        self._note("end of fit", module)


def _watch(evaluate: str) -> dict[str, Any]:
    seed_everything(1)
    watch, model = Watch(), UsersGAN()
    model.double_weight = torch.nn.Parameter(torch.zeros(3, dtype=torch.float64))  # another dtype, in no optimizer
    strategy = DecentralizedGossipStrategy(evaluate=evaluate)  # type: ignore[arg-type]
    trainer = make_trainer(strategy, 3, max_epochs=1, limit_train_batches=6, callbacks=[watch])
    trainer.fit(model)
    return {
        "states": watch.states,
        "after fit": {name: value.clone() for name, value in model.state_dict().items()},
        "distance": strategy.consensus_distance,
        "relative": strategy.relative_consensus_distance,
        "parameters": [name for name, _ in model.named_parameters()],
    }


class LogsMuch(users.Regression):
    """Worker i has seen i + 1 samples, of value i."""

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        value = torch.tensor(float(self.global_rank))
        self.log("mean", value, sync_dist=True, batch_size=self.global_rank + 1)
        for name in ("sum", "max", "min"):
            self.log(name, value + 1, sync_dist=True, reduce_fx=name)
        self.log("own", value, sync_dist=False)


def _log_much() -> dict[str, Any]:
    trainer, gather, calls = make_trainer("decentralized_gossip", 3, limit_val_batches=1), Collectives.gather, []

    def count(self: Collectives, *args: Any) -> Any:
        calls.append(args[0].startswith("self.log"))
        return gather(self, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Collectives, "gather", count)
        (found,) = trainer.validate(LogsMuch(), verbose=False)
    return {"found": {name: float(value) for name, value in found.items()}, "meetings": sum(calls)}


class Sees(users.Regression):
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.seen = [*getattr(self, "seen", []), *batch.tolist()]


def _draw_samples() -> list[int]:
    """What a worker is evaluated on when a sampler of the user's draws the order, with random numbers of its own."""
    trainer, model = make_trainer("decentralized_gossip", 3, max_epochs=1, limit_train_batches=2), Sees()
    samples = DataLoader(range(30), batch_size=2, sampler=SubsetRandomSampler(range(30)))
    trainer.fit(model, model.train_dataloader(), samples)
    return model.seen


class LogsSteps(users.Regression):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        rank = torch.tensor(float(self.global_rank))
        self.log("rank", rank, on_step=True, on_epoch=True, sync_dist=True)
        self.log("judged", rank, sync_dist=True)
        return super().training_step(batch, batch_idx)


class Judge(Callback):
    monitor = "judged"


def _log_steps() -> dict[str, float]:
    trainer = make_trainer("decentralized_gossip", 3, max_steps=4, limit_val_batches=0, callbacks=[Judge()])
    gather, calls = Collectives.gather, []

    def count(self: Collectives, *args: Any) -> Any:
        calls.append(any(frame.name == "training_step" for frame in traceback.extract_stack()))
        return gather(self, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Collectives, "gather", count)
        trainer.fit(LogsSteps())
    found = {name: float(value) for name, value in trainer.callback_metrics.items()}
    return found | {"meetings": sum(calls)}


class Judged(users.Regression):
    """With a frozen network, and one that follows another outside of the optimizers."""

    def __init__(self) -> None:
        super().__init__()
        self.judge, self.slow = (torch.nn.Linear(600, 600).requires_grad_(False) for _ in range(2))

    def on_train_batch_end(self, *_: Any) -> None:
        self.slow.weight.data.fill_(self.global_rank)


def _average_judged() -> dict[str, Any]:
    """How many numbers each evaluation averages, and the slow network after fit."""
    average, sizes = averages.average, []

    def count(collectives: Collectives, tensors: Any, counted: int, *others: Any, **more: Any) -> Any:
        sizes.extend([(sum(tensor.numel() for tensor in tensors), counted)] * bool(tensors))
        return average(collectives, tensors, counted, *others, **more)

    model = Judged()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("lightning_decgan.gossip.averaging.consensus.average", count)
        make_trainer("decentralized_gossip", 3, max_epochs=2, limit_train_batches=2).fit(model)
    return {"sizes": sizes, "slow": float(model.slow.weight.mean()), "trained": sum(p.numel() for p in _trained(model))}


def _trained(model: LightningModule) -> list[Tensor]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def _validate_or_not() -> dict[str, Any]:
    """By the number of batches in a validation: the trained weights."""
    found = {}
    for batches in (0, 1):
        seed_everything(1)
        model = users.Regression()
        limits = {"limit_train_batches": 4, "val_check_interval": 2, "limit_val_batches": batches}
        make_trainer("decentralized_gossip", 3, max_epochs=2, **limits).fit(model)
        found[batches] = parameters_to_vector(model.parameters()).detach()
    return found


@pytest.fixture(scope="module")
def three() -> Outcomes:
    cases: dict[str, tuple] = {evaluate: (_watch, evaluate) for evaluate in ("consensus", "local")}
    cases["validated"] = (_validate_or_not,)
    return run_cases(
        3,
        cases
        | {"logged": (_log_much,), "drawn": (_draw_samples,), "judged": (_average_judged,), "steps": (_log_steps,)},
    )


def test_workers_meet_for_a_value_of_a_step_only_if_it_is_monitored(three: Outcomes) -> None:
    for worker in three["steps"]:
        assert worker == {"rank": 1.0, "rank_step": 1.0, "rank_epoch": 1.0, "judged": 1.0, "meetings": 4}


def test_validations_leave_the_training_as_it_is(three: Outcomes) -> None:
    for worker in three["validated"]:
        assert torch.equal(worker[0], worker[1])


def test_a_frozen_network_does_not_travel(three: Outcomes) -> None:
    for worker in three["judged"]:
        assert set(worker["sizes"]) == {(worker["trained"] + 600 * 600, 3)}
        assert worker["slow"] == pytest.approx(1.0)


def test_each_sample_of_a_random_sampler_is_evaluated_once(three: Outcomes) -> None:
    assert sorted(sample for seen in three["drawn"] for sample in seen) == list(range(30))


def test_workers_meet_once_for_all_logged_values(three: Outcomes) -> None:
    for rank, worker in enumerate(three["logged"]):
        expected = {"mean": (0 * 1 + 1 * 2 + 2 * 3) / 6, "sum": 6.0, "max": 3.0, "min": 1.0, "own": float(rank)}
        assert worker["found"] == pytest.approx(expected)
        assert worker["meetings"] == 1


def test_validation_sees_the_average_bit_for_bit_and_every_worker_gets_its_own_model_back(three: Outcomes) -> None:
    workers = three["consensus"]
    before = [worker["states"]["before"] for worker in workers]
    away = size = 0.0
    for name, own in before[0].items():
        values = torch.stack([state[name].double() for state in before])
        mean = own.double() if name.endswith(("._u", "._v")) else values.sum(dim=0) / 3
        for worker, state in zip(workers, before, strict=True):
            seen = worker["states"]["first"][name]
            assert torch.equal(seen, mean.to(own.dtype) if own.is_floating_point() else state[name]), name
            assert torch.equal(worker["states"]["last"][name], seen), name
            assert torch.equal(worker["states"]["after"][name], state[name]), name
            assert torch.equal(worker["after fit"][name], seen), "fit ends with the average in the model"
        if name in workers[0]["parameters"]:
            away += float((values - mean).square().sum())
            size += float(mean.square().sum())
    assert away > 0, "the workers' models differ"
    for worker in workers:
        assert worker["distance"] == pytest.approx((away / 3) ** 0.5, rel=1e-6)
        assert worker["relative"] == pytest.approx((away / 3) ** 0.5 / size**0.5, rel=1e-6)


def test_local_evaluation_looks_at_each_workers_own_model_and_so_does_the_code_after_fit(three: Outcomes) -> None:
    workers = three["local"]
    for worker in workers:
        assert worker["distance"] is None
        for state in (*(worker["states"][moment] for moment in ("first", "last", "end of fit")), worker["after fit"]):
            for name, value in worker["states"]["before"].items():
                assert torch.equal(state[name], value), name
    name = "generator.0.weight"
    assert not torch.equal(workers[0]["after fit"][name], workers[1]["after fit"][name])


class Evaluated(users.BatchNorm):
    """Notes what evaluation sees."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[Tensor] = []

    def _note(self) -> None:
        self.seen.append(torch.cat([value.double().flatten() for value in self.state_dict().values()]))

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self._note()
        self.log("loss", self.loss(batch), sync_dist=True)

    def test_step(self, batch: Any, batch_idx: int) -> None:
        self.validation_step(batch, batch_idx)

    def predict_step(self, batch: Any, batch_idx: int) -> Tensor:
        self._note()
        return self(batch[0])


def _evaluate_after_fit(evaluate: str) -> dict[str, Any]:
    seed_everything(1)
    model = Evaluated()
    trainer = make_trainer(DecentralizedGossipStrategy(evaluate=evaluate), 2, max_epochs=1)  # type: ignore[arg-type]
    trainer.fit(model, val_dataloaders=[])
    trained = torch.cat([value.double().flatten() for value in model.state_dict().values()])
    loader = model.val_dataloader()
    (validated,) = trainer.validate(model, loader, verbose=False)
    (tested,) = trainer.test(model, loader, verbose=False)
    predicted = trainer.predict(model, loader)
    assert predicted is not None
    with torch.no_grad():
        whole = float(
            torch.nn.functional.mse_loss(model.eval()(users.pairs(16).tensors[0]), users.pairs(16).tensors[1])
        )
    return {
        "trained": trained,
        "seen": model.seen,
        "losses": [validated["loss"], tested["loss"]],
        "predicted": torch.cat(predicted),  # type: ignore[arg-type]
        "expected": whole,
    }


def _evaluate_without_fit() -> Tensor:
    seed_everything(1 + int(os.environ["RANK"]), verbose=False)
    model = Evaluated()
    make_trainer("decentralized_gossip", 2).test(model, model.val_dataloader(), verbose=False)
    return model.seen[0]


class Noisy(users.Regression):
    def test_step(self, batch: Any, batch_idx: int) -> None:
        self.noise = torch.rand(())


def _test_with_noise() -> list[float]:
    """What a worker draws in a test, and what its script draws next."""
    seed_everything(1, verbose=False)
    model = Noisy()
    make_trainer("decentralized_gossip", 2, callbacks=[OwnRandomNumbers()]).test(
        model, model.val_dataloader(), verbose=False
    )
    return [float(model.noise), float(torch.rand(()))]


def _fit_thrice() -> list[dict[str, Any]]:
    """The same Trainer goes on; then another Trainer trains the same model."""
    seed_everything(1)
    model = users.Regression()
    strategy = DecentralizedGossipStrategy(overlap=True)
    trainer = make_trainer(strategy, 2, max_epochs=1)
    found = []

    def note(used: Any) -> None:
        found.append({"weight": model.net.weight.detach().clone(), "swaps": used.totals.swaps})

    trainer.fit(model)
    note(strategy)
    trainer.fit_loop.max_epochs = 3
    trainer.fit(model)
    note(strategy)
    other = DecentralizedGossipStrategy(topology="complete", overlap=False)
    make_trainer(other, 2, max_epochs=1).fit(model)
    note(other)
    return found


def _singular_value(model_class: str) -> float:
    seed_everything(1, verbose=False)
    model = getattr(users, model_class)()
    make_trainer("decentralized_gossip", 2, max_epochs=3, limit_val_batches=0).fit(model)
    with torch.no_grad():
        model.eval()(torch.zeros(1, users.INPUTS))  # recomputes the normalized weight without a power iteration
        return float(torch.linalg.matrix_norm(model.net[0].weight, ord=2))


def _go_on_with_the_model(folder: str) -> dict[str, Tensor]:
    """Save other weights than those that were trained, and test another model."""
    trainer, model, path = (
        make_trainer("decentralized_gossip", 2, max_epochs=1),
        users.Regression(),
        f"{folder}/own.ckpt",
    )
    trainer.fit(model)
    weight = next(model.parameters())
    torch.nn.init.ones_(weight)
    trainer.save_checkpoint(path)
    trainer.validate(UsersGAN(), verbose=False)
    return {"model": weight.detach(), "file": next(iter(torch.load(path)["state_dict"].values()))}


class Draws(LightningModule):
    """Noise."""

    def sample(self, count: int) -> Tensor:
        return torch.randn(count, 1, 8, 8).clamp(-1, 1)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        """The callback scores."""


def _score_with_own_classifier() -> tuple[dict[str, float] | None, str]:
    seed_everything(int(os.environ["RANK"]), verbose=False)
    classifier = ClassifierFeatures(channels=1, image_size=8, num_classes=10)
    scores = FidelityCallback(classifier, samples=40, kernel_subset_size=16)
    images = DataLoader(TensorDataset(torch.rand(64, 1, 8, 8) * 2 - 1), batch_size=8)
    make_trainer("decentralized_gossip", 2, callbacks=[scores]).validate(Draws(), images, verbose=False)
    return scores.scores, network_digest(scores.fidelity.network)


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Outcomes:
    cases: dict[str, tuple] = {evaluate: (_evaluate_after_fit, evaluate) for evaluate in ("consensus", "local")}
    cases |= {name: (_singular_value, name) for name in ("OldSpectralNorm", "Parametrized")}
    cases["go on"] = (_go_on_with_the_model, str(tmp_path_factory.mktemp("own")))
    cases |= {"classifier": (_score_with_own_classifier,), "without fit": (_evaluate_without_fit,)}
    cases["noise"] = (_test_with_noise,)
    return run_cases(2, cases | {"thrice": (_fit_thrice,)})


def test_all_workers_score_with_one_classifier_if_each_has_trained_its_own(two: Outcomes) -> None:
    first, second = two["classifier"]
    assert first == second


def test_validate_test_and_predict_after_fit_use_the_trained_average(two: Outcomes) -> None:
    for worker in two["consensus"]:
        assert torch.equal(worker["trained"], two["consensus"][0]["trained"])
        assert len(worker["seen"]) == 6
        assert all(torch.equal(seen, worker["trained"]) for seen in worker["seen"])
        assert worker["losses"] == pytest.approx([worker["expected"]] * 2, rel=1e-5)
        assert worker["predicted"].shape == (8, 3), "each worker predicts its own shard"


def test_after_a_fit_the_model_belongs_to_the_user(two: Outcomes) -> None:
    for worker in two["go on"]:
        assert worker["model"].eq(1).all()
        assert worker["file"].eq(1).all()


def test_with_local_evaluation_each_worker_tests_the_model_it_trained(two: Outcomes) -> None:
    first, second = two["local"]
    assert not torch.equal(first["trained"], second["trained"])
    for worker in (first, second):
        assert all(torch.equal(seen, worker["trained"]) for seen in worker["seen"])


def test_evaluation_without_training_starts_from_worker_zero(two: Outcomes) -> None:
    assert torch.equal(*two["without fit"])


def test_each_worker_can_test_with_its_own_noise_and_the_script_goes_on_alike(two: Outcomes) -> None:
    (first, after_first), (second, after_second) = two["noise"]
    assert first != second
    assert after_first == after_second


def test_a_second_fit_goes_on_with_the_same_trainer_and_with_another(two: Outcomes) -> None:
    first, second = two["thrice"]
    # Overlapped, the last exchange is still in flight when fit ends; the next fit starts from the average anyway.
    assert [fit["swaps"] for fit in first] == [5, 11, 6]
    for mine, its in zip(first, second, strict=True):
        assert torch.equal(mine["weight"], its["weight"]), "fit ends with the average"
    assert not torch.equal(first[0]["weight"], first[1]["weight"])
    assert not torch.equal(first[1]["weight"], first[2]["weight"])


@pytest.mark.parametrize("model_class", ["OldSpectralNorm", "Parametrized"])
def test_the_average_of_spectrally_normalized_layers_is_normalized(two: Outcomes, model_class: str) -> None:
    first, second = two[model_class]
    assert first == second == pytest.approx(1.0, abs=0.05)
