"""`decgan run` as a starter of processes; what the workers do together is in tests/distributed/test_joining.py."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from lightning_decgan.cli.agent.inviting import reserve
from lightning_decgan.cli.commands.run import _AddressWatch
from lightning_decgan.gan_trainer.options.stored_run import trained_steps
from lightning_decgan.gan_trainer.runs.facts import read_metrics
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.invitation import Invitation, is_here
from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher
from tests.cli.conftest import GOSSIP
from tests.distributed.workers import free_port

AS_A_WORKER = """
import os, pathlib
from lightning_decgan.launch.description import Launch
from lightning_decgan.launch.journal import Note
journal = Launch.read().journal  # gets the notes of a worker that has trained
journal.add(Note.CONNECTED, os.environ["LOCAL_RANK"])
journal.add(Note.TRAINED)
"""
SCRIPT = f"""{AS_A_WORKER}
import sys
with open("started", "a") as file:
    names = "LOCAL_RANK", "LOCAL_WORLD_SIZE", "RANK", "WORLD_SIZE", "CUDA_VISIBLE_DEVICES"
    print(*map(os.environ.get, names), file=file)
if sys.argv[1] == "76" and len(open("started").readlines()) > 4:
    sys.exit(0)  # it was evicted four times
sys.exit(int(sys.argv[1]))
"""


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    monkeypatch.setattr("lightning_decgan.cli.agent.supervisor._LOOK_SECONDS", 0.01)
    monkeypatch.setattr("lightning_decgan.cli.agent.rendezvous._CALL_AGAIN_SECONDS", 0.05)


@pytest.fixture(autouse=True)
def signals_as_they_were():
    numbers = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP
    before = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize(("code", "starts"), [(0, 1), (2, 1), (75, 1), (3, 3), (76, 5)])
def test_only_what_another_try_may_mend_is_started_again(decgan, tmp_path, code, starts):
    (tmp_path / "script.py").write_text(SCRIPT)
    words = ("run", "--address", "127.0.0.1", "--restarts", 2, "script.py", code)
    assert decgan(*words, cwd=tmp_path).code == (code if code != 76 else 0)
    assert len((tmp_path / "started").read_text().splitlines()) == starts


@pytest.mark.parametrize("words", ["my-trainer", "./bin/my-trainer", "python -m script", "python script.py"])
def test_a_command_is_started_like_a_script(decgan, tmp_path, monkeypatch, words):
    source = f"{AS_A_WORKER}import sys; open('saw', 'w').write(sys.argv[1] + os.environ['DECGAN_OPTIONS'])"
    (tmp_path / "script.py").write_text(source)
    (command := tmp_path / "bin" / "my-trainer").parent.mkdir()
    command.write_text(f'#!/bin/sh\nexec {sys.executable} script.py "$@"')
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(command.parent), prepend=os.pathsep)
    assert decgan("run", "--address", "127.0.0.1", "--lr-scale", 2, *words.split(), "fit", cwd=tmp_path).code == 0
    assert (tmp_path / "saw").read_text() == 'fit{"lr_scale": 2.0}'


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("no-such-trainer", "a command on the PATH, or the word train, found no-such-trainer"),
        ("torchrun script.py", "takes the place of torchrun"),
        ("accelerate launch script.py", "takes the place of accelerate launch"),
        ("python -m torch.distributed.run script.py", "takes the place of torch.distributed.run"),
        ("python script.py --data own", "--data belongs before python"),
        ("--lr-scale 0 script.py", "must be auto or a number above 0, found 0"),
    ],
)
def test_a_command_that_cannot_work_is_refused(decgan, tmp_path, words, error):
    (tmp_path / "script.py").touch()
    result = decgan("run", "--address", "127.0.0.1", *words.split(), cwd=tmp_path)
    assert result.code == 2
    assert error in result.err


def test_no_worker_looks_much_longer_for_a_run_than_the_first(decgan, tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_decgan.cli.commands.run.Supervisor.look_for", lambda *_, **__: None)
    script = "import os; open(os.environ['LOCAL_RANK'], 'w').write(os.environ['DECGAN_WAIT'])"
    (tmp_path / "script.py").write_text(script)
    decgan("run", "--join", "198.51.100.1:7117/key", "--wait", 20, "--workers", 2, "script.py", cwd=tmp_path)
    assert [(tmp_path / place).read_text() for place in "01"] == ["20", "80"]


def test_where_nobody_listens_the_workers_are_not_waited_for(decgan, tmp_path, monkeypatch):
    monkeypatch.setattr("lightning_decgan.cli.commands.run.is_here", lambda address: False)
    (tmp_path / "script.py").write_text("import time; time.sleep(600)  # a slow start")
    port = free_port()
    result = decgan("run", "--join", f"127.0.0.1:{port}/key", "--wait", 2, "script.py", cwd=tmp_path)
    assert result.code == 2
    assert f"within 2 s (--wait): nobody listens at 127.0.0.1, port {port}" in result.err


def test_a_run_can_be_called_while_its_first_worker_starts(decgan, tmp_path):
    port = free_port()
    (tmp_path / "script.py").write_text(f"{AS_A_WORKER}import socket; socket.create_connection(('127.0.0.1', {port}))")
    assert decgan("run", "--address", "127.0.0.1", "--port", port, "script.py", cwd=tmp_path).code == 0
    socket.create_server(("", port)).close()  # and it is free afterwards


def test_machines_that_begin_together_have_their_ranks_from_the_first_line(tmp_path):
    script = """
