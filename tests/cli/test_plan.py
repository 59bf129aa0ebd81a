"""`decgan plan`: what it advises from numbers, and from a network that it measures."""

import json
import re
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from lightning_decgan.cli.main import main
from lightning_decgan.peers.transport.emulation import Network
from tests.distributed.workers import free_port


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--mbit 10000 --latency-ms 1", "carry the whole model exactly"),
        ("--mbit 10000 --latency-ms 1", " 5.5 MB more for gossip"),
        ("--mbit 10 --workers 16", "carry 33 % of the model in 1 bit a number: 9.6 Mbit/s each way"),
        ("--mbit 10 --workers 16", " 27.5 MB more for gossip"),
        ("--mbit 100 --max-mbit 10", ": 9.6 Mbit/s each way"),
        ("--mbit 100 --max-mbit 10", "decgan run --max-mbit 10"),
        ("--mbit 100 --gpus 1 4 4", "44 MB on each GPU to train"),
        ("--mbit 100 --gpus 1 4 4", " 88 MB for the mean"),
        ("--mbit 88 --workers 4", "with DDP             1.6 s\n  with DDP in 16 bits  0.85 s\n"),
        ("--mbit 88 --workers 4 --latency-ms 50", "with DDP             1.9 s\n  with DDP in 16 bits  1.15 s\n"),
        ("--mbit 88 --step-ms 100 5000", "with DDP             6 s\n"),
        ("--mbit 88 --step-ms 100 5000", "with gossip          5 s, or 0.1 s on the fastest machine with --pace own"),
    ],
)
def test_the_advice_follows_the_machines_and_their_line(capsys, words, advice):
    assert main(["plan", "--megabytes", "11", *words.split()]) == 0
    assert advice in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--mbit 10000", ["Use DDP"]),
        ("--mbit 5000", ["Use DDP with torch's fp16_compress_hook"]),
        ("--mbit 4000", []),
        ("--mbit 10000 --latency-ms 5", []),
        ("--mbit 100 --step-ms 10000", ["Use DDP"]),
    ],
)
def test_it_says_to_use_ddp_where_that_waits_for_at_most_a_tenth_of_a_step(capsys, words, advice):
    assert main(["plan", "--megabytes", "11", *words.split()]) == 0
    assert re.findall("Use DDP[^:]*", capsys.readouterr().out) == advice


def test_the_step_of_ddp_is_a_little_shorter_than_the_one_that_was_measured(capsys):
    results = json.loads((Path(__file__).parents[2] / "benchmarks/results/quality_rivals.json").read_text())["results"]
    (run,) = [run for run in results if run["form"] == "DDP"]
    weights = 8 * run["sent_bytes"] / run["steps"] / run["bits"]
    mbit = 1e-6 * 0.15 * weights / 0.1  # 0.15 bit for each weight in a step of 0.1 s
    assert main(f"plan --workers 4 --megabytes {4e-6 * weights} --mbit {mbit} --latency-ms 5".split()) == 0
    seconds = float(re.search(r"with DDP +([\d.]+) s", capsys.readouterr().out)[1])
    assert 0.85 < seconds / (run["loop_seconds"] / run["steps"]) < 1, "packet headers are left out"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--mbit 0", "argument --mbit: must be a number above 0, found 0"),
        ("--mbit fast", "argument --mbit: must be a number above 0, found fast"),
        ("--mbit 1 --latency-ms -1", "argument --latency-ms: must be a number >= 0, found -1"),
        ("--mbit 1 --step-ms nan", "argument --step-ms: must be a number above 0, found nan"),
        ("--mbit 1 --workers 1", "argument --workers: must be an integer from 2 to 100000, found 1"),
        ("--workers 3 --step-ms 1 2", "--workers must be as many as --step-ms has numbers, found 3"),
        ("--mbit 1 --gpus 0", "--gpus must be one number above 0, or one for each of 2 machines, found 0"),
        ("--workers 3 --gpus 4 2", "--gpus must be one number above 0, or one for each of 3 machines, found 4 2"),
        ("--join here", "argument --join: must be ADDRESS:PORT/KEY, such as 203.0.113.5:7117/KEY, found 'here'"),
    ],
)
def test_bad_input_is_one_line(capsys, words, message):
    assert main(["plan", *words.split()]) == 2
    assert capsys.readouterr().err == f"decgan plan: error: {message}\n"


