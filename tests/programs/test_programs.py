"""Existing code runs unchanged: each program has the result that it states, in each of its settings."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.distributed.workers import run_cases
from tests.programs.catalogue import Setting, programs_in, run
from tests.programs.common import Pull
from tests.simulation.runners import run_workers

SLOW_WORKER = {Setting.EQUAL_WORKERS: -1, Setting.FIRST_IS_SLOWER: 0, Setting.SECOND_IS_SLOWER: 1}


@pytest.fixture(scope="module")
def in_rounds(tmp_path_factory):
    folder = tmp_path_factory.mktemp("programs")
    return run_cases(2, {name: (run, Setting.ROUNDS, name, folder) for name in programs_in(Setting.ROUNDS)})


@pytest.mark.processes
@pytest.mark.parametrize("name", programs_in(Setting.ROUNDS))
def test_a_program_trains_in_rounds(in_rounds, name):
    assert len(in_rounds[name]) == 2  # this raises what a worker has raised


def run_at_own_pace(setting, name, folder):
    Pull.slow = SLOW_WORKER[setting]
    run(setting, name, folder)


@pytest.mark.parametrize(
    ("name", "setting"),
    [pytest.param(name, each, id=f"{name}-{each.value}") for each in SLOW_WORKER for name in programs_in(each)],
)
def test_a_program_has_the_result_that_it_has_under_ddp_at_any_pace(name, setting, tmp_path):
    assert len(run_workers(2, run_at_own_pace, setting, name, tmp_path)) == 2


@pytest.mark.processes
@pytest.mark.parametrize(
    "package", [pytest.param("pytorch_lightning", marks=pytest.mark.new_interpreters), "lightning.pytorch"]
)
def test_what_users_of_ddp_do_in_a_script_works(package, tmp_path):
    names = [*programs_in(Setting.SCRIPT)]
    if package == "pytorch_lightning":  # it is the same code under another name
        names = [name for name in names if "gan" in name or "checkpoint" in name]
    script = subprocess.run(
        [sys.executable, "-m", "tests.programs.script", tmp_path, *names], cwd=Path(__file__).parents[2],
        env=os.environ | {"PROGRAMS_LIGHTNING": package},
        capture_output=True, text=True, timeout=800,
    )  # fmt: skip
    results = [json.loads(line) for line in script.stdout.splitlines() if line.startswith("{")]
    assert len(results) == 1, script.stderr[-3000:]
    assert results[0].keys() >= {*names}
    assert not (errors := [text for text in results[0].values() if text != "works"]), "\n".join(errors)
