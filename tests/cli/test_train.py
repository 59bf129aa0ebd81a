"""`decgan train`: what a run and a sweep leave behind, how one goes on, and what bad input is answered with."""

import csv
import errno
import hashlib
import json
import multiprocessing
import os
import signal
import sys
import time
import warnings
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
import torch
from lightning.pytorch import Callback
from omegaconf import OmegaConf
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from lightning_decgan.cli.main import bad_input, main
from lightning_decgan.gan_trainer.build import make_run
from lightning_decgan.gan_trainer.contradictions import without_effect
from lightning_decgan.gan_trainer.options.parse import parse
from lightning_decgan.gan_trainer.runs.folder import claim_folder
from lightning_decgan.gan_trainer.settle import prepare
from lightning_decgan.utils.errors import UsageError
from tests.cli.conftest import GOSSIP, SCORED
from tests.cli.options import compose

ALONE = (
    *("debug=default", "strategy=single", "image_size=8", "logger=csv"),
    *("~callbacks.fidelity", "~callbacks.progress_bar"),
)
"""Four batches in this process."""


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


def contents(folder):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in folder.rglob("*") if path.is_file()}


# What a run leaves


def test_the_metrics_are_in_csv_and_in_tensorboard(run):
    with (run / "csv" / "metrics.csv").open() as file:
        rows = list(csv.DictReader(file))
    for name in ("d_loss", "gossip/megabytes_sent", "gossip/neighbor_distance", "gossip/consensus_distance"):
        assert any(row[name] for row in rows), name
    events = EventAccumulator(str(run / "tensorboard"))
    events.Reload()
    assert "fidelity/digits_cnn/frechet_distance" in events.Tags()["scalars"]
    assert [image.step for image in events.Images("samples/consensus")] == [0, 2, 4]


def test_the_log_has_the_steps_and_the_scores(run):
    text, summary = (run / "train.log").read_text(), summary_of(run)
    assert f"step 0: frechet_distance={summary['scores_before']['frechet_distance']:.4g}" in text
    (last,) = [line for line in text.splitlines() if "step 4: " in line and "frechet_distance" in line]
    assert f"frechet_distance={summary['scores']['frechet_distance']:.4g}" in last
    assert "d_loss=" in last
    assert "trained 4 steps in " in text


class Warns(Callback):
    def on_train_start(self, trainer, pl_module):
        warnings.warn(f"worker {trainer.global_rank} is worried", stacklevel=1)


def test_the_log_has_the_warnings_of_every_worker(decgan, tmp_path):
    words = ("callbacks=none", "logger=none", "callbacks.warns._target_=tests.cli.test_train.Warns", "steps=1")
    assert decgan("train", *GOSSIP[:3], *words, "hydra.run.dir=run", cwd=tmp_path).code == 0
    text = (tmp_path / "run" / "train.log").read_text()
    assert all(f"[WARNING] - UserWarning: worker {worker} is worried" in text for worker in (0, 1))


def test_the_best_checkpoint_is_that_of_the_best_score(run):
    kept = {name: torch.load(run / "checkpoints" / f"{name}.ckpt", weights_only=True) for name in ("best", "last")}
    with (run / "csv" / "metrics.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if row["fidelity/digits_cnn/frechet_distance"]]
    best = min(rows, key=lambda row: float(row["fidelity/digits_cnn/frechet_distance"]))
    assert kept["best"]["batches_seen"] == int(best["step"]) + 1
    assert kept["last"]["batches_seen"] == 4


def test_the_last_words_are_where_the_results_are_and_how_good(trained):
    run, lines = trained[0], trained[1].out.splitlines()
    assert lines[-1] == f"report:     {run / 'report.html'}"
    assert f"samples:    {run / 'samples' / 'step-000004-consensus.png'}" in lines
    best = run / "checkpoints" / "best.ckpt"
    assert f"best:       {best} (batch {torch.load(best, weights_only=True)['batches_seen']})" in lines
    (score,) = [line for line in lines if line.startswith("frechet_distance (features: digits_cnn): ")]
    assert " before, " in score


def test_ddp_trains_the_same_networks_parametrized_ones_too_and_tells_who_has_which_classes(decgan, tmp_path):
    words = ("strategy=ddp", "model=dcgan_spectral", "partition=by_label", "~callbacks.fidelity")
    assert decgan("train", *GOSSIP, *words, "hydra.run.dir=run", cwd=tmp_path).code == 0
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["workers"], summary["topology"]) == ("finished", 2, None)
    first, second = summary["data"]["class_histogram_per_worker"]
    assert [bool(one) + bool(other) for one, other in zip(first, second, strict=True)] == [1] * 10