import time
names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"
pathlib.Path("saw " + " ".join(map(os.environ.get, names))).touch()
while len([*pathlib.Path().glob("saw *")]) < 4:
    time.sleep(0.05)
"""
    (tmp_path / "script.py").write_text(AS_A_WORKER + script)
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", "--join", f"127.0.0.1:{free_port()}/key"]

    def start(*flags):
        return subprocess.Popen([*command, *flags, "script.py"], cwd=tmp_path, stderr=subprocess.PIPE, text=True)

    with start("--workers", "1", "--min-workers", "2") as first:
        assert any("waits for 2 workers; so far: 1" in line for line in first.stderr)
        with start("--workers", "2") as second:
            while len([*tmp_path.glob("saw *")]) < 3 and second.poll() is None:
                time.sleep(0.05)
            with start("--workers", "1") as late:
                assert [each.wait(60) for each in (first, second, late)] == [0, 0, 0]
    seen = {file.name.removeprefix("saw ") for file in tmp_path.glob("saw *")}
    assert seen == {"0 3 0 1 0", "1 3 0 2 1", "2 3 1 2 1", "2 3 0 1 1"}


def test_a_recipe_joins_a_run(decgan, tmp_path, monkeypatch):
    started = []
    monkeypatch.setattr(
        "lightning_decgan.cli.commands.run.Supervisor",
        lambda command, *_: started.append(command) or Mock(wait=lambda _: 0),
    )
    join = ("--join", "198.51.100.1:7117/key")
    decgan("run", *join, "train", "data=digits", "steps=4", cwd=tmp_path)
    assert started[0][-3:] == ["train", "data=digits", "steps=4"]


def test_no_worker_looks_for_a_run_that_the_first_cannot_begin(decgan, tmp_path):
    script = """
import os, sys
from lightning.pytorch import Trainer
if os.environ["LOCAL_RANK"] == "0":
    sys.exit(3)
