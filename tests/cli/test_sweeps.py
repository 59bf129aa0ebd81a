"""The commands of docs/sweeps.md, read from the page and shortened, and what a sweep does with a bad job."""

import csv
import json
import math
import re
import shlex
import shutil
import statistics
import sys
from pathlib import Path

import numpy as np
import optuna
import pytest
from omegaconf import OmegaConf

from lightning_decgan.gan_trainer.commands import train
from lightning_decgan.gan_trainer.runs.folder import claim_folder
from tests.cifar_files import write_cifar
from tests.cli.conftest import GOSSIP, SCORED
from tests.cli.reports import SCORE, Page, change_summary, column, course

PAGE = (Path(__file__).parents[2] / "docs" / "sweeps.md").read_text()
SHORT = (*GOSSIP, SCORED, "steps=2", "logger=csv")
ALONE = (*(word for word in SHORT if "start_method" not in word), "strategy=single")


def blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, flags=re.MULTILINE | re.DOTALL)


COMMANDS = [line for block in blocks("bash") for line in block.splitlines()]
MARKS = ("topology=ring,complete", "=home", "--config-dir", "joblib", "submitit", "optuna", "cifar10_paper", "report")


def command(mark, *overrides):
    """The words after `decgan` of the page's command that has this mark. Overrides replace its options."""
    (line,) = [line for line in COMMANDS if mark in line]
    keys = {word.partition("=")[0] for word in overrides}
    return [*(word for word in shlex.split(line)[1:] if word.partition("=")[0] not in keys), *overrides]


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


def score_of(folder):
    return summary_of(folder)["scores"]["frechet_distance"]


def sweep_in(folder):
    (sweep,) = folder.glob("multirun/*/*")
    return sweep


def test_every_command_of_the_page_has_a_test():
    assert [line for line in COMMANDS if not any(mark in line for mark in MARKS)] == []


# The page of a sweep


@pytest.fixture(scope="module")
def sweep(decgan, tmp_path_factory):
    """The folder of the page's first sweep: jobs 0 and 1 have a ring, 2 and 3 the complete graph."""
    started = tmp_path_factory.mktemp("sweep")
    ended = decgan(*command("topology=ring,complete", *SHORT), cwd=started)
    assert ended.code == 0, ended.err
    assert ended.out.splitlines()[-1] == f"report:     {sweep_in(started) / 'report.html'}"
    return sweep_in(started)


@pytest.fixture
def page_after(sweep, decgan, tmp_path):
    """Copies the sweep to `tmp_path / "sweep"`; the function writes its page anew and reads it."""
    shutil.copytree(sweep, tmp_path / "sweep")

    def write():
        assert decgan("report", "sweep", cwd=tmp_path).code == 0
        return Page(tmp_path / "sweep" / "report.html")

    return write


def test_a_sweep_is_one_folder_whose_page_names_runs_by_what_differs(sweep):
    assert {path.name for path in sweep.iterdir()} == {*"0123", "multirun.yaml", "report.html", "results.csv"}
    page = Page(sweep / "report.html")
    assert {run["id"] for run in page.all("article")} == {*"0123"}
    for job, label in enumerate(f"topology={name} seed={seed}" for name in ("ring", "complete") for seed in (1, 2)):
        assert f"{label} {score_of(sweep / str(job)):.4g} finished {job}" in page.text
    assert "Options experiment digits topology complete seed 2 " in page.text, "what was typed, with this run's values"
    untrained = [
        float(row["frechet_distance"]) for row in rows_of(sweep) if (row["topology"], row["step"]) == ("ring", "0")
    ]
    means = [(0, statistics.fmean(untrained)), (2, statistics.fmean(column(sweep / job, SCORE)[-1][1] for job in "01"))]
    assert course("topology=ring", means) in page.curves


def test_the_page_gives_mean_and_range_over_seeds_and_the_best_setting_first(page_after, tmp_path):
    for job, (score, seconds, sent) in enumerate([(30, 11, 1), (50, 13, 1), (10, 21, 2), (20, 31, 4)]):
        fields = {"seconds": seconds, "validation_seconds": 1, "bytes_sent_per_worker": [sent * 10**6] * 2}
        change_summary(tmp_path / "sweep" / str(job), scores={"frechet_distance": score}, **fields)
    rows = "topology=complete 2 15 10 to 20 25 s 20 to 30 6 MB 4 to 8 topology=ring 2 40 30 to 50 11 s 10 to 12 2 MB"
    assert rows in page_after().text


