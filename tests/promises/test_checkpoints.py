"""A checkpoint of an earlier release resumes as that release's own run went on, each worker with its own state."""

import itertools
import shutil
import time

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.strategy.checkpoints.format import MANIFEST_KEY, CheckpointError, lacks_shards, open_shard, verify
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_cases
from tests.promises.write_files import CHECKPOINTS, LAST_STEP, Regression, fit
from tests.simulation.runners import simulated

FORMAT_4 = "eadcbcb", "01ea6f9", "aad3d2e", "1afada0a", "c69dc766", "8d4fac33", "b7f05407", "782cf10d", "b2af0841"
CASES = [
    ("830b7e6", "epoch_end"), ("830b7e6", "int8"), ("830b7e6", "power_gossip"),
    *itertools.product(FORMAT_4, ("epoch_end", "sparse")),
]  # fmt: skip


def file_of(stored, release, name):
    return stored / release / name / f"step={CHECKPOINTS[name][0]}.ckpt"


def resume(path, name):
    step, settings = CHECKPOINTS[name]
    module = Regression()
    trainer = fit(module, DecentralizedGossipStrategy(**settings), path)
    return {
        "first": module.seen[step],
        "last": module.seen[LAST_STEP - 1],
        "final": module.flat(),
        "trained": sorted(module.seen),
        "steps": trainer.strategy.totals.steps,
    }


@pytest.fixture(scope="module")
def resumed(stored):
    return run_cases(
        2, {f"{release} {name}": (resume, file_of(stored, release, name), name) for release, name in CASES}
    )


def expected_of(stored, release, name):
    return torch.load(stored / release / "expected.pt")[name]


@pytest.mark.processes
@pytest.mark.parametrize(("release", "name"), CASES)
def test_each_worker_gets_its_own_parameters_and_optimizer_state(resumed, stored, release, name):
    expected = expected_of(stored, release, name)
    for part in ("parameters", "moments"):
        assert (expected[0]["first"][part] - expected[1]["first"][part]).abs().max() > 1e-3
    for found, its in zip(resumed[f"{release} {name}"], expected, strict=True):
        torch.testing.assert_close(found["first"], its["first"], rtol=0, atol=1e-12)


@pytest.mark.processes
@pytest.mark.parametrize(("release", "name"), CASES)
def test_the_resumed_run_ends_as_the_uninterrupted_one_did(resumed, stored, release, name):
    for found, its in zip(resumed[f"{release} {name}"], expected_of(stored, release, name), strict=True):
        assert (found["trained"], found["steps"]) == ([*range(CHECKPOINTS[name][0], LAST_STEP)], LAST_STEP)
        torch.testing.assert_close(found["last"], its["last"], rtol=0, atol=1e-6)
        if (release, name) != ("830b7e6", "epoch_end"):  # it left its last outer step out of the final average
            torch.testing.assert_close(found["final"], its["final"], rtol=0, atol=1e-6)


@simulated
def test_sites_resume_with_a_correction_of_zero_and_then_learn_it(lab, stored):
    def site():
        module, strategy, is_zero = Regression(), DecentralizedGossipStrategy(data="own"), []
        watch = LambdaCallback(
            on_train_batch_start=lambda *_: is_zero.append(strategy.engine._parts.correction.values is None),
            on_train_batch_end=lambda *_: time.sleep(0.05),
        )
        trainer = make_trainer(strategy, 1, num_nodes=2, max_steps=40, limit_val_batches=0, callbacks=[watch])
        data = DataLoader(TensorDataset(torch.rand(200, 6).double()), 4)
        trainer.fit(module, data, ckpt_path=file_of(stored, "01ea6f9", "sparse"))
        return min(module.seen), is_zero[0], is_zero[-1]

    workers = lab.torchrun(site, [lab.network.add(), lab.network.add()])
    lab.finish()
    assert [worker.result for worker in workers] == [(CHECKPOINTS["sparse"][0], True, False)] * 2


@pytest.fixture
def copy(stored, tmp_path):
    """A checkpoint of format 1 to spoil: its path and its content."""
    path = shutil.copytree(stored / "830b7e6" / "int8", tmp_path / "copy") / "step=6.ckpt"
    return path, torch.load(path)


def test_altered_weights_of_format_1_are_refused(copy):
    path, content = copy
    content["state_dict"]["layers.0.bias"][0] += 1e-9
    with pytest.raises(CheckpointError, match="has been altered"):
        verify(path, content)


def test_a_shard_of_format_1_that_is_damaged_or_missing_is_named(copy):
    path, content = copy
    manifest = verify(path, content)
    shard = path.with_name("step=6.ckpt.workers") / content[MANIFEST_KEY]["shards"][1]["file"]
    shard.write_bytes(shard.read_bytes()[:-100])
    assert open_shard(path, manifest["shards"][0])["worker"] == 0
    with pytest.raises(CheckpointError, match=r"worker-1.* is damaged"):
        open_shard(path, manifest["shards"][1])
    assert not lacks_shards(path, manifest)
    shutil.rmtree(shard.parent)
    assert lacks_shards(path, manifest)


def test_nothing_in_a_shard_of_format_1_is_unpickled_unless_the_user_says_so(copy):
    path, content = copy
    entry = verify(path, content)["shards"][0]
    file = path.with_name("step=6.ckpt.workers") / entry["file"]
    shard = torch.load(file)
    shard["checkpoint"]["folder"] = path.parent
    torch.save(shard, file)
    with pytest.raises(CheckpointError, match="loading that can run code"):
        open_shard(path, entry)
    assert open_shard(path, entry, weights_only=False)["checkpoint"]["folder"] == path.parent