from lightning.pytorch.demos.boring_classes import BoringModel
Trainer(strategy="decentralized_gossip").fit(BoringModel())
"""
    (tmp_path / "script.py").write_text(script)
    began = time.perf_counter()
    words = ("run", "--address", "127.0.0.1", "--restarts", 0, "--workers", 2, "script.py")
    assert decgan(*words, cwd=tmp_path).code == 3
    assert time.perf_counter() - began < 100


def test_the_workers_of_a_machine_begin_together_however_short_the_run(decgan, tmp_path):
    words = (*GOSSIP, "~callbacks.fidelity", "logger=csv", "steps=1", "hydra.run.dir=run")
    words += ("callbacks.gossip_monitor.every_n_steps=1",)
    assert decgan("run", "--address", "127.0.0.1", "--workers", 3, "train", *words, cwd=tmp_path).code == 0
    summaries = [json.loads(path.read_text()) for path in tmp_path.glob("run*/summary.json")]
    assert [summary["workers"] for summary in summaries] == [3, 3, 3]
    (logged,) = [read_metrics(path.parents[1]) for path in tmp_path.glob("run*/csv/metrics.csv")]
    assert logged["gossip/workers"] == {1: 3.0}


@pytest.mark.parametrize(("is_over", "code", "starts", "ends"), [(False, 3, 4, 0), (True, 75, 2, 1)])
def test_a_member_that_outlives_its_group_is_ended_unless_the_training_is_over(
    decgan, tmp_path, monkeypatch, is_over, code, starts, ends
):
    monkeypatch.setattr("lightning_decgan.cli.agent.supervisor._GRACE_SECONDS", 0.2)
    source = f"""{AS_A_WORKER}
import sys, time
journal.add(Note.GROUP, rank := os.environ["LOCAL_RANK"], "0 1")
journal.add(Note.OVER if {is_over} else Note.TRAINED)
pathlib.Path(f"start-{{os.getpid()}}").touch()
while len([*pathlib.Path().glob("start-*")]) % 2:
    time.sleep(0.01)
if rank == "1":
    sys.exit(3)
time.sleep(1 if {is_over} else 600)
pathlib.Path("end").touch()
"""
    (tmp_path / "script.py").write_text(source)
    words = "run", "--address", "127.0.0.1", "--workers", 2, "--restarts", 1, "script.py"
    assert decgan(*words, cwd=tmp_path).code == code
    assert (len([*tmp_path.glob("start-*")]), len([*tmp_path.glob("end")])) == (starts, ends)


GROUP_THAT_LOSES_A_MEMBER = """
import os, pathlib, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))

    def training_step(self, batch):
        if self.global_step == 6 and self.local_rank == 1 and not pathlib.Path("died").exists():
            pathlib.Path("died").touch()
            os.kill(os.getpid(), 9)
        return -self.weight * (1 + 2 * self.local_rank)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)