def test_a_seed_that_has_failed_is_not_in_the_mean_and_counts_once_after_a_new_start(page_after, tmp_path):
    first, failed, again = (tmp_path / "sweep" / name for name in ("0", "1", "1-2"))
    change_summary(first, scores={"frechet_distance": 10})
    change_summary(failed, status="failed", error="interrupted", scores={"frechet_distance": 500})
    assert "topology=ring 1 of 2 10 " in page_after().text
    config = shutil.copytree(failed, again) / "config.yaml"
    config.write_text(config.read_text().replace("ckpt_path: null", f"ckpt_path: {failed}/checkpoints/last.ckpt"))
    change_summary(again, status="finished", scores={"frechet_distance": 20})
    assert "topology=ring 2 15 10 to 20 " in page_after().text


def test_runs_are_told_apart_by_options_that_were_not_typed_and_these_stay_text(page_after, decgan, tmp_path):
    evil, config = "<script>alert(1)</script>", tmp_path / "sweep" / "1" / "config.yaml"
    config.write_text(f"{config.read_text()}note: '{evil}'\n")
    error = {"job": 4, "options": evil, "error": evil, "is_refused": True}
    (tmp_path / "sweep" / "4").mkdir()
    (tmp_path / "sweep" / "4" / "job_error.json").write_text(json.dumps(error))
    page = page_after()
    assert f"topology=ring note={evil} 1 " in page.text
    assert f"4 {evil} {evil}" in page.text
    assert len(page.all("script")) == 1
    assert decgan("report", "sweep/0", "sweep/2", cwd=tmp_path).out == f"{tmp_path / 'report.html'}\n"
    assert len(Page(tmp_path / "report.html").all("article")) == 2


