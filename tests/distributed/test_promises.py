"""What the strategy promises of a GAN's training: who talks to whom, what moves, and what is repeated."""

from __future__ import annotations

import collections
import functools
import os
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import SLURMEnvironment
from torch.utils.data import DataLoader, IterableDataset

from lightning_decgan import DecentralizedGANModule
from lightning_decgan.data import DigitsDataModule
from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator
from lightning_decgan.gossip.compression import BFloat16
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.strategy import DecentralizedGossipStrategy
from tests.distributed.models import UsersGAN, make_trainer, real_images
from tests.distributed.workers import Outcomes, run_cases

pytestmark = pytest.mark.processes

BATCHES = 40
COLLECTIVES = [
    "all_gather", "all_gather_coalesced", "all_gather_into_tensor", "all_gather_object", "all_reduce",
    "all_reduce_coalesced", "all_to_all", "all_to_all_single", "barrier", "broadcast", "broadcast_object_list",
    "gather", "gather_object", "irecv", "isend", "monitored_barrier", "recv", "reduce", "reduce_scatter",
    "reduce_scatter_tensor", "scatter", "scatter_object_list", "send",
]  # fmt: skip


class CountCalls(Callback):
    """Counts calls of torch.distributed between the first batch's start and the last batch's end."""

    def __init__(self) -> None:
        self.counts: collections.Counter[str] = collections.Counter()
        self.training = False
        for name in COLLECTIVES:
            original = getattr(dist, name)

            @functools.wraps(original)
            def counted(*args: Any, _name: str = name, _original: Any = original, **kwargs: Any) -> Any:
                self.counts[_name] += self.training
                return _original(*args, **kwargs)

            for module in (dist, dist.distributed_c10d):
                setattr(module, name, counted)
        gather = Collectives.gather

        def counted_gather(*args: Any) -> Any:
            self.counts["gather of all workers"] += self.training
            return gather(*args)

        Collectives.gather = counted_gather

    def on_train_batch_start(self, *_: Any) -> None:
        self.training = True

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        self.training = trainer.global_step < trainer.max_steps


def count(strategy: str | dict[str, Any]) -> dict[str, int]:
    """Collectives and swaps in 40 batches, over several epochs, without an evaluation."""
    seed_everything(1, verbose=False)
    counter = CountCalls()
    chosen: Any = strategy if isinstance(strategy, str) else DecentralizedGossipStrategy(**strategy)
    trainer = make_trainer(chosen, 4, max_epochs=-1, max_steps=2 * BATCHES, limit_val_batches=0, callbacks=[counter])
    trainer.fit(UsersGAN(penalty=False, toggle=False))
    totals = getattr(trainer.strategy, "totals", None)
    return {name: calls for name, calls in counter.counts.items() if calls} | {"swaps": totals.swaps if totals else 0}


class DrawsRandomNumbers(Callback):
    """As an evaluation of a GAN does, for its latents."""

    def on_validation_batch_end(self, *_: Any) -> None:
        torch.rand(3)


def fit(settings: dict[str, Any], validations: int = 0) -> dict[str, Any]:
    """An epoch of 8 batches, and what this worker has then."""
    seed_everything(1, verbose=False)
    model = UsersGAN()
    start = {name: p.detach().clone() for name, p in model.named_parameters()}
    addresses = {name: p.data_ptr() for name, p in model.named_parameters()}
    strategy = DecentralizedGossipStrategy(**{"topology": "ring", "evaluate": "local"} | settings)
    interval = 8 // (validations + 1)
    trainer = make_trainer(
        strategy, 4, max_epochs=1, val_check_interval=interval, limit_val_batches=1 if validations else 0,
        callbacks=[DrawsRandomNumbers()],
    )  # fmt: skip
    trainer.fit(model)
    now = dict(model.named_parameters())
    return {
        "still": [name for name in start if torch.equal(start[name], now[name])],
        "moved": [name for name in addresses if addresses[name] != now[name].data_ptr()],
        "parameters": {name: p.detach().clone() for name, p in now.items()},
        "buffers": {name: b.clone() for name, b in model.named_buffers()},
        "swaps": strategy.totals.swaps,
        "noise": strategy.evaluations.state_of_training["torch"],
    }