model, trainer = Model(), lightning.Trainer(max_steps=10, logger=False, enable_progress_bar=False)
trainer.fit(model, torch.utils.data.DataLoader(range(100)))
pathlib.Path(f"end-{trainer.local_rank}").write_text(str(model.weight.item()))
"""


def test_a_group_that_loses_a_member_is_started_again_and_loses_no_step(decgan, tmp_path):
    (tmp_path / "script.py").write_text(GROUP_THAT_LOSES_A_MEMBER)
    words = "run", "--address", "127.0.0.1", "--port", free_port(), "--workers", 2, "--restarts", 1, "--group-devices"
    result = decgan(*words, "script.py", cwd=tmp_path)
    assert result.code == 0
    assert "(local rank 1) was killed by signal 9; it is started again, with the rest of its" in result.err
    assert [(tmp_path / f"end-{rank}").read_text() for rank in "01"] == ["10.0", "10.0"]


def test_each_gpu_gets_a_worker_with_the_variables_of_torchrun(decgan, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,7")
    (tmp_path / "script.py").write_text(SCRIPT)
    decgan("run", "--address", "127.0.0.1", "script.py", 0, cwd=tmp_path)
    assert sorted((tmp_path / "started").read_text().splitlines()) == ["0 2 0 2 4,7", "1 2 1 2 4,7"]


@pytest.mark.parametrize(
    ("platform", "driver", "workers"),
    [("linux", "/dev/dxg", 3), ("linux", "/dev/kfd", 3), ("win32", "", 3), ("darwin", "", 1), ("linux", "", 1)],
    ids=["WSL2", "ROCm", "Windows", "macOS", "no GPU"],
)
def test_torch_counts_the_gpus_where_there_may_be_several(decgan, tmp_path, monkeypatch, platform, driver, workers):
    (tmp_path / "torch.py").write_text("class cuda: device_count = lambda: 3")
    (tmp_path / "script.py").write_text("")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("os.path.exists", lambda path: path == driver)
    monkeypatch.setattr("sys.platform", platform)
    assert decgan("run", "--address", "127.0.0.1", "script.py", cwd=tmp_path).out.startswith(f"{workers} worker")


def test_a_torch_that_cannot_count_the_gpus_is_named(refused, tmp_path, monkeypatch):
    (tmp_path / "torch.py").write_text("raise ImportError")
    (tmp_path / "script.py").write_text("")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("os.path.exists", lambda path: path == "/dev/dxg")
    assert "say --workers N" in refused("run", "--address", "127.0.0.1", "script.py")


def test_a_run_that_its_only_worker_leaves_can_go_on(tmp_path):
    words = (*GOSSIP, "~callbacks.fidelity", "logger=none", "steps=100000", "validate_every_steps=100000")
    long = "callbacks.long._target_=tests.cli.test_train.LongTraining"
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", "--address", "127.0.0.1", "train"]
    environment = {**os.environ, "PYTHONPATH": os.getcwd()}
    with subprocess.Popen([*command, *words, long, "hydra.run.dir=run"], cwd=tmp_path, env=environment) as process:
        while not (tmp_path / "busy").exists() and process.poll() is None:
            time.sleep(0.1)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
    assert trained_steps(tmp_path / "run" / "checkpoints" / "last.ckpt") >= 2


@pytest.mark.parametrize(("starter", "code"), [("env --default-signal=HUP", 129), ("nohup", 143)])
def test_a_run_ends_with_its_terminal_unless_nohup_has_started_it(tmp_path, starter, code):
    (tmp_path / "script.py").write_text("import time; open('started', 'w'); time.sleep(60)")
    command = [*starter.split(), sys.executable, "-m", "lightning_decgan.cli.main", "run", "--address", "127.0.0.1"]
    with subprocess.Popen([*command, "script.py"], cwd=tmp_path) as process:
        while not (tmp_path / "started").exists() and process.poll() is None:
            time.sleep(0.01)
        process.send_signal(signal.SIGHUP)
        if starter == "nohup":  # only here: a second signal could interrupt the handler of the first
            process.send_signal(signal.SIGTERM)
        assert process.wait(60) == code


def test_a_worker_ends_if_decgan_run_was_killed_while_it_started(tmp_path):
    script = """
import os, signal, time
os.kill(os.getppid(), signal.SIGKILL)
from lightning.pytorch import Trainer
Trainer(strategy="decentralized_gossip")
time.sleep(20)
print("still here")
"""
    (tmp_path / "script.py").write_text(script)
    command = [sys.executable, "-m", "lightning_decgan.cli.main", "run", "--address", "127.0.0.1", "script.py"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}  # whoever is killed leaves its folder
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "The process that started this worker is gone" in ended.stderr
    assert "still here" not in ended.stdout


def test_a_key_that_cannot_be_typed_is_refused(decgan, tmp_path, monkeypatch):
    monkeypatch.setenv("DECGAN_KEY", "correct horse")
    (tmp_path / "script.py").write_text(SCRIPT)
    assert "DECGAN_KEY must be a word without spaces" in decgan("run", "script.py", 0, cwd=tmp_path).err


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
def test_a_port_that_somebody_has_for_ipv6_alone_is_taken(decgan, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    with socket.create_server(("", 0), family=socket.AF_INET6) as other:
        port = other.getsockname()[1]
        ended = decgan("run", "--address", "127.0.0.1", "--port", port, "script.py", 0, cwd=tmp_path)
    assert f"port {port} is taken: port" in ended.err


def test_a_machine_knows_its_own_name_before_others_do():
    assert is_here(f"{socket.gethostname()}.invalid")
    assert not is_here("another-machine.invalid")
    assert not is_here("192.168..5")


def test_a_run_that_cannot_go_on_ends_all_workers_clears_up_and_says_how_to_resume(decgan, tmp_path):
    script = """