def test_own_classes_are_found_in_the_current_folder(decgan, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "my_own_networks.py").write_text(
        "from lightning_decgan.gan.networks import DCGANGenerator\nclass Mine(DCGANGenerator): ...\n"
    )
    words = ("model.generator._target_=my_own_networks.Mine", "callbacks=none", "hydra.run.dir=run", "steps=1")
    assert decgan("train", "debug=default", "logger=none", *words, cwd=tmp_path).code == 0


def test_a_run_that_lost_a_worker_ends_well_with_a_code_of_its_own(decgan, tmp_path):
    kill = "callbacks.faults._args_=[{_target_:lightning_decgan.callbacks.Kill,worker:1,step:2}]"
    faults = ("callbacks.faults._target_=lightning_decgan.callbacks.FaultInjector", kill)
    ended = decgan("train", *GOSSIP, *faults, "~callbacks.fidelity", "hydra.run.dir=run", cwd=tmp_path)
    summary = summary_of(tmp_path / "run")
    assert (ended.code, summary["status"], summary["lost_workers"], summary["steps"]) == (75, "finished", [1], 4)


# Going on


def test_a_run_goes_on_with_its_own_options_in_a_new_folder(run, decgan, tmp_path):
    before = contents(run)
    words = (f"resume={run}", "steps=+2", "lr=3e-3", "logger=csv", "topology=complete", "hydra.run.dir=next")
    ended = decgan("train", *words, cwd=tmp_path)
    assert ended.code == 0
    assert contents(run) == before
    old, new = summary_of(run), summary_of(tmp_path / "next")
    assert (new["steps"], new["images_seen"], new["rounds"]) == (6, 2 * 6 * 8, 2)
    assert new["scores_before"] == old["scores_before"]
    assert new["topology"] == "complete"
    assert not (tmp_path / "next" / "tensorboard").exists()
    states = torch.load(tmp_path / "next" / "checkpoints" / "last.ckpt", weights_only=True)["optimizer_states"]
    assert [state["param_groups"][0]["lr"] for state in states] == [3e-3, 3e-3]


def test_a_run_with_scores_goes_on_with_another_batch_size_also_from_an_earlier_versions_options(run, tmp_path):
    config = OmegaConf.load(run / "config.yaml")
    assert OmegaConf.is_interpolation(config.data, "batch_size")
    OmegaConf.resolve(config.data)
    OmegaConf.save(config, tmp_path / "config.yaml")
    (tmp_path / "checkpoints").symlink_to(run / "checkpoints")
    assert compose([f"resume={tmp_path}", "batch_size=4"]).data.batch_size == 4


def test_a_gan_of_ones_own_may_return_its_optimizers_as_lightning_allows(decgan, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "my_own_gan.py").write_text(
        """
import torch
from lightning_decgan import DecentralizedGANModule

class Mine(DecentralizedGANModule):
    def configure_optimizers(self):
        lr = 1e-3 * self.trainer.world_size
        return tuple(torch.optim.Adam(player.parameters(), lr=lr) for player in (self.discriminator, self.generator))
"""
    )
    words = ("model._target_=my_own_gan.Mine", "hydra.run.dir=run")
    assert decgan("train", *ALONE, *words, cwd=tmp_path).code == 0
    assert decgan("train", "resume=run", "steps=+1", "hydra.run.dir=next", cwd=tmp_path).code == 0
    assert summary_of(tmp_path / "next")["steps"] == 5