def test_a_sweep_that_was_interrupted_goes_on_in_its_folder(sweep, decgan, tmp_path):
    shutil.copytree(sweep, tmp_path / "sweep")
    finished = tmp_path / "sweep" / "0"
    (tmp_path / "sweep" / "1" / "summary.json").unlink()
    options = finished / "config.yaml"  # as a release without this option has written it
    assert "patience: null\n" in options.read_text()
    options.write_text(options.read_text().replace("patience: null\n", ""))
    before = {path: path.read_bytes() for path in finished.rglob("*") if path.is_file()}
    words = (*SHORT, "hydra.sweep.dir=sweep")
    ended = decgan(*command("topology=ring,complete", *words, "topology=ring"), cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert {path: path.read_bytes() for path in finished.rglob("*") if path.is_file()} == before
    assert summary_of(tmp_path / "sweep" / "1-2")["status"] == "finished"
    other = command("topology=ring,complete", *words, "topology=ring", "seed=3")
    assert "found another run in" in decgan(*other, cwd=tmp_path).err


def test_jobs_that_are_refused_or_diverge_leave_the_others_their_results_and_the_page(decgan, tmp_path):
    words = (*ALONE, "model.optimizer=SGD", "lr=-1,1e38,1e-3", "hydra.sweeper.max_batch_size=1")
    ended = decgan("train", "-m", *words, cwd=tmp_path)
    refusal, failure = [line for line in ended.err.splitlines() if line.startswith("decgan train: error: ")]
    assert (ended.code, "Traceback" in ended.err) == (1, False)
    assert "job 0 (lr=-1): " in refusal
    assert "job 1 (lr=1e+38): FloatingPointError" in failure
    assert "Traceback" in (sweep_in(tmp_path) / "1" / "traceback.txt").read_text()
    text = Page(sweep_in(tmp_path) / "report.html").text
    assert f"lr=0.001 1 {score_of(sweep_in(tmp_path) / '2'):.4g} " in text
    assert f"0 lr=-1 {refusal.partition('): ')[2]}" in text


# One's own files


@pytest.fixture
def own_files(tmp_path, monkeypatch):
    """The page's two files, under the names that it gives them."""
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name, text in re.findall(r"Save this as `(.+?)`.*?^```\w+\n(.*?)^```", PAGE, flags=re.MULTILINE | re.DOTALL):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    yield tmp_path / "my_conf"
    sys.modules.pop("my_networks", None)


def test_a_generator_of_ones_own_is_swept_from_a_folder_of_ones_own(own_files, decgan, tmp_path):
    ended = decgan(*command("--config-dir", *SHORT, "seed=1"), cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert "model.generator.width=4 is left out: my_networks.Generator does not take it" in ended.err
    text = Page(sweep_in(tmp_path) / "report.html").text
    assert all(f"model.generator.hidden={hidden} 1 " in text for hidden in (64, 256))
    assert decgan("sample", sweep_in(tmp_path) / "0", "--trust-targets", cwd=tmp_path).code == 0


@pytest.mark.parametrize(
    ("typed", "in_file", "reason"),
    [
        ("model.generator.hiden=8", "", "nothing reads model.generator.hiden; did you mean 'hidden'?"),
        ("model.generator.width=16", "", "nothing reads model.generator.width: my_networks.Generator has no such"),
        ("seed=1", "    width: 16\n", "nothing reads model.generator.width"),
        ("model.generator.image_size=8", "", "must make images of the shape (1, 16, 16), found (1, 8, 8)"),
    ],
)
def test_what_the_user_sets_must_fit_the_generator(own_files, refused, typed, in_file, reason):
    with (own_files / "experiment" / "mine.yaml").open("a") as file:
        file.write(in_file)
    assert reason in refused("train", "--config-dir", "my_conf", "experiment=mine", "callbacks=none", typed)


def test_config_path_puts_ones_own_files_before_those_of_the_package(own_files, decgan, refused, tmp_path):
    (own_files / "loss").mkdir()
    (own_files / "loss" / "r1.yaml").write_text("# @package model\nloss: least_squares\n")
    first = decgan("train", "--config-path", "my_conf", "experiment=mine", "--cfg", "job", cwd=tmp_path)
    assert "loss: least_squares" in first.out
    assert "my_networks.Generator" in first.out
    assert "is not used" not in first.err
    behind = decgan("train", "--config-dir", "my_conf", "experiment=mine", "--cfg", "job", cwd=tmp_path)
    assert "loss: non_saturating" in behind.out
    assert "my_conf/loss/r1.yaml is not used, because the package has a file of that name" in behind.err
    assert refused("train", "-cp", "nowhere") == "--config-path must be a folder of config files, found no nowhere"


# Hydra's plugins


def test_joblib_brings_back_a_result_and_a_refusal_and_spawned_workers_write_to_the_log(decgan, tmp_path):
    words = (*ALONE[:-1], "~callbacks.fidelity", "seed=1", "workers=1", "strategy.start_method=spawn,popen")
    ended = decgan(*command("joblib", *words), cwd=tmp_path)
    assert ended.code == 2, ended.err
    assert "decgan train: error: job 1 (strategy.start_method=popen): strategy must start" in ended.err
    assert (sweep_in(tmp_path) / "0" / "train.log").read_text().count("step 2: d_loss=") == 1
    assert "Trained for 2 steps" in Page(sweep_in(tmp_path) / "report.html").text


def test_a_sweep_with_submitit_has_its_page(decgan, tmp_path):
    ended = decgan(*command("submitit", *ALONE, "~callbacks.fidelity", "seed=1"), cwd=tmp_path)
    assert ended.code == 0, ended.err
    assert "Trained for 2 steps" in Page(sweep_in(tmp_path) / "report.html").text


def test_optuna_minimizes_the_last_score_and_goes_on_after_a_bad_trial(decgan, tmp_path):
    search = ("hydra.sweeper.n_trials=4", "hydra.sweeper.sampler.seed=1", "batch_size=8,4000")
    ended = decgan(*command("optuna", *ALONE, *search), cwd=tmp_path)
    assert ended.code == 2, ended.err
    sweep = sweep_in(tmp_path)
    scores = [score_of(job) if (job / "summary.json").exists() else math.inf for job in (sweep / n for n in "0123")]
    assert 1 <= scores.count(math.inf) <= 2
    found = OmegaConf.load(sweep / "optimization_results.yaml")
    assert found.best_value == min(scores)
    best = OmegaConf.load(sweep / str(scores.index(min(scores))) / "config.yaml")
    assert found.best_params == {"lr": best.lr, "batch_size": 8}
    assert f"sent by all workers lr={best.lr:.6g} 1 " in Page(sweep / "report.html").text


@pytest.fixture
def search(decgan, tmp_path, monkeypatch):
    """Runs a search in `tmp_path / "search"` whose jobs do not train: a job's score is its learning rate."""
    rates = []

    def run(*words, interrupted_job=None):
        def score_at_once(job, told):
            config = job.config
            folder = claim_folder(config, job.typed)
            rates.append(config.lr)
            if folder.name == interrupted_job:
                raise KeyboardInterrupt
            summary = {"status": "finished", "scores": {"frechet_distance": config.lr}}
            (folder / "summary.json").write_text(json.dumps(summary))
            return summary

        monkeypatch.setattr(train, "train", score_at_once)
        monkeypatch.setattr(train, "_write_page", lambda *_: [])
        return decgan(*command("optuna", "hydra.sweep.dir=search", *words), cwd=tmp_path)

    run.rates = rates
    return run


@pytest.mark.parametrize(
    ("sampler", "has_storage"),
    [
        (["hydra.sweeper.sampler.seed=1"], False),
        (["hydra/sweeper/sampler=grid", "lr=0.1,0.2,0.3,0.4"], True),
    ],
)
def test_an_interrupted_search_finishes_its_jobs_and_repeats_none(search, tmp_path, sampler, has_storage):
    storage = f"sqlite:///{tmp_path}/search/study.db"
    words = [*sampler, *[f"hydra.sweeper.storage={storage}", "hydra.sweeper.study_name=rates"] * has_storage]
    assert search(*words, "hydra.sweeper.n_trials=3", interrupted_job="2").code == 130
    ended = search(*words, "hydra.sweeper.n_trials=4")
    assert ended.code == 0, ended.err
    first, second, interrupted, finished, new = search.rates
    assert interrupted == finished
    assert len({first, second, finished, new}) == 4
    found = OmegaConf.load(tmp_path / "search" / "optimization_results.yaml")
    assert (found.best_params, found.best_value) == ({"lr": min(search.rates)}, min(search.rates))
    if has_storage:
        study = optuna.load_study(study_name="rates", storage=storage)
        assert [trial.value for trial in study.trials] == [first, second, finished, new]
    else:
        assert "same Optuna search, found one over other values of lr" in search("lr=interval(0.1, 0.2)").err
        assert "same Optuna search, found another run" in search(*words, "steps=5").err


def test_optuna_without_scores_is_refused(decgan, tmp_path):
    ended = decgan(*command("optuna", "callbacks=no_scores", "hydra.sweeper.n_trials=1"), cwd=tmp_path)
    assert (ended.code, "callbacks must score the run for Optuna" in ended.err) == (2, True)


# Methods on a network


def rows_of(sweep):
    with (sweep / "results.csv").open() as file:
        return list(csv.DictReader(file))


def test_methods_on_a_network_get_a_verdict_and_a_row_for_each_validation(decgan, tmp_path):
    words = (*SHORT[:2], *SHORT[3:], "seed=1", "network.step_ms=100", "strategy.start_method=fork")
    ended = decgan(*command("=home", *words), cwd=tmp_path)
    assert ended.code == 0, ended.err
    last = {row["strategy"]: row for row in rows_of(sweep_in(tmp_path)) if row["step"] == "2"}
    assert [*last] == ["single", "ddp", "ddp_powersgd", "gossip"]
    assert (float(last["single"]["seconds"]), float(last["single"]["bytes_sent"])) == (pytest.approx(0.2), 0)
    assert float(last["ddp"]["seconds"]) > 0.2
    assert all(float(last[name]["bytes_sent"]) > 0 for name in ("ddp", "ddp_powersgd", "gossip"))
    assert "emulated" in Page(sweep_in(tmp_path) / "report.html").text
    assert "strategy.start_method" not in last["gossip"], "only single lacks it, which its name says"


def test_the_papers_three_methods_train_and_share_a_page(decgan, tmp_path):
    write_cifar(tmp_path / "images", np.random.default_rng(0).integers(0, 256, (6, 80, 3072), dtype=np.uint8))
    words = (*SHORT, "data.root=images", "network.latency_ms=10", "network.step_ms=100")
    for mark in ("10 strategy=ddp", "topology=ring,random_ring"):
        ended = decgan(*command(mark, *words), cwd=tmp_path)
        assert ended.code == 0, ended.err
    assert decgan(*command("report"), cwd=tmp_path).out == "figure.pdf\n"
    assert decgan("report", "multirun", cwd=tmp_path).code == 0
    text = Page(tmp_path / "multirun" / "report.html").text
    assert "strategy=ddp 1 " in text
    assert all(f"strategy=gossip_exact topology={name} 1 " in text for name in ("ring", "random_ring"))