def test_it_looks_for_the_other_machine_for_as_long_as_it_is_told(capsys):
    assert main(["plan", "--join", f"127.0.0.1:{free_port()}/key", "--wait", "1"]) == 2
    assert " 1 s" in capsys.readouterr().err


def test_no_other_program_can_take_the_port_once_it_is_printed(decgan, tmp_path, monkeypatch):
    port, lines = free_port(), []

    def print_and_take_the_port(*words, **_):
        lines.extend(words)
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("", port)).close()

    monkeypatch.setattr("lightning_decgan.cli.commands.plan.print", print_and_take_the_port, raising=False)
    ended = decgan("plan", "--address", "127.0.0.1", "--port", port, "--wait", 1, cwd=tmp_path)
    assert f"--join 127.0.0.1:{port}/" in lines[1]
    assert "waits for worker 1 to start" in ended.err


def test_a_machine_that_forbids_listening_prints_no_line_to_join_by(refused, monkeypatch):
    monkeypatch.setattr(socket, "create_server", Mock(side_effect=PermissionError))
    assert "nor at any other port" in refused("plan", "--address", "127.0.0.1", "--port", free_port())


@pytest.mark.processes
def test_two_machines_measure_the_network_between_them(capsys):
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "plan", "--address", "127.0.0.1", "--step-ms", "500"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as first:
        try:
            line = [first.stdout.readline() for _ in range(2)][1].split()
            assert line[:2] == ["decgan", "plan"]
            assert main(line[1:]) == 0
            found = capsys.readouterr().out
            assert first.stdout.read().strip() == found.strip(), "both say the same"
        finally:
            first.kill()
    speed = r"[\d.,]+ Mbit/s, latency [\d.]+ ms"
    assert re.match(f"{speed}, steps of 500 ms\n", found)


SCRIPT = """
import os, sys, torch
torch.distributed.init_process_group("gloo")
with open(sys.argv[1], "w") as file:
    file.write(str(os.getpid()))
open("model.pt", "w").close()
base = torch.nn.Linear(100, 100).requires_grad_(False)
critic, generator = torch.nn.Linear(100, 10), torch.nn.Linear(9, 1)
often, rarely = torch.optim.SGD([*base.parameters(), *critic.parameters()]), torch.optim.SGD(generator.parameters())
while True:
    for optimizer in [often] * 5 + [rarely]:
        optimizer.step()
"""


def test_a_script_is_stopped_once_its_trained_weights_are_counted_and_changes_no_file(decgan, tmp_path):
    project, pid = tmp_path / "project", tmp_path / "open" / "pid"
    project.mkdir()
    (project / "train.py").write_text(SCRIPT)
    (project / "model.pt").write_text("trained")
    words = "--mbit", "20", "--writable", pid.parent, "--step-ms", "100", "200", "train.py", pid
    ended = decgan("plan", *words, cwd=project)
    assert "train.py trains 1,020 weights in its first 20 steps: 0.00408 MB." in ended.out, ended.err
    assert "0.0163 MB to train with Adam" in ended.out
    assert {file.name: file.read_text() for file in project.iterdir()} == {"train.py": SCRIPT, "model.pt": "trained"}
    assert not psutil.pid_exists(int(pid.read_text()))


@pytest.mark.parametrize(
    ("source", "words", "reason"),
    [
        ("", "--unprotected train.py", "found no step of one; say --megabytes"),
        ("", "train.py --latency-ms 5", "--latency-ms belongs before train.py"),
        ("", "--megabytes 5 train.py", "say either --megabytes or a script"),
        ("", "other.py", "SCRIPT must be a Python file, found no other.py"),
    ],
)
def test_a_script_that_cannot_be_counted_is_refused(refused, tmp_path, source, words, reason):
    (tmp_path / "train.py").write_text(source)
    assert reason in refused("plan", "--mbit", "20", *words.split())


def test_a_script_that_fails_has_its_error_shown(decgan, tmp_path):
    (tmp_path / "train.py").write_text("1 / 0")
    ended = decgan("plan", "--mbit", "20", "train.py", cwd=tmp_path)
    assert (ended.code, ended.out) == (2, "")
    assert "ZeroDivisionError: division by zero\ndecgan plan: error: SCRIPT must run on this machine" in ended.err


def test_a_long_step_is_written_without_an_exponent():
    assert str(Network(mbit=20, step_ms=1362.4)).endswith("steps of 1,362 ms")
