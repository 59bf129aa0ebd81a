"""A job keeps its model when a cluster stops or requeues it, and when it fails."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from multiprocessing import get_context
from pathlib import Path

import psutil
import pytest
import torch

from lightning_decgan.strategy.signals.requeue import _blocked_in_new_processes
from tests import seeds
from tests.distributed.stopped_script import BATCHES
from tests.distributed.workers import free_port

pytestmark = pytest.mark.processes
SCRIPT = str(Path(__file__).with_name("stopped_script.py"))
SECONDS = 300


class Job:
    """The tasks of a job, each in a folder of its own. `scontrol` only notes its arguments."""

    def __init__(self, folder):
        self.folder, self.tasks, self.homes = folder, [], []
        scontrol = folder / "scontrol"
        scontrol.write_text(f"#!/bin/sh\necho $@ >> {folder}/requeued\n")
        scontrol.chmod(0o755)

    def start(self, flags, is_slurm=False, workers=2, **script):
        """Start two tasks: under `decgan run` with these flags or, if they are None, as srun does."""
        port, self.tasks, self.homes = free_port(), [], []
        for task in range(2):
            variables = {"DECGAN_KEY": "secret", "PATH": f"{self.folder}:{os.environ['PATH']}"}
            if is_slurm:
                slurm = {"JOB_ID": 7, "NTASKS": 2, "NTASKS_PER_NODE": 1, "LOCALID": 0, "PROCID": task, "NODEID": task}
                variables |= {f"SLURM_{name}": str(value) for name, value in slurm.items()}
                variables["SHARED_FOLDER"] = str(self.folder / "shared")
            if flags is None:
                variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "NODE_RANK": str(task)}
                words = []
            else:
                place = ["--join", f"127.0.0.1:{port}"] if task else ["--address", "127.0.0.1", "--port", str(port)]
                words = ["-m", "lightning_decgan.cli.main", "run", *place, "--wait", str(SECONDS), "--restarts", "0"]
                words += ["--min-workers", str(workers), "--workers", str(workers // 2), *flags]
            home = self.folder / f"{port}-{task}"
            home.mkdir()
            command = [sys.executable, *words, SCRIPT, json.dumps({"workers": workers, "nodes": 2, **script})]
            with open(home / "log", "w") as log:
                self.tasks.append(
                    subprocess.Popen(command, cwd=home, env=os.environ | variables, stdout=log, stderr=log)
                )
            self.homes.append(home)
            if flags is not None:
                self.wait_until((home / "log").read_text)

    def places(self, task):
        """Return the places and steps that a task's workers have reached."""
        return [place for file in self.homes[task].glob("places-*") for place in places_in(file)]

    def wait_until(self, is_done):
        deadline = time.perf_counter() + SECONDS
        while not is_done():
            assert time.perf_counter() < deadline, self.logs()
            time.sleep(0.01)

    def logs(self):
        return "\n".join((home / "log").read_text() for home in self.homes)

    def processes(self):
        found = []
        for task in self.tasks:
            if task.poll() is None:
                found += [psutil.Process(task.pid), *psutil.Process(task.pid).children(recursive=True)]
        return found

    def wait(self):
        self.wait_until(lambda: None not in [task.poll() for task in self.tasks])
        return [task.returncode for task in self.tasks]


def places_in(file):
    return [(place, int(step)) for place, step in map(str.split, file.read_text().split("\n")[:-1])]


def last_trained(file):
    return max((step for place, step in places_in(file) if place == "trained"), default=0)


def send(number, processes, seconds_between=0.0):
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
        time.sleep(seconds_between)


def step_and_weight(file):
    checkpoint = torch.load(file)
    return checkpoint["global_step"], checkpoint["state_dict"]["weight"].item()


@pytest.fixture
def job(tmp_path):
    job = Job(tmp_path)
    yield job
    send(signal.SIGKILL, job.processes())
    job.wait()


