"""`decgan status` finds a run under any launcher, and follows it."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from lightning_decgan.cli.commands import status
from lightning_decgan.peers.transport import local_workers
from lightning_decgan.peers.transport.mesh import Mesh
from lightning_decgan.peers.transport.place import Place, folder_of_user
from lightning_decgan.utils.errors import UsageError
from tests.distributed.workers import free_port

SCRIPT = """
import pathlib, tempfile, time
from lightning.pytorch import Trainer
from lightning.pytorch.demos.boring_classes import BoringModel

tempfile.tempdir = None  # the interpreter that this one was forked from has read TMPDIR already

class Model(BoringModel):
    def on_train_batch_end(self, *_):
        time.sleep(0.02)
        self.trainer.should_stop = pathlib.Path("stop").exists()

Trainer(strategy="decentralized_gossip", accelerator="cpu", devices=2, max_epochs=1000, barebones=True).fit(Model())
"""


@pytest.fixture(autouse=True)
def own_folders(tmp_path, monkeypatch):
    """Only the workers of a test are found, and only its keys."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("DECGAN_KEY", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(status, "_WATCH_SECONDS", 0.1)


@pytest.mark.processes
def test_a_run_on_this_machine_is_watched_without_an_address_until_it_ends(capsys, monkeypatch):
    def describe_and_stop(*answer, describe=status.describe):
        lines = describe(*answer)
        if any("The distance between the workers" in line for line in lines):
            Path("stop").touch()
        return lines

    monkeypatch.setattr(status, "describe", describe_and_stop)
    Path("train.py").write_text(SCRIPT)
    script = subprocess.Popen([sys.executable, "train.py"])
    try:
        while len(local_workers.find()) < 2:
            assert script.poll() is None
            time.sleep(0.05)
        assert status.main(["--watch"]) == 0
    finally:
        Path("stop").touch()
        assert script.wait(120) == 0
    tables = capsys.readouterr().out.strip().split("\n\n")
    assert any(table.startswith("2 workers") and "50 %" in table for table in tables)
    assert tables[-1].endswith("The run has ended, or the machine that answered has left it.")
    assert not [*folder_of_user().glob("worker-*")]


def test_a_killed_worker_is_forgotten_with_its_key(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 1 << 30)  # no process has this ID
        local_workers.register(local_workers.LocalWorker("run", 1, 0, "key"))
    (file,) = folder_of_user().iterdir()
    assert file.stat().st_mode & 0o077 == 0
    with pytest.raises(UsageError, match="no run of yours has a worker on this machine"):
        status.main([])
    assert not file.exists()


def test_the_key_of_the_home_folder_serves_as_for_the_workers(capsys):
    port = free_port()
    mesh = Mesh(Place.on_machines(0, 2, ("127.0.0.1", port), 0))
    try:
        assert status.main([f"127.0.0.1:{port}"]) == 0
    finally:
        mesh.close()
    assert "worker  machine" in capsys.readouterr().out


def test_a_terminal_shows_each_table_in_the_place_of_the_last(capsys, monkeypatch):
    answers = [["first", "table"], UsageError("no answer"), ["second", "table"], KeyboardInterrupt()]

    def read():
        if isinstance(answer := answers.pop(0), BaseException):
            raise answer
        return answer

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    status._watch(read)
    shown, erase_upwards = capsys.readouterr().out, "\x1b[1A\x1b[2K"
    assert "first\ntable\nThese figures are old: no answer" in shown
    assert f"{erase_upwards * 2}second\ntable" in shown
