"""Each machine of `decgan run` has a model on its own disk when it ends or leaves, and resumes it after a death."""

import contextlib
import json
from pathlib import Path

import pytest
import torch

from tests.distributed.lab import Lab, lab  # noqa: F401

pytestmark = pytest.mark.processes
SCRIPT = str(Path(__file__).with_name("saving_script.py"))


def test_no_step_is_lost_or_repeated_wherever_a_worker_leaves(lab: Lab):  # noqa: F811
    with contextlib.chdir(lab.folder):
        place = "--address", "127.0.0.1", "--port", str(lab.port), "--restarts", "1"
        machine = lab.start(*place, script=SCRIPT, arguments=["dies_then_leaves"])
    assert machine.wait(400) == 0, lab.log(0).read_text()
    found = json.loads((lab.folder / "found.json").read_text())
    assert found.pop("restart") == 8
    assert "the run goes on with step 9" in lab.log(0).read_text()
    assert found == {point: [int(point[-1]), 12, 3] for point in found}
    assert not (lab.folder / "nothing").exists()


def test_each_site_writes_its_own_model_under_its_own_names(lab: Lab):  # noqa: F811
    places = {"anna": ("--address", "127.0.0.1", "--port", str(lab.port)), "ben": ("--join", lab.invitation)}
    flags = "--data", "own", "--min-workers", "2", "--wait", "400", "--restarts", "0"
    for owner, place in places.items():
        (lab.folder / owner).mkdir()
        with contextlib.chdir(lab.folder / owner):
            lab.start(*place, *flags, script=SCRIPT, arguments=["friends", owner])
        lab.wait_until(lambda: "decgan run --join" in lab.log(0).read_text())
    lab.results()
    for number, owner in enumerate(places):
        home, log = lab.folder / owner, lab.log(number).read_text()
        assert lab.machines[number].returncode == 0, log
        (ended,), (left,) = (home / "ended").iterdir(), (home / "left").iterdir()
        assert ended.name.startswith("anna" if owner == "anna" else "last-")
        for checkpoint in map(torch.load, (ended, home / "final.ckpt", left)):
            assert (checkpoint["global_step"], checkpoint["hyper_parameters"]) == (12, {"owner": owner})
        assert torch.load(home / "fabric.pt")["owner"] == owner
        assert f"newest checkpoint is {left} (batch 12)" in log
    anna, ben = (torch.load(file)["state_dict"] for file in lab.folder.glob("*/ended/*"))
    assert anna == ben