@pytest.fixture(scope="module")
def short(decgan, tmp_path_factory):
    """The folder of a short run of one worker, whose learning rate falls to zero."""
    folder = tmp_path_factory.mktemp("short")
    falls = (
        "{_target_:torch.optim.lr_scheduler.LinearLR,_partial_:true,start_factor:1,end_factor:0,total_iters:${steps}}"
    )
    assert decgan("train", *ALONE, f"model.lr_scheduler={falls}", "hydra.run.dir=run", cwd=folder).code == 0
    return folder / "run"


def test_the_learning_rates_of_a_longer_run_are_those_that_it_would_have_had(short, decgan, tmp_path):
    def rate(folder):
        state = torch.load(folder / "checkpoints" / "last.ckpt", weights_only=True)
        return state["optimizer_states"][0]["param_groups"][0]["lr"]

    assert rate(short) == 0
    assert decgan("train", f"resume={short}/checkpoints/last.ckpt", "steps=+2", cwd=tmp_path).code == 0
    (longer,) = tmp_path.glob("outputs/*/*")
    assert rate(longer) == 0
    assert (
        decgan("train", f"resume={short}", "steps=8", "callbacks.stop.steps=6", "hydra.run.dir=half", cwd=tmp_path).code
        == 0
    )
    assert rate(tmp_path / "half") == pytest.approx(2e-4 * 2 / 8)


@pytest.mark.parametrize(
    "words",
    [
        ("--config-dir", "{run}", "--config-name", "config", "ckpt_path={run}/checkpoints/last.ckpt", "steps=5"),
        ("hydra.run.dir={run}",),
        ("hydra.sweep.dir={run}", "-m"),
        ("run_dir={run}",),
        ("callbacks.checkpoint.dirpath={run}/checkpoints",),
        ("logger.csv.save_dir={run}",),
    ],
)
def test_no_run_writes_over_another(short, decgan, tmp_path, words):
    before = contents(short)
    words = [word.format(run=short) for word in words]
    ended = decgan("train", *(() if "--config-dir" in words else ALONE), *words, cwd=tmp_path)
    assert contents(short) == before
    if "--config-dir" in words:
        assert ended.code == 0
        (new,) = tmp_path.glob("outputs/*/*")
        assert summary_of(new)["steps"] == 5
    else:
        assert ended.code == 2
        assert "another run" in ended.err


def test_each_worker_of_decgan_run_has_a_new_folder(short, tmp_path, monkeypatch):
    monkeypatch.setenv("DECGAN_INVITATIONS", "a file")
    monkeypatch.chdir(tmp_path)
    prepare(parse([f"hydra.run.dir={short}"]))  # as for a worker that is started again
    for name in ("3", "3-2"):
        (word,) = prepare(parse(["hydra.run.dir=runs/${seed}"])).overrides
        folder = word.partition("=")[2].strip("'")
        assert OmegaConf.create({"seed": 3, "folder": folder}).folder == f"runs/{name}"
    with pytest.raises(UsageError, match="another run"):
        prepare(parse(["-m", f"hydra.sweep.dir={short}"]))


def test_two_runs_of_the_same_second_have_a_folder_each(decgan, tmp_path, monkeypatch):
    for _ in range(2):
        words = ("hydra.run.dir=${new_folder:here}", "steps=2", "callbacks=none", "logger=none")
        assert decgan("train", *ALONE[:2], *words, cwd=tmp_path).code == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["here", "here-2"]


def test_a_folder_on_a_disk_that_is_gone_is_an_error(refused, tmp_path):
    (tmp_path / "outputs").symlink_to("nowhere")
    assert "cannot be made: is its disk there?" in refused("train", *ALONE[:2], "callbacks=none")


# Sweeps


def test_a_sweep_goes_on_for_different_times(short):
    assert prepare(parse([f"resume={short}", "steps=+2,+4"])).overrides == ["++steps=6,8"]


