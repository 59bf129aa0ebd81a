"""The strategy trains any LightningModule: one gossip a stepped batch, of what the optimizers hold and nothing else."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.plugins import MixedPrecision

from lightning_decgan.strategy import DecentralizedGossipStrategy
from tests.distributed import users_modules as users
from tests.distributed.models import UsersGAN, make_trainer
from tests.distributed.workers import Outcomes, run_cases, run_workers

pytestmark = pytest.mark.processes

ONE_LINEAR_BYTES = 4 * (4 * 3 + 3)


@dataclass
class Case:
    """A module, its Trainer, and what must come of it on each of two workers.

    Attributes:
        swaps: gossips expected, one swap each with the only neighbour.
        message_bytes: size of a message, all gossips of the run having the same.
        still: parameters that must not change, by prefix of their names.
    """

    make: Callable[[], Any]
    swaps: int
    message_bytes: int
    trainer: dict[str, Any] = field(default_factory=dict)
    callbacks: Callable[[], list] = list
    still: tuple[str, ...] = ("nothing",)


CASES = {
    "automatic, one optimizer": Case(users.Regression, 6, ONE_LINEAR_BYTES),
    "accumulate_grad_batches=3, of 7 batches": Case(
        users.SevenBatches, 3, ONE_LINEAR_BYTES, trainer={"accumulate_grad_batches": 3}
    ),
    "gradient clipping": Case(users.Regression, 6, ONE_LINEAR_BYTES, trainer={"gradient_clip_val": 0.1}),
    "LBFGS": Case(users.WithLBFGS, 6, ONE_LINEAR_BYTES),
    "manual, three optimizers": Case(users.ThreeOptimizers, 6, 4 * (4 * 5 + 5 + 5 * 3 + 3 + 3)),
    "a GAN with n_critic": Case(
        # A Wasserstein critic's last bias cancels out of its loss; the EMA copy is in no optimizer.
        lambda: UsersGAN(n_critic=3), 16, 4 * (4 * 24 + 24 + 2 * 24 + 24 * 16 + 16 + 16 * 24 + 24 + 24 + 1),
        trainer={"limit_train_batches": 16, "limit_val_batches": 0}, still=("discriminator.2.bias",),
    ),
    "accumulation in a manual module": Case(users.AccumulatesItself, 6, ONE_LINEAR_BYTES),
    "frozen parameters": Case(users.FrozenBackbone, 6, 4 * (50 * 3 + 3), still=("backbone",)),
    "one parameter under two names": Case(users.Tied, 6, 4 * (4 * 4 + 4 + 4)),
    "a weight and its transpose": Case(users.Transposed, 6, 4 * (4 * 4 + 4 + 4)),
    "unused parameters": Case(users.Unused, 6, ONE_LINEAR_BYTES + 4 * 7, still=("spare",)),
    # 3 bfloat16 in 6 bytes, 15 float64 in 120, 15 float32 in 60; each dtype begins at a multiple of 64.
    "float64, float32 and bfloat16": Case(users.ThreeDtypes, 6, 64 + 128 + 60),
    "BatchNorm": Case(users.BatchNorm, 6, 4 * (4 * 5 + 5 + 10 + 5 * 3 + 3)),
    "old spectral_norm": Case(users.OldSpectralNorm, 6, 4 * (4 * 5 + 5 + 5 * 3 + 3)),
    "parametrizations": Case(users.Parametrized, 6, 4 * (4 * 5 + 5 + 3 + 5 * 3 + 3)),
    "bf16-mixed": Case(users.Regression, 6, ONE_LINEAR_BYTES, trainer={"precision": "bf16-mixed"}),
    "a loss scaler that skips steps": Case(
        users.Regression, 6, ONE_LINEAR_BYTES,
        trainer={"plugins": MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**18))},
    ),
    "torch.compile": Case(users.compiled, 6, ONE_LINEAR_BYTES),
    "one worker steps no optimizer in some batches": Case(users.SometimesIdle, 6, ONE_LINEAR_BYTES),
}  # fmt: skip


def _fit(name: str) -> dict[str, Any]:
    case = (CASES | MORE_CASES)[name]
    seed_everything(1, verbose=False)
    model = case.make()
    strategy = DecentralizedGossipStrategy(overlap=False, evaluate="local")
    trainer = make_trainer(strategy, 2, **({"max_epochs": 1, "callbacks": case.callbacks()} | case.trainer))
    start = {
        name.removeprefix("_orig_mod."): p.detach().clone()  # what torch.compile puts round a module
        for name, p in model.named_parameters(remove_duplicate=False)
    }
    trainer.fit(model)
    module = users.own_module(trainer)
    now = {name: p.detach().clone() for name, p in module.named_parameters(remove_duplicate=False)}
    held = {id(p) for optimizer in trainer.optimizers for group in optimizer.param_groups for p in group["params"]}
    report = strategy.last_report
    return {
        "still": [name for name, value in now.items() if torch.equal(value, start[name])],
        "gossiped": [name for name, p in module.named_parameters(remove_duplicate=False) if id(p) in held],
        "parameters": now,
        "buffers": {name: b.clone() for name, b in module.named_buffers()},
        "steps": strategy.totals.steps,
        "swaps": strategy.totals.swaps,
        "bytes_sent": strategy.totals.bytes_sent,
        "last_step": None if report is None else report.step,
        "learning_rates": [group["lr"] for optimizer in trainer.optimizers for group in optimizer.param_groups],
        "epochs": trainer.current_epoch,
        "closures": getattr(module, "closures", 0),
    }


@pytest.fixture(scope="module")
def fitted() -> Outcomes:
    """One pair of processes goes through everything."""
    cases: dict[str, tuple] = {name: (_fit, name) for name in (*CASES, *MORE_CASES)}
    return run_cases(
        2, cases | {"broadcast": (_broadcast,), "NaN": (_fit_with_nan,), "frozen, but held": (_hold_frozen,)}
    )


@pytest.mark.parametrize("name", CASES)
def test_every_stepped_batch_gossips_once_and_only_what_the_optimizers_hold(fitted: Outcomes, name: str) -> None:
    case, workers = CASES[name], fitted[name]
    for worker in workers:
        assert worker["still"] == [n for n in worker["parameters"] if n.startswith(case.still)]
        assert worker["steps"] == worker["swaps"] == worker["last_step"] == case.swaps
        assert worker["bytes_sent"] == case.swaps * case.message_bytes
    # Two workers in exact order mix to the mean of both: what gossips agrees after every batch, though the data differ.
    for parameter in workers[0]["gossiped"]:
        tolerance = 1e-2 if workers[0]["parameters"][parameter].dtype == torch.bfloat16 else 1e-6
        torch.testing.assert_close(
            workers[0]["parameters"][parameter], workers[1]["parameters"][parameter], rtol=0, atol=tolerance
        )


MORE_CASES = {
    "a callback unfreezes": Case(
        users.FrozenBackbone, 0, 0, trainer={"max_epochs": 4}, callbacks=lambda: [users.Unfreeze()]
    ),
    "ema": Case(UsersGAN, 0, 0, trainer={"limit_val_batches": 0}),
    "step schedule": Case(users.Schedules, 0, 0),
    "epoch schedule": Case(users.EpochSchedule, 0, 0, trainer={"max_epochs": 2}),
    "plateau": Case(users.Plateau, 0, 0, trainer={"max_epochs": 3}),
    "early stopping": Case(
        users.Plateau, 0, 0, trainer={"max_epochs": 6}, callbacks=lambda: [users.stop_early()]
    ),
}  # fmt: skip


def test_a_closure_is_called_several_times_and_gossips_once(fitted: Outcomes) -> None:
    for worker in fitted["LBFGS"]:
        assert worker["closures"] > 2 * worker["swaps"]


def test_parameters_that_a_callback_hands_to_the_optimizer_gossip_from_then_on(fitted: Outcomes) -> None:
    head, whole = 4 * (50 * 3 + 3), 4 * (50 * 3 + 3 + 50 * 4 + 50)
    workers = fitted["a callback unfreezes"]
    for worker in workers:
        assert worker["still"] == []
        assert worker["swaps"] == 24
        assert worker["bytes_sent"] == 12 * head + 12 * whole
    for name in ("backbone.weight", "net.weight"):
        torch.testing.assert_close(workers[0]["parameters"][name], workers[1]["parameters"][name], rtol=0, atol=1e-6)


def test_ema_copies_and_buffers_stay_local(fitted: Outcomes) -> None:
    first, second = fitted["ema"]
    assert not any(name.startswith("ema.") for name in first["gossiped"])
    assert not torch.equal(first["buffers"]["generator.1.running_mean"], second["buffers"]["generator.1.running_mean"])
    # Its input, the generator, agrees after every batch; what the copy averages was taken before the gossip.
    assert not torch.equal(first["parameters"]["ema.0.weight"], second["parameters"]["ema.0.weight"])


def test_schedules_run_per_step_per_epoch_and_on_a_workers_own_metric(fitted: Outcomes) -> None:
    for worker in fitted["step schedule"]:
        assert worker["learning_rates"] == pytest.approx([0.1 * 0.9**6])
    for worker in fitted["epoch schedule"]:
        assert worker["learning_rates"] == pytest.approx([0.1 * 0.5**2])
    first, second = fitted["plateau"]
    assert first["learning_rates"] == pytest.approx([0.1])
    assert second["learning_rates"] == pytest.approx([0.1 * 0.1**2])


def test_early_stopping_on_one_worker_stops_both_in_the_same_epoch(fitted: Outcomes) -> None:
    assert [(worker["epochs"], worker["swaps"]) for worker in fitted["early stopping"]] == [(2, 12)] * 2


def _until_none() -> str:
    seed_everything(1, verbose=False)
    strategy = DecentralizedGossipStrategy(timeout=timedelta(hours=1))
    try:
        make_trainer(strategy, 2, max_epochs=1).fit(users.SometimesNone())
    except BaseException as error:
        return f"{type(error).__name__}: {error}"
    return "no error"


def test_an_error_on_one_worker_ends_all_and_is_told_once() -> None:
    """Lightning forbids `None` from an automatic training_step among several workers."""
    first, second = run_workers(2, _until_none)
    assert first.startswith("WorkerFailed: worker 1 has failed:\n\nTraceback")
    assert "returning None in distributed training is not supported" in first
    assert "returning None in distributed training is not supported" in second


def _fit_alone() -> list[int]:
    model = users.Regression()
    trainer = make_trainer("decentralized_gossip", 1, max_epochs=1)
    trainer.fit(model)
    return [trainer.strategy.totals.steps, trainer.strategy.totals.swaps]


def test_a_worker_alone_trains_and_gossips_with_nobody() -> None:
    assert run_workers(1, _fit_alone) == [[12, 0]]


def _prune() -> list[float]:
    model, strategy = users.Pruned(), DecentralizedGossipStrategy(buffers="average", evaluate="local")
    make_trainer(strategy, 2, max_epochs=1).fit(model)
    return model.net.weight_mask.sum(1).tolist()


def test_pruning_masks_do_not_gossip_with_other_buffers() -> None:
    assert run_workers(2, _prune) == [[0.0, 4.0, 4.0], [4.0, 0.0, 4.0]]


def _fit_with_nan() -> str:
    seed_everything(1)
    model = users.Regression()
    with torch.no_grad():
        model.net.bias[1] = float("nan")
    try:
        make_trainer("decentralized_gossip", 2, max_epochs=1).fit(model)
    except ValueError as error:
        return str(error)
    return "no error"


def test_weights_that_are_not_finite_are_refused_with_their_name(fitted: Outcomes) -> None:
    for message in fitted["NaN"]:
        assert message == "parameter 'net.bias' must be finite before training, found 1 values that are not"


def _hold_frozen() -> list[str]:
    """The optimizer gets all parameters, also those of a large network that nobody trains."""
    model = users.Regression()
    model.judge = torch.nn.Linear(600, 600).requires_grad_(False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        make_trainer("decentralized_gossip", 2, max_epochs=1, limit_train_batches=1, limit_val_batches=0).fit(model)
    return [text for each in caught if "frozen" in (text := str(each.message))]


def test_the_user_hears_that_frozen_parameters_of_an_optimizer_are_sent(fitted: Outcomes) -> None:
    (text,), others = fitted["frozen, but held"]
    assert text.startswith("the optimizers hold 1.4 MB of frozen parameters")
    assert others == []


@dataclass
class _Anything:
    value: int


def _broadcast() -> dict[str, Any]:
    seed_everything(1)
    trainer = make_trainer("decentralized_gossip", 2, max_epochs=1, limit_train_batches=1, limit_val_batches=0)
    trainer.fit(users.Regression())
    strategy, rank = trainer.strategy, trainer.global_rank
    mine = rank == 0
    found = {
        "none": strategy.broadcast(None if mine else 1),
        "text": strategy.broadcast("from zero" if mine else "from one"),
        "tensor": strategy.broadcast(torch.arange(3.0) if mine else torch.zeros(7)),
        "dict": strategy.broadcast({"a": [1, (2.5, True)], "b": torch.ones(2)} if mine else None),
        "from one": strategy.broadcast(f"of {rank}", src=1),
    }
    path = strategy.broadcast(Path("/somewhere/zero") if mine else Path("/elsewhere"))
    found["path"] = [type(path).__name__, str(path)]
    found["object"] = strategy.broadcast(_Anything(3) if mine else None).value
    return found


def test_broadcast_sends_whatever_can_be_pickled(fitted: Outcomes) -> None:
    workers = fitted["broadcast"]
    for worker in workers:
        assert worker["none"] is None
        assert worker["text"] == "from zero"
        assert torch.equal(worker["tensor"], torch.arange(3.0))
        assert worker["dict"]["a"] == [1, (2.5, True)]
        assert torch.equal(worker["dict"]["b"], torch.ones(2))
        assert worker["from one"] == "of 1"
        assert worker["path"] == ["PosixPath", "/somewhere/zero"]
        assert worker["object"] == 3
