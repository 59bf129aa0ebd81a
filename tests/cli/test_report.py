"""`decgan report`: what its page says of a run, and how it behaves in a browser."""

import json
import math
import os
import re
import shutil
import subprocess
import time
import urllib.request
from types import SimpleNamespace

import matplotlib.text
import pytest

from lightning_decgan.cli.drawing.charts import draw_chart, over_seeds
from lightning_decgan.gan_trainer.callbacks import own_curves
from lightning_decgan.gan_trainer.commands import report
from lightning_decgan.gan_trainer.drawing import paper_figure
from lightning_decgan.gan_trainer.runs.facts import read_metrics
from lightning_decgan.gan_trainer.runs.folder import OWN_CURVES
from tests.cli.reports import SCORE, Page, change_summary, column, course


@pytest.fixture
def copy(run, tmp_path):
    """A copy of a run's folder, whose files may be changed."""
    return shutil.copytree(run, tmp_path / "copy")


def test_a_page_says_what_the_files_of_its_run_say(run, decgan, tmp_path):
    assert decgan("report", run, "-o", "page.html", cwd=tmp_path).out == "page.html\n"
    page, summary = Page(tmp_path / "page.html"), json.loads((run / "summary.json").read_text())
    assert "Trained for 4 steps by 2 workers." in page.text
    for name, score in summary["scores"].items():
        assert f"{name.replace('_', ' ')} {score:.4g}" in page.text
        assert f"{summary['scores_before'][name]:.4g} before training" in page.text
    assert "features: digits_cnn" in page.text
    assert ".rounds 2" in page.text
    typed = page.text.partition(" Options ")[2].partition(" All options ")[0]
    assert typed.startswith("debug default image_size 8 strategy .start_method fork ~callbacks .progress_bar")
    assert "batch_size" not in typed, "debug=default has set it"
    assert f"decgan train resume={run} steps=+2000" in page.text
    for name in (SCORE, "d_loss", "gossip/relative_consensus_distance"):
        assert course(name, column(run, name)) in page.curves
    assert [image.get("data-step") for image in page.all("img")] == ["0", "2", "4", None], "and the real images"
    assert all("alt" in image for image in page.all("img"))


def test_the_page_of_a_resumed_run_begins_where_the_training_began(copy, decgan, tmp_path):
    assert decgan("train", f"resume={copy}", "steps=+2", "hydra.run.dir=next", cwd=tmp_path).code == 0
    page = Page(tmp_path / "next" / "report.html")
    assert [image.get("data-step") for image in page.all("img")] == ["0", "2", "4", "6", None]
    assert re.search(r"Options debug default .* resume \S+ steps \+2 .*All options", page.text)
    assert course("d_loss", column(copy, "d_loss") + column(tmp_path / "next", "d_loss")) in page.curves
    shutil.rmtree(copy)
    assert decgan("report", "next", cwd=tmp_path).code == 0
    assert "0" not in [image.get("data-step") for image in Page(tmp_path / "next" / "report.html").all("img")]


def test_a_page_needs_no_other_file_and_is_small(run, decgan, tmp_path):
    assert decgan("report", run, "-o", "page.html", cwd=tmp_path).code == 0
    page = Page(tmp_path / "page.html")
    links = [element.get("src") or element.get("href") or element.get("xlink:href") for _, element in page.elements]
    assert {link.partition(",")[0] for link in links if link and not link.startswith("#")} == {"data:image/webp;base64"}
    assert "http" not in page.text
    pictures = sum(len(image["src"]) for image in page.all("img"))
    assert (tmp_path / "page.html").stat().st_size - pictures < 150_000


def test_a_distance_that_spans_a_wide_range_has_a_logarithmic_scale():
    steep = {"run": [{0: 1.0, 7: 1000.0}]}
    loss, distance = ({*re.findall(r">([^<]+)</text>", draw_chart(title, steep).svg)} for title in ("loss", "distance"))
    assert {"1", "10", "100", "1,000"} <= distance
    assert "10" not in loss


def test_a_long_curve_is_drawn_as_means_with_their_range():
    curve = over_seeds([{step: float(step % 2) for step in range(1, 1001)}])
    assert curve.x.tolist() == [*range(20, 1001, 20)]
    assert ({*curve.mean}, {*curve.low}, {*curve.high}) == ({0.5}, {0}, {1})