# Bad input

STRICT_DDP = ("strategy=ddp", "strategy.find_unused_parameters=false")
LOSS_SCALING = "trainer.plugins=[{_target_:lightning.pytorch.plugins.MixedPrecision,precision:16-mixed,device:cpu}]"
"""What `trainer.precision=16-mixed` means on a GPU."""


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["topology=triangle"], "topology must be one of complete, "),
        (["--epochs", "5"], "nothing reads epochs: say steps=N, the batches that each worker trains on"),
        (["gpus=2"], "nothing reads gpus: say trainer=gpu workers=N"),
        (["loss=hing"], "found hing; did you mean 'hinge'?"),
        (["stpes=4"], "nothing reads stpes; did you mean 'steps'?"),
        (["experimnt=digits"], "nothing reads experimnt; did you mean 'experiment'?"),
        (["+learning_rate=0.1"], "nothing reads learning_rate; did you mean 'lr'?"),
        (["generator.width=8"], "nothing reads generator.width; did you mean 'model.generator.width'?"),
        (["generator.learning_rate=0.1"], "nothing reads generator.learning_rate; did you mean 'generator.lr'?"),
        (["model.lr=0.1"], "nothing reads model.lr; did you mean 'lr' alone?"),
        (["optim.lr=0.1"], "optim.lr has no effect here: say lr=0.1, or generator.lr and discriminator.lr"),
        (["model=projected", "model.discriminator.weights=none.pt"], "model.discriminator: weights must be a .safet"),
        (["logger.cvs.name=a"], "did you mean 'csv'?"),
        (["++strategy.round=2"], "nothing reads strategy.round; did you mean 'rounds'?"),
        (["strategy.rounds=0"], "strategy: rounds must be an integer >= 1, found 0"),
        (["trainer.max_steps=40"], "trainer.max_steps=40 does not set the length of a run: say steps=40"),
        (["trainer.strategy=ddp"], "trainer.strategy has no effect here: say strategy=ddp"),
        (["trainer.accumulate_grad_batches=2"], "trainer.accumulate_grad_batches has no effect here: say batch_size=N"),
        (["trainer.max_epochs=3"], "trainer.max_epochs=3 does not set the length of a run: say steps=N"),
        (["batch_size=4000"], "data: batch_size=4000 on 2 workers needs at least 8000 training images, found 1438"),
        (["model.schedule=extragradient"], "found schedule='extragradient' with OptimisticAdam"),
        (["optim=adam", "optim.fused=true", "optim.foreach=true"], "`fused` and `foreach` cannot be `True` together"),
        (["lr_scale=[1]"], "lr_scale must list the discriminator's factor and then the generator's, found [1]"),
        (["strategy.pace=own", "partition=by_label"], "partition must be iid with strategy.pace=own"),
        ([*STRICT_DDP, "model.generator_every_steps=5"], "must be true with model.generator_every_steps=5"),
        ([*STRICT_DDP, "model.schedule=alternating"], "must be true with model.schedule=alternating"),
        (["optim=extra_adam", LOSS_SCALING], "trainer.precision must be 32-true or bf16-mixed with extragradient"),
        (["callbacks=early_stopping", "~callbacks.fidelity"], "monitors frechet_distance, found no callbacks.fidelity"),
        (["callbacks=debug", SCORED, "batch_size=2"], "with trainer.limit_val_batches=2: kernel_subset_size=16 needs"),
        (["strategy=ddp", "trainer.sync_batchnorm=true"], "sync_batchnorm must be false with strategy=ddp on the CPU"),
        (["trainer.check_val_every_n_epoch=1", "validate_every_steps=500"], "must be at most the 89 steps of an epoch"),
        (["resume=nowhere"], "nowhere must be a run's folder or a checkpoint, found no nowhere"),
    ],
    ids=str,
)
def test_what_cannot_be_used_is_said_in_one_line_before_any_worker_starts(decgan, tmp_path, monkeypatch, words, reason):
    monkeypatch.setattr("lightning_decgan.utils.terminal.LINE_SECONDS", float("inf"))  # a slow machine reports progress
    ended = decgan("train", "debug=default", "callbacks=none", *words, cwd=tmp_path)
    assert ended.code == 2
    (line,) = ended.err.splitlines()
    assert line.startswith("decgan train: error: ")
    assert reason in line
    assert not list(tmp_path.rglob("config.yaml")), "the folder can be used again"


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ((), "steps must be more than the 4 done before, found 4; to train longer: decgan train resume="),
        (("optim.betas=[0,1]", "steps=+2"), "optim.betas=[0,1] cannot be given with resume"),
        (("loss=hinge", "steps=+2"), "loss=hinge cannot be given with resume"),
        (("model.generator.width=5", "steps=+2"), "is of other networks than this run's"),
    ],
    ids=str,
)
def test_what_a_resumed_run_cannot_change_is_refused(short, decgan, tmp_path, words, reason):
    ended = decgan("train", f"resume={short}", *words, cwd=tmp_path)
    assert ended.code == 2
    assert reason in ended.err


