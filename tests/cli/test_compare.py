"""`decgan compare` on a script that writes as much as it can."""

import csv
import json

import pytest

from lightning_decgan.cli.comparing.goals import Wish, check_early, choose_goals
from lightning_decgan.utils.errors import UsageError
from tests.cli.reports import Page

SCRIPT = """
import logging, os, pathlib, warnings
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.loggers import CSVLogger
from torchmetrics import MeanAbsoluteError

class Model(BoringModel):
    def __init__(self):
        super().__init__()
        self.error = MeanAbsoluteError()

    def on_train_start(self):
        warnings.warn(f"a warning of rank {torch.distributed.get_rank()}")
        logging.getLogger("mine").warning("a warning in the %s", "log")

    def training_step(self, batch, index):
        self.log("train_loss", loss := self.step(batch))
        return loss

    def validation_step(self, batch, index):
        self.log("val_loss", self.step(batch), sync_dist=True)
        self.log("rank", float(self.global_rank))
        self.error.update(self(batch), batch[:, :2])
        self.log("error", self.error)

    def on_validation_end(self):
        self.logger.experiment.add_text("note", "any logger's call")
        if self.trainer.is_global_zero:
            torch.save(self.state_dict(), "best.pt")
            assert "layer.weight" in torch.load("best.pt")
            with open("notes.txt", "a") as file:
                print("validated", file=file)
            pathlib.Path("old/last.ckpt").unlink(missing_ok=True)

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
    for run in "single", "ddp", "gossip":
        assert ended.err.count(f"{run}: warning: a warning of rank 0\n") == 1
        assert ended.err.count(f"{run}: warning: a warning in the log\n") == 1
    assert "gossip: warning: a warning of rank 1\n" in ended.err
    verdict = ended.out.splitlines()[0]
    assert " reached val_loss = " in verdict
    assert "(emulated: 20 Mbit/s, latency 25 ms)." in verdict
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
    assert [float(row["rank"]) for row in last.values()] == [0, 0.5, 0.5], "a value is the mean over the workers"
    summary = json.loads((project / "out" / "gossip" / "summary.json").read_text())
    assert (summary["workers"], summary["modes"]) == (2, {"val_loss": ["min"], "error": ["min"]})


def test_a_script_without_a_trainer_is_refused_in_its_first_steps(refused, project):
    (project / "loop.py").write_text(
        "import torch\n"
        "optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)\n"
        "for step in range(1000):\n"
        "    optimizer.step()\n"
        "    print('step', step, flush=True)\n"
    )
    assert "it trains without a Lightning Trainer" in refused("compare", "-o", "out", "loop.py")
    assert (project / "out/single/output.log").read_text().count("step ") < 10


def summary_with(name, modes=(), monitors=()):
    rising = [{"values": {name: value, "other": value}} for value in (1.0, 2.0)]
    return {"validations": rising, "monitors": monitors, "modes": {name: modes}}


@pytest.mark.parametrize(
    ("name", "modes", "users", "is_maximized"),
    [
        ("val_loss", [], None, False),
        ("Loss/val/dataloader_idx_1", [], None, False),
        ("val_loss", ["max"], None, True),
        ("error", ["min", "min"], None, False),
        ("error", ["max"], "min", False),
        ("reward", [], "max", True),
    ],
)
def test_the_script_or_the_user_says_which_way_is_better(name, modes, users, is_maximized):
    (goal,) = choose_goals(Wish(None, users, None), summary_with(name, modes))
    assert (goal.name, goal.is_maximized) == (name, is_maximized)


@pytest.mark.parametrize(("name", "modes"), [("error", []), ("neg_loss", []), ("accuracy", ["min", "max"])])
def test_otherwise_the_command_asks_as_soon_as_the_score_is_logged(name, modes):
    wish = Wish(None, None, None)
    check_early(wish, summary_with(name, modes, monitors=["logged later"]))
    with pytest.raises(UsageError, match=f"a lower or a higher {name} is better: add --mode"):
        check_early(wish, summary_with(name, modes))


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
