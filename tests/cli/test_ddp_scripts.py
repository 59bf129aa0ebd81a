"""`decgan run` takes torchrun's place for a script that knows nothing of this package."""

from pathlib import Path

import pytest

from tests.cli.scripts import run

pytestmark = pytest.mark.processes

TRAINS = """
import os, sys, torch
from torch.distributed import init_process_group, destroy_process_group, get_rank
from torch.nn.parallel import DistributedDataParallel as DDP

init_process_group("nccl")
rank, model = get_rank(), DDP(torch.nn.Linear(1, 1, bias=False))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
call = torch.compile(model, backend="eager") if sys.argv[1] == "compiled" else model
with model.join():
    loader = torch.utils.data.DataLoader(torch.ones(50, 1), num_workers=1, multiprocessing_context="fork")
    for step, batch in enumerate(loader):
        optimizer.zero_grad()
        (call(batch) - rank).square().sum().backward()
        optimizer.step()
        if (sys.argv[1], rank, step) == ("dies", 1, 20):
            raise KeyError
open(f"weight-{rank}", "w").write(str(model.module.weight.item()))
destroy_process_group()
"""
ASKS_TOO_MUCH = """
import multiprocessing, torch, deepspeed
from torch.distributed import init_process_group
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

for call in (FullyShardedDataParallel, fully_shard, deepspeed.initialize, lambda _: init_process_group(world_size=8)):
    try:
        call(torch.nn.Linear(1, 1))
    except SystemExit as error:
        print("code", error.code)
child = multiprocessing.get_context("fork").Process(target=init_process_group)
child.start()
child.join()
print("code", child.exitcode)
"""
# What the manual's snippets leave out. Each worker pulls the weights towards its rank, so gossip ends between 0 and 1.
AROUND_SNIPPET = """
import os, time, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

target, loader = int(os.environ["RANK"]), torch.ones(200, 1)

def Model():
    model = torch.nn.Linear(1, 1, bias=False)
    model.to = lambda device: model
    return model

def error(model, batch):
    time.sleep(0.005)
    return (model(batch) - target).square().sum()

def check(*models):
    assert all(0.25 < next(model.parameters()).item() < 0.75 for model in models)

def fit(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for batch in loader:
        optimizer.zero_grad()
        error(model, batch).backward()
        optimizer.step()
    check(model)

G, D = Model(), Model()
both = lambda G, D, batch: error(G, batch) + error(D, batch)
phases = [(each, torch.optim.SGD(each.parameters(), 0.01), both) for each in (G, D)]
"""


def test_the_workers_of_a_compiled_script_train_one_model(tmp_path):
    done = run(tmp_path, TRAINS, 2, "compiled")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "weight-0").read_text() == (tmp_path / "weight-1").read_text()
    assert "can join" not in done.stdout
    assert "start the first with decgan run --min-workers" in done.stderr


@pytest.mark.parametrize(
    ("heading", "before", "after"),
    [("spawns its workers", "", ""), ("averages gradients by hand", "dist.init_process_group()", "check(G, D)")],
)
def test_the_manuals_changes_make_a_script_gossip(tmp_path, heading, before, after):
    page = (Path(__file__).parents[2] / "docs/reference/programs.md").read_text()
    diff = page.split(f"### A script that {heading}")[1].split("```")[1].removeprefix("diff")
    lines = [line[1:] for line in diff.splitlines() if not line.startswith("-")]
    done = run(tmp_path, "\n".join([AROUND_SNIPPET, before, *lines, after]), 2)
    assert done.returncode == 0, done.stderr


def test_a_worker_that_dies_ends_the_run_and_is_not_started_again(tmp_path):
    done = run(tmp_path, TRAINS, 2, "dies")
    assert done.returncode == 1, done.stderr
    assert "worker 1 was lost" in done.stderr
    assert "started again" not in done.stderr


@pytest.mark.new_interpreters
def test_sharding_and_workers_of_the_scripts_own_are_refused(tmp_path):
    (tmp_path / "deepspeed.py").write_text("def initialize(model): pass")
    done = run(tmp_path, ASKS_TOO_MUCH, 1)
    assert done.stdout.count("code 2") == 5, done.stderr
    for words in ("cannot use FSDP", "cannot use DeepSpeed", "must be 1 in this worker, found 8", "workers of its own"):
        assert words in done.stderr