def test_seeds_that_were_scored_at_other_times_are_compared_where_all_have_scores():
    seeds = [{1.0: 9.0, 5.0: 1.0}, {2.0: 3.0, 6.0: 3.0}]
    chart = draw_chart("score", {"ring": seeds, "never scored": [seeds[0], {}]}, x_label="seconds")
    ((name, _, curve),) = chart.lines
    assert (name, [part.tolist() for part in curve]) == ("ring", [[2, 5], [5, 2], [3, 1], [7, 3]])
    assert ">seconds</text>" in chart.svg


def test_metrics_are_read_by_batches_and_without_what_is_not_finite_or_half_written(tmp_path):
    lines = [f"d_loss,g_loss,step,epoch,{SCORE}", *(f"{1 / (1 + step)},nan,{step},0," for step in range(100))]
    lines += [",,49,0,90.0", ",,99,0,30.0", "0.5,0."]
    (tmp_path / "csv").mkdir()
    (tmp_path / "csv" / "metrics.csv").write_text("\n".join(lines))
    assert read_metrics(tmp_path) == {"d_loss": {step: 1 / step for step in range(1, 101)}, SCORE: {50: 90, 100: 30}}


def test_what_files_say_is_text_and_no_part_of_the_page(copy, decgan, tmp_path):
    evil = "</p><script>alert(1)</script>"
    change_summary(copy, status="failed", error=evil, topology=evil)
    config = (copy / "config.yaml").read_text()
    (copy / "config.yaml").write_text(f"{config}'{evil}': '{evil}'\n")
    metric = rf'$\frac$ 猫 "{evil}'
    (copy / OWN_CURVES).write_text(json.dumps([1, {metric: 1.0}]) + "\n")
    with matplotlib.rc_context({"text.usetex": True, "text.latex.preamble": r"\undefined"}):
        assert decgan("report", copy, cwd=tmp_path).code == 0
    page = Page(copy / "report.html")
    assert page.text.count(evil) >= 5
    assert metric in page.text
    assert course(metric, [(1, 1.0)]) in page.curves
    assert len(page.all("script")) == 1


def test_a_page_can_name_a_folder_whose_name_is_no_text(copy, decgan, tmp_path):
    with (copy / "config.yaml").open("a") as file:
        file.write(r'folder: "k\udce4tzchen"')
    assert decgan("report", copy, cwd=tmp_path).code == 0
    assert r"k\udce4tzchen" in Page(copy / "report.html").text


JOINED = {"kind": "joined", "step": 1, "worker": 2, "neighbor": 2, "detail": "1 other, in 1.0 s", "time": 0.0}


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"status": "failed", "error": "ended by SIGTERM"}, "Ended after 4 of 4 steps: ended by SIGTERM"),
        ({"status": "running"}, "Training: 4 of 4 steps by "),
        ({"lost_workers": [1], "members": [0], "workers": 1}, "by 2 workers; lost on the way: worker 1."),
        ({"lost_workers": [0], "members": [1, 2], "events": [JOINED]}, "by 2 workers; lost on the way: worker 0."),
        ({"scores": None, "scores_before": None}, "Trained for 4 steps"),
    ],
    ids=str,
)
def test_a_page_says_how_its_run_ended(copy, decgan, tmp_path, fields, text):
    change_summary(copy, **fields)
    assert decgan("report", copy, cwd=tmp_path).code == 0
    assert text in Page(copy / "report.html").text


def test_the_page_of_a_machine_that_has_joined_has_its_curves_and_all_machines(copy, decgan, tmp_path):
    shutil.rmtree(copy / "csv")
    trainer = SimpleNamespace(is_global_zero=False, loggers=[None], sanity_checking=False, world_size=2)
    curves = own_curves.OwnCurves(copy / OWN_CURVES)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(own_curves, "training_batches", lambda trainer: 4)
        patch.setattr(own_curves.internals, "last_logged", lambda trainer: ({}, {"d_loss": 0.4321, "g_loss": math.nan}))
        curves.on_validation_end(trainer)
    both = {"batches": 600, "samples": 4800, "seconds": 60.0, "models": 12.0, "waits": {"averaging": 2.0}}
    as_stored_earlier = {"host": "ben", "own_rate": 80.0, "run_rate": 160.0, "bits": 0.15, "has_own_data": False}
    change_summary(copy, machines=[both | {"host": "anna", "bytes_sent": 3_000_000}, both | as_stored_earlier])
    assert decgan("report", copy, cwd=tmp_path).code == 0
    text = Page(copy / "report.html").text
    rows = "anna 4,800 60 s 3.0 MB 12.0 times averaging 2 s ben 4,800 60 s - 12.0 times averaging 2 s"
    for words in ("0.4321", "by 2 workers on 2 machines", rows):
        assert words in text