def fit_grouped() -> torch.Tensor:
    """A GAN that is told groups of images, on machines that do not have quite the same ones."""
    data = DigitsDataModule(groups=4, image_size=16, seed=int(os.environ["RANK"]))
    networks = [build(image_size=16, width=4, num_classes=4) for build in (DCGANGenerator, DCGANDiscriminator)]
    trainer = make_trainer("decentralized_gossip", 4, max_steps=2, limit_val_batches=0)
    trainer.fit(DecentralizedGANModule(*networks), datamodule=data)
    return data.state_dict()["_centers"]


def fit_mismatched(what: str) -> str:
    """Worker 2 has another layer, or another topology."""
    model, settings = UsersGAN(), {}
    is_other = os.environ["RANK"] == "2"
    if what == "shape":
        model.extra = torch.nn.Linear(3, 5 if is_other else 4)
    elif is_other:
        settings = {"topology": "complete"}
    try:
        make_trainer(DecentralizedGossipStrategy(**settings), 4, max_epochs=1).fit(model)
    except RuntimeError as error:
        return str(error)
    return "no error"


class Uneven(IterableDataset):
    """Worker i has 3 + i batches."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.ones(3 + int(os.environ["RANK"]), 200))


class Averaged(LightningModule):
    """All workers meet for its loss at the end of each epoch."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(200, 200)

    def training_step(self, batch: torch.Tensor, batch_idx: int) -> torch.Tensor:
        loss = self.layer(batch).square().mean()
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def fit_at_own_pace() -> list[int]:
    """Worker 0 is ten times as fast as worker 1, and waits for it only in every tenth batch; swaps by epoch."""
    swaps: list[int] = []

    class Pace(Callback):
        def on_train_batch_start(self, trainer: Trainer, module: Any, batch: Any, number: int) -> None:
            time.sleep(0.005 if trainer.is_global_zero else 0.05)
            if trainer.is_global_zero and number % 10 == 9:  # or its whole epoch could pass in one stall of worker 1
                trainer.strategy.engine._parts.gossiper.wait()

        def on_train_epoch_end(self, trainer: Trainer, *_: Any) -> None:
            swaps.append(trainer.strategy.totals.swaps - sum(swaps))

    strategy = DecentralizedGossipStrategy(max_delay=None)
    trainer = make_trainer(strategy, 2, max_epochs=3, limit_val_batches=1, callbacks=[Pace()])
    trainer.fit(UsersGAN(penalty=False, toggle=False), DataLoader(real_images(960), batch_size=8))
    return swaps


def fit_uneven(settings: dict[str, Any]) -> tuple[int, list[int]]:
    """The steps, and the swaps of each epoch."""
    swaps: list[int] = []

    class Swaps(Callback):
        def on_train_epoch_start(self, trainer: Trainer, *_: Any) -> None:
            swaps.append(trainer.strategy.totals.swaps - sum(swaps))

    trainer = make_trainer(DecentralizedGossipStrategy(**settings), 4, max_epochs=10, callbacks=[Swaps()])
    trainer.fit(Averaged(), DataLoader(Uneven(), batch_size=1))
    return trainer.global_step, swaps


def fit_without_data() -> str:
    """Worker 1 has fewer samples than a batch."""
    trainer = make_trainer("decentralized_gossip", 4, max_epochs=1, use_distributed_sampler=False)
    samples = torch.ones(2 if os.environ["RANK"] == "1" else 8, 200)
    with pytest.raises(RuntimeError) as caught:
        trainer.fit(Averaged(), DataLoader(samples, batch_size=4, drop_last=True))
    return str(caught.value)


