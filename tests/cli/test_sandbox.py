"""A script in the sandbox changes none of the user's files, and leaves no process. These scripts need no torch."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from lightning_decgan.cli.sandbox import copying, landlock
from lightning_decgan.cli.sandbox.sandbox import LOG, Sandbox, last_lines
from lightning_decgan.utils.errors import UsageError

pytestmark = pytest.mark.new_interpreters

WRITERS = """
import ctypes, os, pathlib, shutil, sqlite3, subprocess, sys

def write_in_c(path):
    if ctypes.CDLL(None).creat(path.encode(), 0o644) < 0:
        raise OSError

def write_through_link(make_link, path):
    make_link(path, name := f"link-{os.urandom(4).hex()}")
    pathlib.Path(name).write_text("new")

def replace(path):
    pathlib.Path("fresh").write_text("new")
    os.replace("fresh", path)

def write_database(path):
    with sqlite3.connect(path) as database:
        database.execute("create table scores (loss)")

WRITERS = {
    "open": lambda path: pathlib.Path(path).write_text("new"),
    "c": write_in_c,
    "child": lambda path: subprocess.run(["sh", "-c", f"echo new > {path}"], check=True),
    "symlink": lambda path: write_through_link(os.symlink, path),
    "hard_link": lambda path: write_through_link(os.link, path),
    "replace": replace,
    "rename": lambda path: os.rename(path, path + ".old"),
    "remove": os.remove,
    "truncate": lambda path: os.truncate(path, 1),
    "sqlite": write_database,
}
for folder in sys.argv[1:]:
    done = []
    for name, write in WRITERS.items():
        try:
            write(os.path.join(folder, name))
            done.append(name)
        except (OSError, sqlite3.Error, subprocess.SubprocessError):
            pass
    print("done:", *done, flush=True)