def test_a_run_that_fell_silent_is_not_said_to_train(copy, decgan, tmp_path):
    change_summary(copy, status="running")
    for path in (copy / "summary.json", copy / "config.yaml"):
        os.utime(path, (0, 0))
    assert decgan("report", copy, "--live", cwd=tmp_path).code == 0, "there is nothing to wait for"
    page = Page(copy / "report.html")
    assert "Ended without a word, or hangs: nothing was written since 1970-01-01" in page.text
    assert "data-refresh" not in page.all("body")[0]


def test_a_live_page_is_written_again_until_training_ends(copy, decgan, tmp_path, monkeypatch):
    def finish(seconds):
        assert (seconds, Page(copy / "report.html").all("body")) == (10, [{"data-refresh": "10"}])
        change_summary(copy, status="finished")

    change_summary(copy, status="running")
    clock = SimpleNamespace(time=time.time, sleep=finish)
    monkeypatch.setattr(
        "lightning_decgan.gan_trainer.commands.report.time", clock
    )  # not `time.sleep`, which other threads call too
    assert decgan("report", copy, "--live", cwd=tmp_path).code == 0
    page = Page(copy / "report.html")
    assert "Trained for 4 steps" in page.text
    assert page.all("body") == [{}], "nobody loads it again"


def test_a_run_that_never_began_has_a_page_that_says_so(run, decgan, tmp_path):
    shutil.copy(run / "config.yaml", tmp_path)
    assert decgan("report", ".", cwd=tmp_path).code == 0
    page = Page(tmp_path / "report.html")
    assert "Has not begun to train" in page.text
    assert "It has no checkpoint" in page.text


def test_a_folder_without_a_run_is_refused_in_one_line(refused):
    assert refused("report", ".").startswith(". must be the folder of a run or a sweep")
    assert "argument RUN: must be a run's folder" in refused("report", "nowhere")


# In a browser


class Browser:
    """Debian's chromium, by the protocol of WebDriver."""

    def __init__(self, port, profile):
        self.url = f"http://127.0.0.1:{port}/session"
        switches = ["headless=new", "no-sandbox", "disable-gpu", "disable-quic", "no-first-run", "disable-sync"]
        switches += ["disable-background-networking", "disable-component-update", f"user-data-dir={profile}"]
        options = {"goog:chromeOptions": {"args": switches}, "goog:loggingPrefs": {"browser": "ALL"}}
        self.url += "/" + self.post("", capabilities={"alwaysMatch": options})["sessionId"]

    def post(self, command, **arguments):
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(self.url + command, json.dumps(arguments).encode(), headers)
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.load(answer)["value"]

    def run(self, script):
        return self.post("/execute/sync", script=script, args=[])