@pytest.mark.parametrize(
    ("words", "keys"),
    [
        ("strategy=ddp topology=ring lr_scale=2", "topology lr_scale"),
        ("strategy=single workers=4 model.penalty_weight=1", "workers=4 model.penalty_weight"),
        ("strategy.pace=own strategy.max_delay=2", "strategy.max_delay"),
        ("topology=ring workers=2 loss=r1 model.penalty_weight=1 strategy.max_delay=2", ""),
    ],
)
def test_an_option_that_another_one_turns_off_is_named(words, keys, tmp_path):
    config = compose([*words.split(), "callbacks=none", "logger=none"], tmp_path)
    lines = without_effect(config, parse(words.split()).typed, make_run(config)[0])
    assert [line.partition(" has no effect")[0] for line in lines] == keys.split()


def test_whoever_asks_for_all_there_is_to_see_gets_a_traceback(decgan, tmp_path, monkeypatch):
    monkeypatch.setenv("HYDRA_FULL_ERROR", "1")
    ended = decgan("train", "callbacks=none", "strategy.rounds=0", cwd=tmp_path)
    assert ended.code == 2
    assert "Traceback" in ended.err


def test_a_torchvision_that_was_built_for_another_torch_is_named(monkeypatch):
    monkeypatch.setattr("lightning_decgan.cli.main.metadata.version", lambda name: "0.99")
    text = bad_input(RuntimeError("operator torchvision::nms does not exist"))
    assert text.startswith("torchvision 0.99 was not built for torch 0.99 (operator")


def test_a_full_disk_is_named_also_if_the_error_names_no_file():
    assert bad_input(OSError(errno.ENOSPC, "No space left on device")).startswith("the disk is full")


# Accidents


class Fails(Callback):
    def on_train_start(self, trainer, pl_module):
        raise KeyError("an accident")


def test_an_accident_in_a_run_leaves_a_reason_and_a_summary_that_says_so(decgan, tmp_path):
    with pytest.raises(KeyError):
        decgan(
            "train", *ALONE, "callbacks.fails._target_=tests.cli.test_train.Fails", "hydra.run.dir=run", cwd=tmp_path
        )
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["error"]) == ("failed", "KeyError: 'an accident'")
    assert "training failed: " in (tmp_path / "run" / "train.log").read_text()


class LongValidation(Callback):
    """Says that it has begun, and goes on for longer than anybody waits."""

    def on_validation_epoch_start(self, trainer, pl_module):
        if not trainer.sanity_checking:
            Path("busy").touch()
            time.sleep(600)


class LongTraining(Callback):
    """Says that the second batch is done."""

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        if batch_idx == 1:
            Path("busy").touch()


def _train_in(folder, *words):
    os.chdir(folder)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # whoever runs tests in the background ignores it
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    raise SystemExit(main(["train", *words]))