def fit_until(seconds: float, folder: str) -> tuple[int, int]:
    """The steps, and after how many of them all workers met."""
    gather, calls = Collectives.gather, []

    def count(self: Collectives, *args: Any) -> Any:
        calls.append(trainer.global_step)
        return gather(self, *args)

    saver = ModelCheckpoint(folder, train_time_interval=timedelta(seconds=seconds / 2))
    trainer = make_trainer("decentralized_gossip", 4, max_epochs=-1, max_time=timedelta(seconds=seconds),
                           limit_val_batches=0, callbacks=[saver], enable_checkpointing=True)  # fmt: skip
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Collectives, "gather", count)
        # A second for each batch, however busy this machine is: they compare their true clocks after every fifth.
        patch.setattr(
            "lightning_decgan.strategy.loop.timed_callbacks.time",
            SimpleNamespace(perf_counter=lambda: trainer.global_step),
        )
        trainer.fit(Averaged(), DataLoader(torch.ones(100_000, 200), batch_size=1))
    return trainer.global_step, len(set(calls))


class Requeue(Callback):
    """SLURM's signal that the time is over comes in the middle of a batch."""

    def __init__(self, folder: str) -> None:
        self.folder, self.saved = Path(folder), list[int]()

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, number: int) -> None:
        if number == 2:
            signal.raise_signal(signal.SIGUSR1)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, number: int) -> None:
        self.saved.append(len([*self.folder.glob("hpc_ckpt_1.ckpt")]))