@pytest.fixture
def browser(tmp_path):
    if not shutil.which("chromedriver"):
        pytest.skip("needs chromium and its chromedriver")
    with subprocess.Popen(["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True) as driver:
        port = next(match[1] for line in driver.stdout if (match := re.search(r"successfully on port (\d+)", line)))
        browser = Browser(port, tmp_path / "profile")
        yield browser
        urllib.request.urlopen(urllib.request.Request(browser.url, method="DELETE"), timeout=60)
        driver.terminate()


def test_the_slider_moves_through_samples_by_keyboard(run, decgan, tmp_path, browser):
    assert decgan("report", run, "-o", "page.html", cwd=tmp_path).code == 0
    phone = {"width": 390, "height": 800, "deviceScaleFactor": 1, "mobile": True}
    browser.post("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=phone)
    browser.post("/url", url=(tmp_path / "page.html").as_uri())
    assert browser.run("return document.documentElement.scrollWidth") == 390, "nothing sticks out"
    seen = """return [document.querySelector("output").textContent,
        ...[...document.querySelectorAll(".samples img")].filter(i => i.checkVisibility()).map(i => i.dataset.step)]"""
    assert browser.run(seen) == ["4", "4"]
    (slider,) = browser.post("/element", using="css selector", value="input[type=range]").values()
    browser.post(f"/element/{slider}/value", text="\ue012")  # the left arrow
    assert browser.run(seen) == ["2", "2"]
    browser.post("/refresh")
    assert browser.run(seen) == ["2", "2"], "a page that loads itself again stays where it was"
    assert browser.post("/se/log", type="browser") == []


def test_a_runs_folder_stands_for_its_last_checkpoint_or_says_where_that_is(copy, decgan, refused, tmp_path):
    last = copy / "checkpoints" / "last.ckpt"
    change_summary(copy, checkpoint_elsewhere="m2:/runs/last.ckpt")
    expected = f"the last checkpoint of {copy} is m2:/runs/last.ckpt; to use an older one, name {last}"
    assert refused("sample", copy) == expected
    assert decgan("report", copy, cwd=tmp_path).code == 0
    assert "Its last checkpoint is m2:/runs/last.ckpt" in Page(copy / "report.html").text
    change_summary(copy, checkpoint_elsewhere=None, file_suffix="-apart-1")
    last.rename(last.with_name("last-apart-1.ckpt"))
    assert decgan("sample", copy, cwd=tmp_path).code == 0


def test_what_was_logged_while_the_network_had_split_the_run_is_on_its_page(copy, decgan, tmp_path):
    curve = course("d_loss", column(copy, "d_loss"))
    (copy / "csv").rename(copy / "csv-apart-1")
    assert decgan("report", copy, cwd=tmp_path).code == 0
    assert curve in Page(copy / "report.html").curves


@pytest.fixture
def sweep(run, tmp_path):
    """Three jobs with different learning rates."""
    for job in range(3):
        folder = shutil.copytree(run, tmp_path / "sweep" / str(job), ignore=shutil.ignore_patterns("checkpoints"))
        options = (folder / "config.yaml").read_text()
        (folder / "config.yaml").write_text(re.sub(r"(?m)^lr: .*", f"lr: {job + 1}", options))
    return tmp_path / "sweep"


def test_a_figure_shows_the_chosen_score_in_the_width_of_a_column(sweep, decgan, tmp_path, monkeypatch):
    figures = []
    save = paper_figure.save_figure
    monkeypatch.setattr(paper_figure, "save_figure", lambda figure, path: figures.append(figure) or save(figure, path))
    words = "-o", "figure.pdf", "--score", "kernel_distance", "--against", "step", "--label", "lr=3", "Ours"
    assert decgan("report", sweep, *words, cwd=tmp_path).out == "figure.pdf\n"
    (figure,) = figures
    validations = json.loads((sweep / "0" / "summary.json").read_text())["validations"]
    points = [[each["step"], each["values"]["kernel_distance"]] for each in validations]
    assert [line.get_xydata().tolist() for line in figure.axes[0].lines] == [points] * 3
    assert [text.get_text() for text in figure.legends[0].texts] == ["Ours", "lr=1", "lr=2"]
    assert figure.get_figwidth() == 3.25
    assert min(text.get_fontsize() for text in figure.findobj(matplotlib.text.Text) if text.get_text()) >= 8
    content = (tmp_path / "figure.pdf").read_bytes()
    assert content.startswith(b"%PDF")
    assert b"/Type3" not in content


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("-o a.svg --score fid", r"--score must be one of .*kernel_distance.*, found fid"),
        ("-o a.png --label lr=4 A", "--label must name options of a setting, found lr=4"),
        ("-o a.png --label lr=1 A --label lr=2 A", "--label must give each setting another text"),
        ("-o a.png --live", "--live needs an output that ends in .html"),
        ("--score kernel_distance", "--score needs an output that ends in .pdf"),
    ],
)
def test_a_figure_that_cannot_be_drawn_is_refused(sweep, refused, words, reason):
    assert re.match(reason, refused("report", sweep, *words.split()))


def test_a_large_sweep_lists_all_runs_and_draws_the_curves_of_the_best(sweep, decgan, tmp_path, monkeypatch):
    monkeypatch.setattr(report, "MOST_DETAILED_RUNS", 1)
    monkeypatch.setattr("lightning_decgan.utils.terminal.LINE_SECONDS", -1)
    change_summary(sweep / "1", scores={"frechet_distance": 0.5})
    assert "reading the runs: 2 of 3" in decgan("report", sweep, cwd=tmp_path).err
    page = Page(sweep / "report.html")
    assert [article["id"] for article in page.all("article")] == ["1"]
    assert [link["href"] for link in page.all("a")] == ["#1"]
    assert all(f"lr={job + 1} " in page.text.partition(" Runs ")[2] for job in range(3))
