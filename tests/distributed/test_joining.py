"""Workers that `decgan run` starts join a run that goes on, leave it, and come back."""

# ruff: noqa: F811  # the fixture is imported
from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
import torch

from lightning_decgan.cli.commands import status
from lightning_decgan.launch.invitation import Invitation
from tests import interpreters
from tests.distributed.lab import (
    SCRIPT,
    Lab,
    lab,  # noqa: F401
)

pytestmark = pytest.mark.processes
SAME = ("loss", "tested", "weights", "lr", "saved")


def test_a_worker_joins_and_all_end_as_one(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    lab.begin(steps=200, least=2)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    monkeypatch.setenv("BATCH", "10")
    lab.start("--join", lab.invitation, steps=200, least=2)
    first, second = sorted(lab.results(), key=lambda found: found["worker"])
    assert (first["worker"], second["worker"]) == (0, 1)
    assert first["steps"] == second["steps"] == 200
    assert [first[key] for key in SAME] == [second[key] for key in SAME]
    assert first["tested"] == pytest.approx(first["on all data"], rel=1e-3), "after fit they validate together"
    assert first["saved"] > first["loss"], "one has written it, and all have read it"
    assert first["epochs"][0][1:] == [1, 40]
    assert first["epochs"][-2][1:] == [2, pytest.approx(640 / (16 + 10), abs=4)], "together one pass through the data"
    assert second["epochs"][-2] == first["epochs"][-2]
    assert "secret" not in lab.log(0).read_text(), "others may read it, and whoever has set the key knows it"


def test_whoever_joins_ends_the_epoch_of_a_stream_with_the_others(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STREAM", "yes")
    monkeypatch.setenv("AVERAGE", "yes")  # since the second epoch, whose schedule others do not have when they come
    lab.begin(steps=200, least=2)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    lab.start("--join", lab.invitation, steps=200, least=2)
    first, second = lab.results()
    assert first["steps"] == second["steps"] == 200
    assert [first[key] for key in SAME] == [second[key] for key in SAME]


def test_epochs_follow_the_workers_and_nobody_waits_at_their_end_for_one_that_is_frozen(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SELDOM", "yes")
    lab.begin("--workers", "3", steps=100_000)
    lab.wait_until(lambda: len(lab.pids()) == 3)
    first, *others = lab.pids()
    lab.wait_until(lambda: lab.epochs(first)[-1].is_of(3))
    os.kill(first, signal.SIGSTOP)
    frozen_in = lab.epochs(others[0])[-1].number + 1
    try:
        lab.wait_until(lambda: all(lab.epochs(pid)[-1].is_of(2) for pid in others))
    finally:
        os.kill(first, signal.SIGCONT)
    assert (frozen_in + 1, 3) in [epoch[:2] for epoch in lab.epochs(others[0])], "before it was evicted"
    lab.wait_until(lambda: all(lab.epochs(pid)[-1].is_of(3) for pid in others))
    # A worker that was evicted has not heard where the epochs of its absence have ended.
    missed = {epoch.number for epoch in lab.epochs(others[0]) if epoch.workers == 2}
    ends = {(epoch.number, epoch.step) for pid in others for epoch in lab.epochs(pid)}
    ends |= {(epoch.number, epoch.step) for epoch in lab.epochs(first) if epoch.number not in missed}
    for number, step in ends:  # the news of an epoch's new end may cross a batch or two that another worker has begun
        assert abs(step - dict(ends)[number]) <= (0 if number < frozen_in else 2), sorted(ends)


def test_of_two_workers_with_other_epochs_behind_them_one_joins_again(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("APART", "yes")
    lab.begin("--workers", "2", steps=250)
    first, second = lab.results()
    assert "in epochs of another length" in lab.log(0).read_text()
    assert first["steps"] == second["steps"] == 250
    assert first["epochs"][-1] == second["epochs"][-1]
    assert first["weights"] == second["weights"]


def test_a_fast_newcomer_sets_the_pace_and_status_shows_the_shares(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SELDOM", "yes")
    monkeypatch.setenv("STEP_SECONDS", "0.3")
    lab.begin(steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    monkeypatch.setenv("STEP_SECONDS", "0.03")
    lab.start("--join", lab.invitation, steps=100_000)
    lab.wait_until(lambda: len(lab.pids()) == 2 and len(lab.epochs(lab.pids()[1])) > 8)
    slow, fast = (lab.epochs(pid)[-1] for pid in lab.pids())
    assert abs(slow.number - fast.number) <= 1
    assert slow.swaps > 10
    lines = status.describe(*status.look(Invitation.parse(lab.invitation)))
    shares = [int(re.search(r"(\d+) %", line)[1]) for line in lines[2:4]]
    assert shares[0] < 25 < 75 < shares[1], lines


def test_a_hand_written_loop_is_joined_and_resumed(lab: Lab) -> None:
    example = str(Path(__file__).parents[2] / "examples" / "plain_loop.py")
    options = {"script": example, "arguments": ["--steps", "1000000", "--checkpoint", str(lab.folder / "last.pt")]}
    lab.start("--address", "127.0.0.1", "--port", str(lab.port), **options)
    lab.wait_until(lambda: "workers: 1" in lab.log(0).read_text())
    lab.start("--join", lab.invitation, **options)
    lab.wait_until(lambda: lab.log(0).read_text().count("workers: 2") > 1)
    for machine in lab.machines:
        machine.terminate()
        machine.wait()
    saved = torch.load(lab.folder / "last.pt")["steps"]
    options["arguments"][1] = str(saved + 400)
    options["arguments"].append("--resume")
    assert lab.start("--address", "127.0.0.1", "--workers", "2", **options).wait(200) == 0
    steps = [int(step) for step in re.findall(r"^step (\d+), workers: 2, ", lab.log(2).read_text(), re.MULTILINE)]
    assert saved < steps[0] <= steps[-1] <= saved + 400


def test_a_worker_that_was_killed_comes_back_and_one_that_leaves_does_not(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PART", "0.2")  # of the validation data: less than a batch for each of three
    lab.begin("--workers", "2", steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 2)
    monkeypatch.setenv(interpreters.TURNED_OFF, "1")  # a fork would not show its command line
    guest = lab.start("--join", lab.invitation, steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 3)
    processes = subprocess.run(["ps", "-ww", "-eo", "args"], capture_output=True, text=True).stdout
    assert f"--join 127.0.0.1:{lab.port} " in processes, "without the key: other users could join"
    os.kill(lab.pids()[0], signal.SIGKILL)  # who began the run
    lab.wait_until(lambda: "3) has joined the run" in lab.log(0).read_text())
    guest.send_signal(signal.SIGTERM)
    lab.wait_until(lambda: "worker_left" in lab.log(0).read_text())
    assert guest.wait(30) == 128 + signal.SIGTERM
    assert lab.machines[0].poll() is None, "the others go on"


def test_a_run_grows_from_one_worker_to_eight_and_shrinks_to_one(lab: Lab) -> None:
    def last_epoch() -> list[int]:
        """Its number, workers and batches, as the worker that began the run has seen them."""
        return json.loads(diary.read_text() or "[0, 0, 0]")

    lab.begin(steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    (diary,) = lab.folder.glob("epoch-*")
    four, three = (lab.start("--join", lab.invitation, "--workers", count, steps=100_000) for count in "43")
    lab.wait_until(lambda: last_epoch()[1] == 8 and last_epoch()[2] < 10)
    four.send_signal(signal.SIGUSR1)  # SLURM's notice
    lab.wait_until(lambda: last_epoch()[1] == 4)
    three.send_signal(signal.SIGINT)
    lab.wait_until(lambda: last_epoch()[1:] == [1, 40])
    assert (four.wait(60), three.wait(60)) == (128 + signal.SIGUSR1, 128 + signal.SIGINT)
    log = lab.log(0).read_text()
    have_left = ", ".join(re.findall(r"workers? ([\d, ]+)\) has left", log)).split(", ")
    assert (len(have_left), log.count("worker_lost")) == (7, 0), "all have said goodbye"


def test_whoever_is_left_alone_goes_on_after_its_worker_has_died(lab: Lab) -> None:
    lab.begin(steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    lab.start("--join", lab.invitation, steps=100_000)
    lab.wait_until(lambda: len(lab.pids()) == 2)
    lab.machines[0].send_signal(signal.SIGTERM)
    lab.wait_until(lambda: "worker_left" in lab.log(1).read_text())
    os.kill(lab.pids()[-1], signal.SIGKILL)
    lab.wait_until(lambda: "a run begins here" in lab.log(1).read_text())


def test_a_worker_that_pauses_for_more_workers_ends_with_one_that_does_not(lab: Lab) -> None:
    lab.begin(steps=150, least=2)
    lab.wait_until(lambda: "decgan run --join" in lab.log(0).read_text())  # or the second may take the port and begin
    lab.start("--join", lab.invitation, "--wait", "600", steps=150, least=3)
    assert [found["steps"] for found in lab.results()] == [150] * 2
    assert "training pauses until there are 3 workers" in lab.log(1).read_text()


def test_who_does_not_fit_is_refused(lab: Lab) -> None:
    lab.begin(steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    edited = lab.folder / "edited.py"
    code = Path(SCRIPT).read_text().replace("  # a download", "").replace("Linear(600, 600)", "Linear(600, 6 * 100)")
    edited.write_text(code.replace("square().mean()\n", "abs().mean()\n").replace("lr=1e-2)", "lr = 1e-2)  # Adam"))
    wrong = {
        "does not know this run's key": (f"127.0.0.1:{lab.port}/another", 8, SCRIPT),
        "parameter layer.weight": (lab.invitation, 9, SCRIPT),
        "other code than the run in Line.training_step: ": (lab.invitation, 8, str(edited)),
        "198.51.100.1": (f"198.51.100.1:{lab.port}/secret", 8, SCRIPT),
    }
    for invitation, width, script in wrong.values():
        lab.start("--wait", "2", "--join", invitation, steps=100_000, width=width, script=script)
    for number, message in enumerate(wrong, start=1):
        assert lab.machines[number].wait(300) == 2
        assert message in lab.log(number).read_text()
    assert "edited.py differs from the script on " in lab.log(3).read_text()
    heard = "refused: it has not shown this run's key", "it has: parameter layer.weight", "refused: it has other code"
    lab.wait_until(lambda: all(line in lab.log(0).read_text() for line in heard))
    assert "worker_joined" not in lab.log(0).read_text()


@pytest.mark.parametrize("line", ["--port PORT", "--join 203.0.113.7:PORT/secret --wait 600"])
def test_a_run_begins_at_an_address_that_only_others_can_use(lab: Lab, line: str) -> None:
    """Of a router that passes its port on to this machine, say; the second line is the same on all machines."""
    words = line.replace("PORT", str(lab.port)).split()
    lab.start("--address", "203.0.113.7", *words, "--workers", "2", steps=150, least=3)
    lab.wait_until(lambda: lab.workers_seen() == 2)
    lab.start("--join", lab.invitation, steps=150, least=3)
    assert [found["steps"] for found in lab.results()] == [150] * 3


def test_a_run_that_begins_anew_at_its_address_joins_those_who_have_gone_on(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when a cluster starts the job of the first machine again, with the same line."""
    lab.begin(steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 1)
    monkeypatch.setenv("OLDER", "a run of this machine that logged to the same folder")
    lab.start("--join", lab.invitation, steps=100_000)
    lab.wait_until(lambda: lab.workers_seen() == 2)
    lab.machines[0].kill()
    lab.wait_until(lambda: "worker_lost" in lab.log(1).read_text())
    lab.wait_until(lambda: "others can join from now on by: decgan run --join 127.0.0.1:" in lab.log(1).read_text())
    lab.wait_until(lambda: [*lab.folder.glob("disk-*/lightning_logs/version_0-*")])
    (older,) = lab.folder.glob("disk-*/lightning_logs/version_0/metrics.csv")
    assert older.read_text() == "of last week"
    lab.wait_until(lambda: lab.epochs(lab.pids()[-1])[-1].is_of(1))  # the newcomer's epoch is a whole pass again
    lab.begin(steps=100_000)
    lab.wait_until(lambda: "worker_joined" in lab.log(1).read_text())
    lab.wait_until(lambda: "[joined]" in lab.log(2).read_text())
    assert "split" not in lab.log(1).read_text()