def requeue(folder: str) -> list[int]:
    """After which batches the checkpoint was there."""
    callback = Requeue(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SLURM_JOB_ID", "1")
        for name, value in (("NTASKS", "4"), ("PROCID", os.environ["RANK"]), ("LOCALID", os.environ["RANK"])):
            patch.setenv(f"SLURM_{name}", value)
        patch.setenv("SLURM_NTASKS_PER_NODE", "4")
        patch.setenv("SLURM_NODEID", "0")
        trainer = make_trainer("decentralized_gossip", 4, max_epochs=1, limit_train_batches=5, limit_val_batches=0,
                               default_root_dir=folder, callbacks=[callback], plugins=[SLURMEnvironment()])  # fmt: skip
        trainer.fit(Averaged(), DataLoader(torch.ones(100, 200), batch_size=1))
    return callback.saved


class Own:
    """A compression of the user's, which is written differently in each process."""

    def __repr__(self) -> str:
        return f"<Own object at {hex(os.getpid())}>"

    def codec(self, *settings: Any) -> Any:
        return BFloat16().codec(*settings)


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> Outcomes:
    random_rounds = {"topology": "random_matching", "rounds": 2, "seed": 5}
    exact = {"topology": "complete", "overlap": False}
    return run_cases(4, {
        "ring": (fit, {}),
        "local": (fit, exact),
        "average": (fit, exact | {"buffers": "average"}),
        "every 4": (fit, {"gossip_every": 4, "overlap": False}),
        "once": (fit, random_rounds),
        "with validations": (fit, random_rounds, 3),
        "count": (count, {"topology": "ring"}),
        "count, exact order": (count, {"topology": "ring", "overlap": False}),
        "count, DDP": (count, "ddp_find_unused_parameters_true"),
        "own compression": (fit, {"compression": Own()}),
        "no data": (fit_without_data,),
        "grouped": (fit_grouped,),
        "time": (fit_until, 4.0, str(tmp_path_factory.mktemp("time"))),
        "uneven": (fit_uneven, {}),
        "requeue": (requeue, str(tmp_path_factory.mktemp("requeue"))),
        "uneven, ring": (fit_uneven, {"topology": "ring"}),
        "uneven, two rounds": (fit_uneven, {"rounds": 2}),
        "shape": (fit_mismatched, "shape"),
        "topology": (fit_mismatched, "topology"),
    })  # fmt: skip


@pytest.mark.parametrize(("case", "swaps"), [("count", 2 * (BATCHES - 1)), ("count, exact order", 2 * BATCHES)])
def test_batches_take_no_collective_and_one_swap_with_each_neighbour(outcomes: Outcomes, case: str, swaps: int) -> None:
    assert outcomes[case] == [{"swaps": swaps}] * 4  # overlapped, the last swap is still on its way


def test_the_same_count_sees_lightnings_own_broadcasts_under_ddp(outcomes: Outcomes) -> None:
    for worker in outcomes["count, DDP"]:
        assert worker["broadcast"] >= BATCHES - 1


def test_both_players_change_on_every_worker_in_their_own_storages_with_their_own_noise(outcomes: Outcomes) -> None:
    found = outcomes["ring"]
    for worker in found:
        assert worker["still"] == ["discriminator.2.bias"], "a Wasserstein critic's last bias cancels out of its loss"
        assert worker["moved"] == []
    assert len({tuple(worker["noise"].tolist()) for worker in found}) == 4
    weights = [worker["parameters"]["generator.0.weight"] for worker in found]
    assert not torch.equal(weights[0], weights[1]), "each worker keeps its own copy"


@pytest.mark.parametrize(("buffers", "equal"), [("local", False), ("average", True)])
def test_complete_gossip_in_exact_order_ends_in_agreement_also_on_buffers_if_asked(
    outcomes: Outcomes, buffers: str, equal: bool
) -> None:
    first, *others = outcomes[buffers]
    for worker in others:
        for name in ("generator.0.weight", "discriminator.2.bias"):
            torch.testing.assert_close(worker["parameters"][name], first["parameters"][name], rtol=0, atol=1e-6)
    means = [worker["buffers"]["generator.1.running_mean"] for worker in (first, *others)]
    assert torch.allclose(means[0], means[1], rtol=0, atol=1e-6) is equal


@pytest.mark.parametrize("settings", ["uneven", "uneven, ring", "uneven, two rounds"])
def test_workers_may_have_different_numbers_of_batches(outcomes: Outcomes, settings: str) -> None:
    steps, swaps = zip(*outcomes[settings], strict=True)
    assert steps == (60, 60, 60, 60), "a worker whose data has ended repeats it"
    assert min(swaps[0][2:]) >= 2, "they go on swapping in later epochs"


def test_a_worker_without_a_batch_is_an_error_on_all(outcomes: Outcomes) -> None:
    assert all("within local rank has zero length" in message for message in outcomes["no data"])


def test_a_gan_is_told_the_same_groups_of_images_on_all_workers(outcomes: Outcomes) -> None:
    first, *others = outcomes["grouped"]
    assert all(torch.equal(first, other) for other in others)


def test_a_time_limit_does_not_make_workers_meet_after_every_batch(outcomes: Outcomes) -> None:
    (steps, meetings), *others = outcomes["time"]
    assert others == [(steps, meetings)] * 3
    assert meetings <= 3 + steps // 5


def test_a_job_that_slurm_requeues_saves_between_two_batches(outcomes: Outcomes) -> None:
    assert outcomes["requeue"] == [[0, 0, 0, 1, 1]] * 4


def test_a_compression_of_ones_own_is_taken(outcomes: Outcomes) -> None:
    assert all(worker["swaps"] == 14 for worker in outcomes["own compression"])


def test_workers_of_different_speed_go_on_swapping_in_later_epochs() -> None:
    for swaps in run_cases(2, {"pace": (fit_at_own_pace,)})["pace"]:
        assert len(swaps) == 3
        assert min(swaps) >= 6, "one for each wait; with numbers that have parted there are hardly any"


def test_gossip_every_skips_batches(outcomes: Outcomes) -> None:
    assert [worker["swaps"] for worker in outcomes["every 4"]] == [8 // 4 * 2] * 4


def test_the_same_seed_gives_the_same_bits_also_if_the_model_is_validated_meanwhile(outcomes: Outcomes) -> None:
    for once, again in zip(outcomes["once"], outcomes["with validations"], strict=True):
        for name, parameter in once["parameters"].items():
            assert torch.equal(parameter, again["parameters"][name])


@pytest.mark.parametrize(
    ("what", "has", "lacks"),
    [
        ("shape", "parameter extra.weight: shape (5, 3), float32", "parameter extra.weight: shape (4, 3), float32"),
        ("topology", "topology: complete", "topology: one_peer_exponential"),
    ],
)
def test_workers_that_run_different_things_are_told_which_and_what(
    outcomes: Outcomes, what: str, has: str, lacks: str
) -> None:
    for message in outcomes[what]:
        assert f"worker 2 has: {has}" in message
        assert f"worker 2 lacks: {lacks}" in message
        assert "worker 1 " not in message
        assert "worker 3 " not in message