@pytest.mark.parametrize("seed", seeds.chosen_or(range(3)))
def test_a_signal_to_all_processes_loses_no_model(job, seed):
    chance = random.Random(seed)
    number = signal.SIGINT if seed % 4 == 1 else signal.SIGTERM
    flags, workers = {2: (["--group-devices"], 4), 4: ([], 4)}.get(seed % 5, ([], 2))
    loader = {"num_workers": 2, "persistent_workers": seed % 2 == 0, "multiprocessing_context": "fork"}
    if seed % 7 == 6:  # each of these takes seconds to start
        loader |= {"num_workers": 1, "multiprocessing_context": "spawn"}
    epochs = 3
    job.start(flags, workers=workers, epochs=epochs, loader=loader, saver={"save_last": True})
    # Every other stop comes near the end of an epoch, where the job validates, saves and finally averages.
    step = chance.choice([chance.randint(1, epochs * BATCHES), chance.randint(1, epochs) * BATCHES])
    job.wait_until(lambda: all(any(done >= step for _, done in job.places(task)) for task in range(2)))
    time.sleep(chance.uniform(0, 0.5))
    processes = job.processes()
    chance.shuffle(processes)
    places = [job.places(task)[-1] for task in range(2)]
    send(number, processes, chance.choice([0, 0.005]))
    job.wait()
    for task, home in enumerate(job.homes):
        trained = min(map(last_trained, home.glob("places-*")))  # any of a machine's workers may save
        saved, weight = max(map(step_and_weight, home.glob("checkpoints/*.ckpt")), default=(0, 0))
        print(f"seed {seed}, {number.name}, machine {task} at {places[task]}: trained {trained}, saved {saved}")
        assert saved >= trained, job.logs()
        assert weight > 0 or not trained, "these are the weights of a validation"


@pytest.mark.parametrize(
    ("flags", "number", "stalls"),
    [(None, signal.SIGUSR1, ["validation", BATCHES]), (["--pace", "equal"], signal.SIGUSR2, ["epoch_end", BATCHES])],
    ids=["srun, in a long validation", "decgan run, at the end of an epoch"],
)
def test_a_job_is_requeued_once_and_resumes(job, flags, number, stalls):
    settings = {"is_slurm": True, "epochs": 2, "requeue_signal": number.name, "loader": {"num_workers": 1}}
    job.start(flags, stalls=stalls, **settings)
    job.wait_until(lambda: tuple(stalls) in job.places(0))
    send(number, job.tasks)  # under `decgan run` these are the supervisors
    job.wait_until((job.folder / "requeued").exists)
    for home in job.homes:
        (home / "go").touch()
    assert job.wait() == [0, 0], job.logs()
    assert (job.folder / "requeued").read_text() == "requeue 7\n"
    (file,) = (job.folder / "shared").glob("hpc*")
    step, weight = step_and_weight(file)
    assert (file.name, weight > 0) == ("hpc_ckpt_1.ckpt", True)
    job.start(flags, **settings)
    assert job.wait() == [0, 0], job.logs()
    assert min(done for task in range(2) for place, done in job.places(task) if place == "batch") == step


def test_a_spawned_loader_process_outlives_the_requeue_signal():
    process = get_context("spawn").Process(target=signal.raise_signal, args=[signal.SIGUSR1])
    with _blocked_in_new_processes(signal.SIGUSR1):
        process.start()
    process.join(SECONDS)
    assert process.exitcode == 0


def test_an_error_ends_with_the_files_that_ddp_writes(job):
    step = 3
    job.start(None, fails=["batch", step], saver={"save_on_exception": True, "save_last": True, "every_n_epochs": 9})
    assert job.wait() == [1, 1]
    for home in job.homes:
        assert "LookupError: the script's own error" in (home / "log").read_text().strip().splitlines()[-1]
    files = {file.name: step_and_weight(file) for file in job.folder.glob("*/checkpoints/*")}
    assert files == dict.fromkeys([f"epoch=0-step={step}.ckpt", "last.ckpt"], (step, step))


def test_a_machine_does_not_pause_just_before_the_error_that_has_ended_the_other(job):
    job.start([], stalls=["trained", 1], fails=["batch", 1])
    job.wait_until(lambda: ("trained", 1) in job.places(1))
    (job.homes[0] / "go").touch()
    job.wait_until(lambda: job.tasks[0].poll() is not None)
    (job.homes[1] / "go").touch()
    assert job.wait() == [1, 1]


def test_a_signal_ends_the_wait_for_a_worker_that_never_comes(job):
    job.start(None, stalls=["validation", BATCHES])
    job.wait_until(lambda: all(("validation", BATCHES) in job.places(task) for task in range(2)))
    (job.homes[0] / "go").touch()  # the first worker goes on to a collective, and the other stays
    job.wait_until(lambda: "has waited" in job.logs())
    job.tasks[0].terminate()
    job.wait_until(lambda: job.tasks[0].poll() is not None)
    assert job.tasks[1].poll() is None