"""
NAMES = "open c child symlink hard_link replace rename remove truncate sqlite"


@pytest.fixture
def project(tmp_path, monkeypatch):
    for name in ("home/project", "disk"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.chdir(tmp_path / "home/project")
    return tmp_path / "home/project"


def fill(folder):
    folder.mkdir()
    for name in NAMES.split():
        (folder / name).write_text("" if name == "sqlite" else "mine")
    return folder


def contents(*folders):
    return {path: path.read_bytes() for folder in folders for path in folder.iterdir()}


def run(project, script, *arguments, **options):
    """Return the sandbox, the exit code, and the lines of the output."""
    (project / "train.py").write_text(script)
    sandbox = Sandbox(project / "train.py", **options)
    with sandbox.start([*map(str, arguments)], project / "out", {}) as process:
        code = process.wait(60)
    return sandbox, code, (project / "out" / LOG).read_text().splitlines()


def test_every_writer_works_in_the_copy_and_none_reaches_the_users_files(project, tmp_path):
    near, far, sibling = fill(project / "models"), fill(tmp_path / "disk/far"), fill(project.parent / "sibling")
    (project / "linked").symlink_to(far)
    before = contents(near, far, sibling)
    _, code, lines = run(project, WRITERS, "models", "linked", near, far, "../sibling")
    assert code == 0, lines
    assert [line for line in lines if line.startswith("done:")] == [f"done: {NAMES}"] * 2 + ["done:"] * 3
    assert contents(near, far, sibling) == before
    assert {path.name for path in project.iterdir()} == {"models", "linked", "train.py", "out"}
    assert [path.name for path in (project / "out").iterdir()] == [LOG]


def test_a_script_reads_and_writes_as_usual(project, tmp_path):
    (project.parent / "data.txt").write_text("rows")
    (project / "empty").mkdir()
    script = """if True:
        import multiprocessing.shared_memory, os, pathlib, sys, tempfile
        assert pathlib.Path("../data.txt").read_text() == "rows"
        here = os.path.dirname(__file__)
        for name in "logs", "../logs", "~/runs", here, tempfile.mkdtemp(), "~/.cache/hub", *sys.argv[1:]:
            (folder := pathlib.Path(name).expanduser()).mkdir(exist_ok=True)
            (folder / "new").write_text("new")
        multiprocessing.shared_memory.SharedMemory(create=True, size=10).unlink()
        multiprocessing.Lock()
        open(os.devnull, "w").write("nothing")
    """
    declared = tmp_path / "disk/declared"
    sandbox, code, lines = run(project, script, project / "empty", declared, writable=[declared])
    assert code == 0, lines
    kept = {path.parent for path in tmp_path.rglob("new")}
    assert kept == {project.parent / ".cache/hub", project / "empty", declared}
    assert all(str(path) in sandbox.notes()[0] for path in (project.parent / ".cache", declared, "/dev/shm"))


def test_what_is_too_large_to_copy_is_named_and_can_only_be_read(project, monkeypatch):
    monkeypatch.setattr(copying, "MOST_BYTES", 1000)
    monkeypatch.setattr(copying, "MOST_ENTRIES_OF_FOLDER", 5)
    fill(project / "images")
    (project / "model").write_text("w" * 2000)
    sandbox, code, lines = run(project, "print(open('images/c').read(), len(open('model').read())); open('model', 'w')")
    assert (code, "mine 2000" in lines) == (1, True)
    assert sandbox.notes()[-1] == f"too large to copy, and so read-only: {project / 'images'}, {project / 'model'}"
    assert "--writable" in last_lines(project / "out")[-1]
    assert (project / "model").stat().st_size == 2000


def test_a_variable_does_not_make_the_project_a_cache(project, monkeypatch):
    monkeypatch.setenv("HF_HOME", ".")
    _, _, lines = run(project, WRITERS, fill(project / "models"))
    assert lines[-1] == "done:"


def test_a_system_without_landlock_needs_the_users_word_and_still_gets_a_copy(project, monkeypatch):
    monkeypatch.setattr(landlock, "version", lambda: 0)
    before = contents(fill(project / "models"))
    with pytest.raises(UsageError, match="--unprotected"):
        run(project, WRITERS, "models")
    sandbox, _, lines = run(project, WRITERS, "models", unprotected=True)
    assert (lines, contents(project / "models")) == ([f"done: {NAMES}"], before)
    assert "can change your files" in sandbox.notes()[0]


LEAVES_ORPHAN = """
import os, sys, time
if not os.fork():
    os.setsid()
    if os.fork():
        os._exit(0)
    with open(sys.argv[1], "w") as pipe:
        print(os.getpid(), file=pipe)
    time.sleep(600)
sys.stdout.flush()
open(sys.argv[2]).read()
"""
COMMAND = """
import pathlib, signal, sys
from lightning_decgan.cli.sandbox.sandbox import Sandbox
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits an ignored SIGINT
pipes = [pathlib.Path(name).absolute() for name in ("begun", "end")]
with Sandbox(pathlib.Path("train.py"), pipes).start([*map(str, pipes)], pathlib.Path("out").absolute(), {}) as script:
    script.wait()
"""


@pytest.mark.parametrize("ending", [None, signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_process_outlives_the_command(project, ending):
    (project / "train.py").write_text(LEAVES_ORPHAN)
    for name in ("begun", "end"):
        os.mkfifo(project / name)
    command = psutil.Popen([sys.executable, "-c", COMMAND], start_new_session=True, stderr=subprocess.DEVNULL)
    orphan = psutil.Process(int((project / "begun").read_text()))
    processes = [command, orphan, *command.children(recursive=True)]
    try:
        if ending is None:
            (project / "end").write_text("")
        else:
            os.killpg(command.pid, ending)
        _, left = psutil.wait_procs(processes, timeout=60)
        assert left == []
        assert [path.name for path in (project / "out").iterdir()] == [LOG]
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
