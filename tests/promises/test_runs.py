"""The folder of an earlier release's run, and its exported generator, serve every command with the right values."""

import json
import tempfile

import numpy as np
import pytest
import torch
from PIL import Image

from lightning_decgan import load_generator
from lightning_decgan.data import ImageFolderDataModule
from lightning_decgan.gan_trainer.runs.trained import load_trained
from tests.pictures import PIXELS
from tests.promises.write_files import FILES, images_of

RELEASES = sorted(archive.stem for archive in FILES.glob("*.zip"))
pytestmark = pytest.mark.parametrize("release", RELEASES, scope="module")


@pytest.fixture(scope="module")
def expected(stored, release):
    expected = torch.load(stored / release / "expected.pt")["run"]
    if release == "830b7e6":  # it drew its validation images at random, and now gets those of the later releases
        expected["validation"] = torch.load(stored / "eadcbcb" / "expected.pt")["run"]["validation"]
    return expected


@pytest.fixture(scope="module")
def command(decgan, stored):
    def run(*words):
        ended = decgan(*words, cwd=stored)
        assert ended.code == 0, ended.err
        return ended.out

    return run


@pytest.fixture(scope="module")
def resumed(command, stored, release):
    """The folder of the run that goes on for four steps; the old one stays as it was."""
    before = {file: file.read_bytes() for file in (stored / release).rglob("*") if file.is_file()}
    command("train", f"resume={release}/run", "steps=+4", "data.root=images", f"hydra.run.dir={release}-resumed")
    assert before == {file: file.read_bytes() for file in (stored / release).rglob("*") if file.is_file()}
    return stored / f"{release}-resumed"


def assert_is_scored_on(validation, command, stored, run, monkeypatch, tmp_path):
    monkeypatch.setenv("DECGAN_CACHE_DIR", tempfile.mkdtemp(dir=tmp_path))  # or no image would be read again
    PIXELS.seen.clear()
    features = ("--features", "tests.pictures:PIXELS", "--scorer", "torchmetrics", "--samples", 8)
    command("evaluate", run, "--data-root", "images", *features, "--json", tmp_path / "scores.json")
    images = ImageFolderDataModule(stored / "images", image_size=8, channels=1).load()
    assert [row for row in range(len(images)) if images[row][0].numpy().tobytes() in PIXELS.seen] == validation
    assert json.loads((tmp_path / "scores.json").read_text())["scores"]["frechet_distance"] > 0


def test_it_draws_the_same_images(command, stored, release, expected, tmp_path):
    torch.testing.assert_close(images_of(load_generator(stored / release / "run")), expected["images"])
    command("sample", f"{release}/run", "-n", 4, "-o", tmp_path / "samples.png")
    now, then = (np.asarray(Image.open(folder / "samples.png"), int) for folder in (tmp_path, stored / release))
    assert np.abs(now - then).max() <= 1


def test_each_workers_own_model_is_read_and_their_mean_is_the_consensus(stored, release):
    trained = load_trained(stored / release / "run")
    flat = lambda model: torch.nn.utils.parameters_to_vector(model.parameters()).detach()  # noqa: E731
    consensus = flat(trained.model)
    first, second = (flat(model) for _, model in trained.worker_models())
    assert (first - second).abs().max() > 1e-4
    torch.testing.assert_close((first + second) / 2, consensus)


@pytest.mark.usefixtures("recwarn")  # its input gets a warning
def test_it_is_scored_on_the_images_that_it_has_held_back(command, stored, release, expected, monkeypatch, tmp_path):
    assert_is_scored_on(expected["validation"], command, stored, f"{release}/run", monkeypatch, tmp_path)


@pytest.mark.usefixtures("recwarn")  # its input gets a warning
def test_its_generator_is_exported_and_one_that_it_has_exported_loads(
    command, stored, release, expected, monkeypatch, tmp_path
):
    command("export", f"{release}/run", "-o", tmp_path / "generator.ckpt")
    rounding = torch.finfo(torch.half).eps * expected["images"].abs().max().item()  # the file holds 16-bit weights
    for file in (tmp_path / "generator.ckpt", *(stored / release).glob("generator.ckpt")):  # 830b7e6 could not export
        torch.testing.assert_close(images_of(load_generator(file)), expected["images"], rtol=0, atol=rounding)
        assert_is_scored_on(expected["validation"], command, stored, file, monkeypatch, tmp_path)


def test_its_report_has_curves_samples_and_workers(command, release, tmp_path):
    command("report", f"{release}/run", "-o", tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    for part in ("frechet distance", "d_loss", "data:image/webp", "one_peer_exponential", "finished"):
        assert part in page


@pytest.mark.processes
def test_it_goes_on_to_the_weights_of_the_uninterrupted_run(resumed, stored, release, expected):
    before, after = (
        torch.nn.utils.parameters_to_vector(load_trained(run).model.parameters()).detach()
        for run in (stored / release / "run", resumed)
    )
    if release != "830b7e6":  # it goes on with other training images, and generates the classes of the real ones
        assert (after - expected["final"]).norm() < 0.01 * (before - expected["final"]).norm()
    assert not torch.equal(after, before)
    summary, earlier = (json.loads((run / "summary.json").read_text()) for run in (resumed, stored / release / "run"))
    assert (summary["steps"], summary["images_seen"]) == (8, 64)
    # The scores of 830b7e6 are of other images and another classifier, and must not stand beside today's.
    assert (summary["scores_before"] == earlier["scores_before"]) == (release != "830b7e6")


@pytest.mark.processes
def test_the_run_that_goes_on_holds_the_same_images_back(command, stored, resumed, expected, monkeypatch, tmp_path):
    assert_is_scored_on(expected["validation"], command, stored, resumed, monkeypatch, tmp_path)
