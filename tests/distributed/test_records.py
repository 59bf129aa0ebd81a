"""A program sees under `decgan run` what it sees under DDP: the same hooks, counters, rates and attributes.

Only a slower worker's record differs, by the batches that it skips; and a newcomer's begins later.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.distributed.records_script import choose
from tests.distributed.workers import free_port
from tests.seeds import chosen_or

pytestmark = pytest.mark.processes
SCRIPT = str(Path(__file__).with_name("records_script.py"))
SEEDS = chosen_or(range(1, 5))
OF_A_BATCH = ("on_train_batch_start", "on_before_backward", "on_before_optimizer_step", "on_train_batch_end")
DIES_AT = 30


def records(folder, launcher, slow, seeds, dies_at=0):
    """By seed, run and place."""
    run = ["-m", "lightning_decgan.cli.main", "run", "--address", "127.0.0.1", "--port", str(free_port())]
    run += ["--pace", "own"] * (slow == "in turn")
    start = [*run, "--workers", "2", "--restarts", str(int(bool(dies_at)))] if launcher == "decgan run" else []
    command = [sys.executable, *start, SCRIPT, str(folder), "ddp", slow, str(dies_at), *map(str, seeds)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr
    found = {tuple(file.stem.split("-")): json.loads(file.read_text()) for file in folder.glob("*.json")}
    for (*_, place), record in found.items():
        if launcher == "decgan run" and place == "0":  # it keeps the finished fit for machines that join a later one
            assert record.pop()[0] == "on_save_checkpoint"
    return found


def without_data(record):
    """Validation batches, and which samples a batch has, differ where the data is dealt by pace."""
    return [entry[:-1] for entry in record if entry[0] != "on_validation_batch_end"]


def without_copies(record, expected):
    """A copy for a newcomer calls `on_save_checkpoint` too, perhaps right after a checkpoint with the same counters."""
    kept = []
    for entry in record:
        if entry[0] != "on_save_checkpoint" or kept.count(entry) < expected.count(entry):
            kept.append(entry)
    return kept


@pytest.fixture(scope="module")
def ddp(tmp_path_factory):
    found = records(tmp_path_factory.mktemp("ddp"), "python", "none", SEEDS)
    assert len(found) == 4 * len(SEEDS)
    return found


def test_equal_workers_have_ddps_records(ddp, tmp_path):
    found = records(tmp_path, "decgan run", "none", SEEDS)
    for (seed, run, place), expected in ddp.items():
        # In a resumed epoch DDP trains its first samples again, and gossip goes on with those that are left.
        keep = slice(None if run == "whole" else -1)
        assert [entry[keep] for entry in found[seed, run, place]] == [entry[keep] for entry in expected], (seed, run)


def test_a_slower_worker_has_ddps_record_but_for_the_batches_that_it_skips(ddp, tmp_path):
    found, skipped = records(tmp_path, "decgan run", "in turn", SEEDS), [0, 0]
    for (seed, run, place), record in ddp.items():
        own, expected = without_data(found[seed, run, place]), without_data(record)
        trained = {entry[2] for entry in own if entry[0] == "on_train_batch_end"}
        if int(place) == int(seed) % 2:
            skipped[int(place)] += sum(entry[0] == "on_train_batch_end" for entry in expected) - len(trained)
            expected = [entry for entry in expected if entry[0] not in OF_A_BATCH or entry[2] in trained]
        assert own == expected, (seed, run, place)
    assert min(skipped[seed % 2] for seed in SEEDS) > 20 * len(SEEDS) / 2


# Not with a stream: that is split anew when the workers change, so its epoch has another length.
@pytest.mark.parametrize("seed", [seed for seed in SEEDS[2::3] if not choose(seed, is_long=True)[0]["is_stream"]])
def test_a_worker_that_joins_has_the_end_of_ddps_record(tmp_path, seed):
    (tmp_path / "ddp").mkdir()
    (tmp_path / "ddp" / "died").touch()
    (tmp_path / "ddp" / "back").touch()
    expected = without_data(records(tmp_path / "ddp", "python", "none", [seed], DIES_AT)[str(seed), "whole", "0"])
    found = records(tmp_path, "decgan run", "neither", [seed], DIES_AT)
    first, newcomer = (without_data(found[str(seed), "whole", place]) for place in "01")
    assert without_copies(first, expected) == expected
    newcomer = newcomer[[entry[0] for entry in newcomer].index("on_train_batch_start") :]
    trained = {entry[2] for entry in newcomer if entry[0] == "on_train_batch_end"}
    rest = expected[expected.index(newcomer[0]) :]
    assert newcomer == [entry for entry in rest if entry[0] not in OF_A_BATCH or entry[2] in trained]
    assert len(trained) > 50
