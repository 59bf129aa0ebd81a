"""Every command that needs a damaged file says so in one line, and recommends no use of it."""

import shutil

import pytest

from tests.damage import damaged_forms
from tests.pictures import fill


@pytest.fixture
def copy(run, tmp_path):
    return shutil.copytree(run, tmp_path / "run")


def test_a_damaged_checkpoint_is_refused_with_the_name_of_a_whole_one(copy, refused, tmp_path):
    file, photos = copy / "checkpoints" / "last.ckpt", fill(tmp_path / "photos", {"cats": 70})
    commands = [["sample", copy], ["interpolate", copy], ["evaluate", copy], ["export", copy, "-o", "small.ckpt"]]
    commands += [["train", f"resume={copy}"], ["train", f"resume={copy}", "loss=hinge"]]
    commands += [["train", photos, f"{option}={file}"] for option in ("ckpt_path", "init_from")]
    for kind, content in damaged_forms(file.read_bytes()).items():
        file.write_bytes(content)
        for command in commands if kind == "a zeroed tensor" else [["sample", copy], ["train", f"resume={copy}"]]:
            problem, _, advice = refused(*command).partition("copy it again")
            assert f"{file} is damaged" in problem
            assert advice == f", or use {file.with_name('best.ckpt')}"


def test_a_damaged_shard_is_refused_before_any_worker_starts(copy, refused):
    shard = next(copy.glob("checkpoints/.last.ckpt.workers/worker-1.*"))
    shard.write_bytes(bytes(shard.stat().st_size))
    assert f"{shard} is damaged" in refused("train", f"resume={copy}", "steps=+2")
    assert f"{shard} is damaged" in refused("sample", copy, "--per-worker")


@pytest.mark.parametrize("name", ["config.yaml", "summary.json"])
def test_damaged_options_and_summaries_are_refused(copy, refused, name):
    file = copy / name
    whole = file.read_bytes()
    without_last_lines = b"".join(whole.splitlines(keepends=True)[:-2])
    for content in b"", bytes(len(whole)), whole[: len(whole) // 2], without_last_lines, b"\xff\xfe", b"[1]":
        file.write_bytes(content)
        assert f"{file} is damaged" in refused("train", f"resume={copy}", "steps=+2")
        assert f"{file} is damaged" in refused("report", copy)