import time
from lightning_decgan.utils.files import replaced
from lightning_decgan.launch.journal import Training
if os.environ["LOCAL_RANK"] == "1":
    time.sleep(3600)
journal.note_training(Training(0, 0.0))
pathlib.Path("a.ckpt").touch()
journal.note_checkpoint("a.ckpt", 7, True)
journal.note_writing("b.ckpt")
journal.add(Note.GIVEN_UP)
with replaced(pathlib.Path("b.ckpt")) as half:
    half.touch()
    os._exit(9)
"""
    (tmp_path / "script.py").write_text(AS_A_WORKER + script)
    ended = decgan("run", "--address", "127.0.0.1", "--port", free_port(), "--workers", 2, "script.py", cwd=tmp_path)
    assert ended.code == 2
    assert f"ckpt_path='{tmp_path / 'a.ckpt'}'" in ended.err
    assert sorted(os.listdir(tmp_path)) == ["a.ckpt", "script.py"]


def test_a_signal_reaches_the_worker_that_is_just_being_started(decgan, tmp_path, monkeypatch):
    started = []

    def start(command, *args, popen=subprocess.Popen, **kwargs):
        if "script.py" not in command:  # the first test of a process also starts tests/interpreters.py
            return popen(command, *args, **kwargs)
        signal.raise_signal(signal.SIGINT)
        started.append(popen(command, *args, **kwargs))
        return started[-1]

    monkeypatch.setattr("subprocess.Popen", start)
    (tmp_path / "script.py").write_text("import time; time.sleep(3600)")
    ended = decgan("run", "--address", "127.0.0.1", "--port", free_port(), "--workers", 1, "script.py", cwd=tmp_path)
    assert (ended.code, started[0].returncode) == (130, -signal.SIGTERM)


def test_a_joiner_leaves_the_port_to_the_command_that_has_reserved_it(decgan, tmp_path, monkeypatch):
    port = free_port()
    reserve(port).close()  # nobody listens there, as when the port passes from a command to its worker
    (tmp_path / "script.py").write_text("import json, os; json.dump({**os.environ}, open('variables', 'w'))")
    decgan("run", "--join", f"127.0.0.1:{port}/key", "--wait", 1, "script.py", cwd=tmp_path)
    for name, value in json.loads((tmp_path / "variables").read_text()).items():
        if name.startswith("DECGAN_"):
            monkeypatch.setenv(name, value)
    (tmp_path / "invitations").write_text(f"127.0.0.1:{port}/key")
    with pytest.raises(SystemExit):  # it has not begun a run of its own
        ElasticLauncher(replace(Launch.read(), invitations=str(tmp_path / "invitations"), wait=0)).connect(10, 60)


def test_a_first_machine_with_a_new_address_prints_the_new_command_once(monkeypatch, capsys):
    addresses = ["192.168.1.2"]
    monkeypatch.delenv("DECGAN_KEY", raising=False)
    monkeypatch.setattr("lightning_decgan.cli.commands.run.is_here", lambda address: address == addresses[-1])
    monkeypatch.setattr("lightning_decgan.cli.commands.run.own_address", lambda: addresses[-1])
    watch, of_tunnel = (_AddressWatch(Invitation(host, 7117, "key"), "a.py") for host in (*addresses, "203.0.113.5"))
    for address in ("192.168.1.2", "127.0.0.1", "192.168.1.9", "192.168.1.9"):
        addresses.append(address)
        watch.look()
        of_tunnel.look()
    assert capsys.readouterr().err.splitlines()[1:] == ["  decgan run --join 192.168.1.9:7117/key a.py"]
