"""`decgan compare` on a script that writes as much as it can."""

import csv
import json
import os
import time

import pytest

from tests.cli.reports import Page

SCRIPT = """
import os, pathlib, sys
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.loggers import CSVLogger

class Model(BoringModel):
    def training_step(self, batch, index):
        self.log("train_loss", loss := self.step(batch))
        return loss

    def validation_step(self, batch, index):
        self.log("val_loss", self.step(batch), sync_dist=True)

    def on_validation_end(self):
        self.logger.experiment.add_text("note", "any logger's call")
        if self.trainer.is_global_zero:
            torch.save(self.state_dict(), "best.pt")
            assert "layer.weight" in torch.load("best.pt")
            with open("notes.txt", "a") as file:
                print("validated", file=file)
            if "remove" in sys.argv:
                os.remove("old/last.ckpt")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)

if __name__ == "__main__":
    torch.manual_seed(0)
    saver = ModelCheckpoint("old", filename="last", monitor="val_loss", enable_version_counter=False)
    trainer = Trainer(strategy="ddp", devices=8, num_nodes=2, logger=CSVLogger("logs"), callbacks=[saver])
    trainer.fit(Model())
    pathlib.Path("after_fit").touch()
"""
OWN_FILES = "old/last.ckpt", "best.pt", "notes.txt"

# The command takes the script over while torch and Lightning are imported.
pytestmark = pytest.mark.new_interpreters


@pytest.fixture
def project(tmp_path):
    (tmp_path / "old").mkdir()
    (tmp_path / "train.py").write_text(SCRIPT)
    for name in OWN_FILES:
        (tmp_path / name).write_text("mine")
        os.utime(tmp_path / name, (time.time() - 60,) * 2)
    return tmp_path


def assert_untouched(project):
    assert [(project / name).read_text() for name in OWN_FILES] == ["mine"] * len(OWN_FILES)
    assert {path.name for path in project.iterdir()} == {"train.py", "old", "best.pt", "notes.txt", "out"}


def test_a_script_runs_three_ways_and_its_files_stay_as_they_are(decgan, project):
    words = "--workers 2 --network home --step-ms 50 --steps 20 -o out train.py"
    ended = decgan("compare", *words.split(), cwd=project)
    assert ended.code == 0, ended.err
    assert_untouched(project)
    assert "the score is val_loss, and lower is better" in ended.err
    verdict = ended.out.splitlines()[0]
    assert " reached val_loss = " in verdict
    assert verdict.endswith("(emulated: 20 Mbit/s, latency 25 ms).")
    assert Page(project / "out" / "report.html").text.partition("train.py ")[2].startswith(verdict)
    with (project / "out" / "results.csv").open(newline="") as file:
        rows = [*csv.DictReader(file)]
    assert [(row["strategy"], int(row["step"])) for row in rows] == [
        (name, step) for name in ("single", "ddp", "gossip") for step in range(2, 21, 2)
    ]
    last = {row["strategy"]: row for row in rows}
    assert float(last["single"]["seconds"]) == 20 * 0.05
    assert float(last["ddp"]["seconds"]) > 20 * (0.05 + 2 * 0.025) > float(last["gossip"]["seconds"]) > 20 * 0.05
    assert int(last["single"]["bytes_sent"]) == 0 < min(int(last[name]["bytes_sent"]) for name in ("ddp", "gossip"))
    assert all(float(row["train_loss"]) > 0 for row in rows)
    assert json.loads((project / "out" / "gossip" / "summary.json").read_text())["workers"] == 2


def test_a_script_that_would_remove_a_file_of_the_users_is_stopped(decgan, project):
    ended = decgan("compare", "--steps", "10", "-o", "out", "train.py", "remove", cwd=project)
    assert ended.code == 1
    assert f"the script would change or remove {project / 'old' / 'last.ckpt'}" in ended.err
    assert_untouched(project)


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("missing.py", "SCRIPT must be a Python file, found no missing.py"),
        ("--methods ddp,fsdp train.py", "must be some of ddp, ddp_fp16"),
        ("--network moon train.py", "invalid choice: 'moon'"),
        ("-o old train.py", "--output must be a new or empty folder"),
        ("notes.py", "SCRIPT must call fit of a Lightning Trainer"),
    ],
)
def test_bad_input_is_refused_in_one_line(refused, project, words, reason):
    (project / "notes.py").write_text("print('nothing')")
    assert reason in refused("compare", *words.split())
