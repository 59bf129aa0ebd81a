"""One `decgan train` on two workers. tests/cli/ has the command's options and errors."""

import json

import pytest
from PIL import Image

from tests.cli.conftest import decgan, run, trained  # noqa: F401


def test_a_run_leaves_one_folder_with_everything_in_it(run):  # noqa: F811
    assert [path.name for path in run.parents[2].iterdir()] == ["outputs"], "nothing else where it was started"
    assert {path.name for path in run.iterdir()} >= {
        *("config.yaml", "train.log", "csv", "tensorboard", "samples", "checkpoints", "summary.json", "report.html"),
    }
    names = sorted((run / "samples").iterdir())
    assert [path.name for path in names] == ["real.png", *(f"step-00000{step}-consensus.png" for step in (0, 2, 4))]
    for path in names:
        with Image.open(path) as image:
            image.verify()


def test_the_summary_tells_of_all_workers(run):  # noqa: F811
    summary = json.loads((run / "summary.json").read_text())
    told = (summary["status"], summary["workers"], summary["topology"], summary["rounds"])
    assert told == ("finished", 2, "one_peer_exponential", 2)
    assert (summary["steps"], summary["images_seen"]) == (4, 2 * 4 * 8)
    assert summary["spectral_gap"] == pytest.approx(1.0)
    first, second = summary["bytes_sent_per_worker"]
    assert first == pytest.approx(second, rel=0.05)  # the first also sends the initial state
    assert second > 0
    assert summary["consensus_distance"] > 0
    assert summary["features"] == "digits_cnn"
    assert summary["scores"] != summary["scores_before"]