@pytest.fixture
def ended_by(tmp_path, monkeypatch):
    """Sends a signal to a run on two workers that is busy, and returns its exit code; nothing of it is left."""
    monkeypatch.setattr("lightning_decgan.gan_trainer.callbacks.stopping.SAVE_SECONDS", 50)

    def end(number, *words):
        words = (
            *("debug=default", "strategy.start_method=fork", "hydra.run.dir=run", "~callbacks.fidelity", "logger=none"),
            *words,
        )
        process = multiprocessing.get_context("fork").Process(target=_train_in, args=(tmp_path, *words))
        process.start()
        try:
            deadline = time.perf_counter() + 120
            while not (tmp_path / "busy").exists():
                assert process.is_alive()
                assert time.perf_counter() < deadline
                time.sleep(0.1)
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            assert len(children) >= 2
            for each in [*psutil.Process(process.pid).children(recursive=True), process]:  # as SLURM and systemd do
                os.kill(each.pid, number)
            process.join(60)
        finally:
            process.kill()
        assert not [child for child in children if Path(f"/proc/{child}").exists()]
        return process.exitcode

    return end


ENDS = [(signal.SIGTERM, 143, "ended by SIGTERM"), (signal.SIGINT, 130, "interrupted")]


def test_a_run_that_is_ended_in_a_long_validation_has_saved_all_its_steps(ended_by, decgan, tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_decgan.gan_trainer.callbacks.stopping.SAVE_SECONDS", 5)
    assert ended_by(signal.SIGTERM, "callbacks.long._target_=tests.cli.test_train.LongValidation") == 143
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["error"]) == ("failed", "ended by SIGTERM")
    words = ("resume=run", "~callbacks.long", "steps=+2", "hydra.run.dir=next")
    assert decgan("train", *words, cwd=tmp_path).code == 0
    assert summary_of(tmp_path / "next")["steps"] == 2 + 2


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_run_in_one_process_is_ended_alike(decgan, tmp_path, number, code):
    words = ("callbacks.long._target_=tests.cli.test_train.LongTraining", "steps=100000", "hydra.run.dir=run")
    process = multiprocessing.get_context("fork").Process(target=_train_in, args=(tmp_path, *ALONE, *words))
    process.start()
    try:
        while not (tmp_path / "busy").exists() and process.is_alive():
            time.sleep(0.1)
        os.kill(process.pid, number)
        process.join(60)
    finally:
        process.kill()
    assert (process.exitcode, summary_of(tmp_path / "run")["error"]) == (code, f"ended by {number.name}")
    words = ("resume=run", "~callbacks.long", "steps=+2", "hydra.run.dir=next")
    assert decgan("train", *words, cwd=tmp_path).code == 0
    assert summary_of(tmp_path / "next")["steps"] == summary_of(tmp_path / "run")["steps"] + 2


@pytest.mark.parametrize(("number", "code", "reason"), ENDS)
def test_a_run_that_is_ended_saves_a_checkpoint_to_go_on_from(ended_by, decgan, tmp_path, number, code, reason):
    words = ("callbacks.long._target_=tests.cli.test_train.LongTraining", "steps=100000", "validate_every_steps=100000")
    assert ended_by(number, *words, "data.num_workers=1") == code
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["error"]) == ("failed", reason)
    assert "to go on from its last checkpoint: decgan train resume=" in (tmp_path / "run" / "train.log").read_text()
    words = ("resume=run", "~callbacks.long", "steps=+2", "hydra.run.dir=next")
    assert decgan("train", *words, cwd=tmp_path).code == 0
    assert summary_of(tmp_path / "next")["steps"] == summary["steps"] + 2


def test_a_full_disk_is_named_and_leaves_no_half_of_a_run(tmp_path, monkeypatch):
    config = compose(["callbacks=none", "logger=none"], tmp_path / "run")
    monkeypatch.setattr(OmegaConf, "to_yaml", Mock(side_effect=OSError(28, "No space left on device")))
    with pytest.raises(UsageError, match="run cannot be written: No space left on device"):
        claim_folder(config)
    assert not list((tmp_path / "run").iterdir())
