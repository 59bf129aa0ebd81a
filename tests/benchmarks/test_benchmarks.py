"""Every benchmark runs in a tiny setting, and what their tables rest on is right."""

from __future__ import annotations

import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import gan_on_a_gpu
import learning
import numpy as np
import pytest
import real_size
import theory
import torch
import whole_run
from support import harness, shaped_network

from lightning_decgan.optim import ExtraSGD, OptimisticSGD
from lightning_decgan.topology import build_topology

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`run(main, words)` calls a benchmark as its command line would; returns its results."""

    def call(main: Any, words: str, name: str) -> list[dict[str, Any]]:
        monkeypatch.setattr(sys, "argv", [f"{name}.py", *words.split(), "--output", str(tmp_path), "--name", name])
        main()
        assert (tmp_path / f"{name}.md").read_text().count("|") > 10
        return json.loads((tmp_path / f"{name}.json").read_text())["results"]

    return call


# ---- the harness ----


def test_a_run_that_is_resumed_measures_only_what_is_missing(tmp_path: Path) -> None:
    words = ["--output", str(tmp_path), "--resume"]
    options = harness.make_parser("", "some").parse_args(words)
    measured = []

    def measure(case: dict[str, Any]) -> dict[str, Any]:
        measured.append(case["seed"])
        if measured == [0, 1]:
            raise harness.WorkerFailed("lost")
        return {"loss": float("nan")}

    cases = [{"seed": seed} for seed in range(3)]
    assert [result["seed"] for result in harness.measure_all(cases, measure, options, "name")] == [0, 2]
    assert [result["seed"] for result in harness.measure_all(cases, measure, options, "name")] == [0, 2, 1]
    assert measured == [0, 1, 2, 1]
    with pytest.raises(SystemExit, match="choose another --name"):
        harness.measure_all(cases, measure, options, "output")


def test_a_table_names_every_commit_that_it_was_measured_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    options = harness.make_parser("", "some").parse_args(["--output", str(tmp_path), "--resume"])
    for commit, seeds in (("first", 1), ("second", 2), ("idle", 2)):
        monkeypatch.setattr(harness, "current_commit", lambda commit=commit: commit)
        harness.measure_all([{"seed": seed} for seed in range(seeds)], lambda case: {}, options)
    harness.write_report("table", options)
    assert "; commit first and second\n" in (tmp_path / "some.md").read_text()


def is_in_history(commit):
    command = ["git", "merge-base", "--is-ancestor", commit, "HEAD"]
    return bool(shutil.which("git")) and not subprocess.run(command, cwd=BENCHMARKS, capture_output=True).returncode


def test_each_stored_table_names_commits_of_this_repository():
    if not is_in_history("830b7e6"):  # the first release
        pytest.skip("needs the repository's history")
    named = {
        table.name: re.findall(r"\b[0-9a-f]{7,40}\b", table.read_text().splitlines()[0].partition("; commit ")[2])
        for table in harness.RESULTS.glob("*.md")
    }
    assert named
    assert [name for name, commits in named.items() if not (commits and all(map(is_in_history, commits)))] == []


def answer(failing: int) -> int:
    """What a worker of the next test does."""
    worker = int(os.environ["RANK"])
    if worker == failing:
        raise RuntimeError("cannot be had")
    return 10 * worker


@pytest.mark.processes
def test_workers_answer_or_their_error_is_raised() -> None:
    assert harness.run_workers(3, answer, -1) == {0: 0, 1: 10, 2: 20}
    with pytest.raises(harness.WorkerFailed, match="RuntimeError: cannot be had"):
        harness.run_workers(2, answer, 1)
    answers = harness.run_workers(2, answer, 0, survivors=True)
    assert answers[1] == 10
    assert "cannot be had" in answers[0]["error"]


# ---- the emulated network ----


def test_a_packet_takes_its_turn_on_the_uplink_the_way_and_the_downlink() -> None:
    switch = shaped_network.Switch(nodes=3, mbit=80, delay_ms=10)  # 10 MB a second
    switch.enter(0, 1, 500_000, b"first", now=0.0)
    switch.enter(0, 2, 500_000, b"second", now=0.0)  # waits for the first on the uplink
    switch.enter(2, 1, 500_000, b"third", now=0.0)  # meets the first on the downlink
    assert switch.seconds_to_next(now=0.0) == pytest.approx(0.06)
    assert switch.leave(now=0.0599) == []
    assert switch.leave(now=0.0601) == [(1, b"first")]
    assert sorted(switch.leave(now=0.1101)) == [(1, b"third"), (2, b"second")]


def test_a_packet_that_would_wait_too_long_is_dropped_and_so_is_a_share_of_all() -> None:
    full, lossy = shaped_network.Switch(2, mbit=8, delay_ms=0), shaped_network.Switch(2, 0, 0, loss=0.1)
    for _ in range(2000):
        full.enter(0, 1, 100_000, b"", now=0.0)
        lossy.enter(0, 1, 100_000, b"", now=0.0)
    assert len(full.leave(now=9.0)) == 3
    assert 1750 < len(lossy.leave(now=9.0)) < 1850


def test_a_home_has_a_short_queue_and_a_downlink_that_carries_two_uplinks() -> None:
    switch = shaped_network.Switch(3, **shaped_network.HOME)
    for source in [0, 1] * 10:
        switch.enter(source, 2, 100_000, b"", now=0.0)  # 40 ms up, 8 ms down
    assert len(switch.leave(now=0.154)) == 6
    assert switch.leave(now=9.0) == []


def ping_and_send(address: str) -> list[float]:
    """Worker 1 measures a round trip to worker 0 and the transfer of a megabyte."""
    if os.environ["RANK"] == "0":
        connection, _ = socket.create_server((address, 7000)).accept()
        connection.sendall(connection.recv(1))
        while connection.recv(1 << 16):
            pass
        connection.sendall(b"e")
        return []
    deadline = time.perf_counter() + 30
    while True:
        try:
            connection = socket.create_connection((address, 7000))
            break
        except OSError:
            assert time.perf_counter() < deadline
            time.sleep(0.05)
    moments = [time.perf_counter()]
    for message in (b"p", bytes(1_000_000)):
        connection.sendall(message)
        if len(message) > 1:
            connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
        moments.append(time.perf_counter())
    return [later - earlier for earlier, later in itertools.pairwise(moments)]


@pytest.mark.processes
def test_an_emulated_network_has_the_delay_and_the_rate_that_were_asked_for() -> None:
    try:
        answers = harness.run_workers(2, ping_and_send, "10.77.0.1", network={"mbit": 20, "delay_ms": 30})
    except shaped_network.NetworkUnavailable as reason:
        pytest.skip(str(reason))
    round_trip, transfer = answers[1]
    # A network can only be slower than its rate and delay; how much depends on how busy the machine is.
    assert 0.060 <= round_trip < 5
    assert 0.4 + 0.060 <= transfer < 30
    assert not list(Path("/run/netns").glob(f"shaped-{os.getpid()}-*"))


# ---- speed ----


@pytest.mark.processes
def test_every_machine_of_a_whole_run_is_counted(run: Any) -> None:
    if reason := shaped_network.why_unavailable():
        pytest.skip(reason)
    (result,) = run(whole_run.main, "--setups unequal --pace own --settle 0 --seconds 5", "whole_run")
    assert result["could"] == sorted(result["could"], reverse=True)
    assert all(did > 0 for did in result["did"])


def test_a_part_that_fails_leaves_the_rest_of_the_table_for_real_size(run: Any, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(real_size, "why_unavailable", lambda: None)
    monkeypatch.setattr(real_size.line_use, "gossip_on", lambda *_: [{"mbit": 13.7}, {}])
    failed, _ = run(real_size.main, "--parts troubles loss", "real_size")
    table = (tmp_path / "real_size.md").read_text()
    assert "needs copy_bytes from the part 'together'" in failed["error"]
    assert (table.count("13.7 Mbit/s"), table.count("not measured")) == (1, len(real_size.ROWS) - 1)


# ---- learning ----


def test_a_speed_up_compares_the_times_to_the_worst_last_score() -> None:
    curves = {
        "single": [[1000, 250.0, 80.0], [5000, 1250.0, 40.0]],  # has 50 after 1,000 s
        "ddp": [[500, 9e4, 60.0], [1500, 9e5, 40.0]],  # after 1,000 steps, which are 250 s on a fast network
        "gossip": [[500, 130.0, 70.0], [1500, 400.0, 50.0]],
    }
    table = learning.speed_up(lambda cases: [{"curve": curves[case["method"]]} for case in cases])
    assert re.findall(r"([\d.]+) \(", table.splitlines()[2]) == ["50.0", "40.0", "2.50", "4.00", "0.62"]


# ---- theory ----


@pytest.mark.parametrize("method", theory.METHODS)
def test_theory_takes_the_steps_of_the_optimizers(method: str) -> None:
    problem, h = theory.Problem.named("strongly monotone", 1), 0.2
    A, z = torch.from_numpy(problem.operators[0]), torch.nn.Parameter(torch.tensor(theory.START))
    make = {"descent-ascent": torch.optim.SGD, "extragradient": ExtraSGD, "optimistic": OptimisticSGD}[method]
    optimizer = make([z], lr=h)
    simulated = theory.simulate(method, problem, h, build_topology("ring", 1), 1, sigma=0.0, runs=1)
    for residual, _ in itertools.islice(simulated, 20):
        for move in ("extrapolate", "step") if method == "extragradient" else ("step",):
            z.grad = A @ z.detach()
            getattr(optimizer, move)()
        ahead = optimizer.anchor_offset(z) if method == "optimistic" else None
        anchor = z.detach() if ahead is None else z.detach() + ahead
        assert float((A @ anchor).square().sum()) == pytest.approx(residual, rel=1e-12)


@pytest.mark.parametrize("topology", ["ring", "one_peer_exponential"])
@pytest.mark.parametrize("method", theory.METHODS)
def test_theory_predicts_what_is_simulated(method: str, topology: str) -> None:
    how = (method, theory.Problem.named("different", 4), 0.2, build_topology(topology, 4), 2)
    predicted = list(itertools.islice(theory.predict(*how, sigma=0.0), 50))
    simulated = list(itertools.islice(theory.simulate(*how, sigma=0.0, runs=1), 50))
    np.testing.assert_allclose(predicted, simulated, rtol=1e-9, atol=1e-12)
    # With noise, the average over many runs.
    predicted = np.array(list(itertools.islice(theory.predict(*how, sigma=0.1), 400)))[100:].mean(0)
    simulated = np.array(list(itertools.islice(theory.simulate(*how, sigma=0.1, runs=100), 400)))[100:].mean(0)
    np.testing.assert_allclose(simulated, predicted, rtol=0.15, atol=1e-12)


def test_theory_writes_its_table(run: Any) -> None:
    assert len(run(theory.main, "--steps 20 --runs 2", "theory")) == len(theory.all_cases())


# ---- the GAN on a GPU ----


@pytest.mark.processes
def test_a_step_of_decgan_train_is_timed(run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gan_on_a_gpu, "TIMED", {"digits": ("strategy=single logger=none", 2, 3), "sagan": ()})
    monkeypatch.setattr(gan_on_a_gpu, "_WITHOUT_VALIDATIONS", "callbacks=none trainer.limit_val_batches=0")
    words = f"--flowers . --mountains . --cifar . --runs {tmp_path} --studies steps --only alone"
    (result,) = run(gan_on_a_gpu.main, words, "gan_on_a_gpu")
    assert (result["run"], result["replays"], result["mbit"]) == ("digits", 0, 0)
    assert result["step_ms"] > 0
