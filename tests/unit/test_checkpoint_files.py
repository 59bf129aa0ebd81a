"""A checkpoint's files: there as a whole or not at all, checked before use, and gone when the checkpoint is."""

from __future__ import annotations

import os
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import fsspec
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

from lightning_decgan.strategy.checkpoint import (
    MANIFEST_KEY,
    CheckpointError,
    make_manifest,
    open_shard,
    other_shards,
    read_shard,
    remove_shards,
    verify,
    write_shards,
)
from lightning_decgan.strategy.saving import Checkpoints, Writer


def alone(value: Any) -> list[Any]:
    """What a worker gathers that is the only one."""
    return [value]


def save(path: Path, value: float) -> dict[str, Any]:
    """As the strategy does: the shard, the file that lists it, then what is no longer listed goes."""
    consensus = {"weight": torch.full((3,), value)}
    shards = write_shards(path, 0, lambda: {"own": torch.full((5,), value)}, alone)
    manifest = make_manifest(consensus, shards)
    torch.save({"state_dict": consensus, MANIFEST_KEY: manifest}, path)
    remove_shards(path, other_shards(path, shards))
    return manifest


def load(path: Path) -> float:
    manifest = verify(path, torch.load(path, weights_only=True))
    assert manifest is not None
    return float(read_shard(path, manifest, 0, alone)["own"][0])


def test_saving_again_under_the_same_name_leaves_no_stale_shard(tmp_path: Path) -> None:
    path = tmp_path / "x.ckpt"
    save(path, 1.0)
    (tmp_path / ".x.ckpt.workers" / "worker-9.0123456789abcdef.pt").write_bytes(b"left by a run of ten workers")
    manifest = save(path, 2.0)
    assert os.listdir(tmp_path / ".x.ckpt.workers") == [manifest["shards"][0]["file"]]
    assert load(path) == 2.0


def test_shards_go_to_stores_without_empty_folders() -> None:
    class ObjectStore(MemoryFileSystem):  # such as S3
        protocol, store, pseudo_dirs = "objects", {}, [""]

        def makedirs(self, path: str, exist_ok: bool = False) -> None:
            pass

    fsspec.register_implementation("objects", ObjectStore)
    path = "objects://bucket/run/x.ckpt"
    for value in (1.0, 2.0):
        shards = write_shards(path, 0, lambda: {"own": torch.tensor(value)}, alone)  # noqa: B023
    assert len(other_shards(path, shards)) == 1
    assert open_shard(path, shards[0])["own"] == 2


def test_a_worker_that_tidies_up_late_leaves_the_shards_of_the_next_save(tmp_path: Path) -> None:
    path, following = tmp_path / "x.ckpt", []
    old = save(path, 1.0)["shards"][0]["file"]

    def meet(value: Any) -> list[Any]:
        """A faster machine comes out of the last meeting and saves again."""
        if isinstance(value, list):
            following.extend(write_shards(path, 1, lambda: {"own": torch.zeros(5)}, alone))
        return [value]

    strategy: Any = SimpleNamespace(
        worker=0, world_size=2, is_open=False, is_first_of_machine=True, is_global_zero=False, file_suffix="",
        own_suffix="", gather_values=meet,
    )  # fmt: skip
    consensus: Any = SimpleNamespace(own_values=nullcontext, averages=nullcontext)
    shard, write = {"own": torch.ones(5)}, torch.save
    checkpoints = Checkpoints(strategy)
    checkpoints.save({"state_dict": {}}, path, write, consensus, lambda: shard, Writer(0, path.name, str(path)))
    left = os.listdir(tmp_path / ".x.ckpt.workers")
    assert following[0]["file"] in left
    assert old not in left


def test_a_write_that_fails_leaves_no_file_and_the_older_checkpoint_intact(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "x.ckpt"
    save(path, 1.0)
    before = os.listdir(tmp_path / ".x.ckpt.workers")

    def full(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as disk:
        disk.setattr(torch, "save", full)
        with pytest.raises(CheckpointError, match=r"x\.ckpt was not written: worker 0: .*No space left"):
            write_shards(path, 0, lambda: {"own": torch.zeros(1000)}, alone)
    assert os.listdir(tmp_path / ".x.ckpt.workers") == before
    assert load(path) == 1.0


def test_nothing_is_left_of_a_checkpoint_for_which_there_was_no_room(tmp_path: Path) -> None:
    path = tmp_path / "x.ckpt"
    other = {"worker": 1, "error": "No space left on device"}
    with pytest.raises(CheckpointError, match="worker 1: No space left"):
        write_shards(path, 0, lambda: {"own": torch.zeros(5)}, lambda own: [own, other])
    assert not os.listdir(tmp_path)

    def full(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    strategy: Any = SimpleNamespace(
        worker=0, world_size=2, is_open=False, is_first_of_machine=True, file_suffix="", own_suffix="",
        gather_values=alone,
    )  # fmt: skip
    consensus: Any = SimpleNamespace(own_values=nullcontext, averages=nullcontext)
    with pytest.raises(OSError, match="No space left"):
        Checkpoints(strategy).save({"state_dict": {}}, path, full, consensus, dict, Writer(0, path.name, str(path)))
    assert not os.listdir(tmp_path)


def test_a_crash_before_the_file_is_written_leaves_the_older_checkpoint_resumable(tmp_path: Path) -> None:
    path = tmp_path / "x.ckpt"
    save(path, 1.0)
    write_shards(path, 0, lambda: {"own": torch.full((5,), 2.0)}, alone)
    assert load(path) == 1.0


def test_links_and_moved_checkpoints_find_their_shards(tmp_path: Path) -> None:
    path, link, moved = (tmp_path / name for name in ("step=10.ckpt", "last.ckpt", "moved.ckpt"))
    save(path, 4.0)
    link.symlink_to(path.name)
    assert load(link) == 4.0
    path.rename(moved)
    (tmp_path / f".{path.name}.workers").rename(tmp_path / f".{moved.name}.workers")
    assert load(moved) == 4.0


def test_a_manifest_cannot_lead_out_of_the_checkpoints_own_folder(tmp_path: Path) -> None:
    manifest = save(tmp_path / "x.ckpt", 1.0)
    torch.save({"own": torch.zeros(1)}, tmp_path / "secret.pt")
    manifest["shards"][0]["file"] = "../secret.pt"
    with pytest.raises(CheckpointError, match="is missing"):
        read_shard(tmp_path / "x.ckpt", manifest, 0, alone)


def test_altered_weights_and_unknown_formats_are_refused(tmp_path: Path) -> None:
    save(tmp_path / "x.ckpt", 1.0)
    checkpoint = torch.load(tmp_path / "x.ckpt", weights_only=True)
    checkpoint["state_dict"]["weight"][1] += 1e-6
    with pytest.raises(CheckpointError, match="has been altered: its weights"):
        verify(tmp_path / "x.ckpt", checkpoint)
    checkpoint[MANIFEST_KEY]["format"] = 99
    with pytest.raises(CheckpointError, match="shards of format 99; this version reads"):
        verify(tmp_path / "x.ckpt", checkpoint)
    assert verify(tmp_path / "x.ckpt", {"state_dict": {}}) is None, "a checkpoint of another strategy"


def test_removing_a_checkpoint_removes_its_shards_and_nothing_else(tmp_path: Path) -> None:
    for name in ("x.ckpt", "y.ckpt"):
        save(tmp_path / name, 1.0)
    for name in ("x.ckpt", "x.ckpt", "never-saved.ckpt"):
        remove_shards(tmp_path / name, other_shards(tmp_path / name, ()))
    assert sorted(os.listdir(tmp_path)) == [".y.ckpt.workers", "x.ckpt", "y.ckpt"]


def test_a_shard_is_unpickled_only_if_the_user_says_so(tmp_path: Path) -> None:
    path = tmp_path / "x.ckpt"
    (shard,) = write_shards(path, 0, lambda: {"own": Path("somewhere")}, alone)
    with pytest.raises(CheckpointError, match=r"holds pathlib\.PosixPath: loading that can run code"):
        open_shard(path, shard)
    assert open_shard(path, shard, weights_only=False) == {"own": Path("somewhere")}


def test_folders_of_the_first_worker_have_a_place_here(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", "/home/bob")
    module = SimpleNamespace(trainer=SimpleNamespace(default_root_dir="/home/bob/lab"))
    checkpoints: Any = Checkpoints(SimpleNamespace(lightning_module=module, file_suffix="", own_suffix="-3f9a"))
    checkpoints.folders = ["/home/alice/project", "/home/alice"]
    assert checkpoints.place("/home/alice/project/logs/a.ckpt") == "/home/bob/lab/logs/a-3f9a.ckpt"
    assert checkpoints.place("/home/alice/saved/a.ckpt") == "/home/bob/saved/a-3f9a.ckpt"
    assert checkpoints.place("/scratch/a.ckpt") == "/scratch/a-3f9a.ckpt"
    checkpoints.folders = ["/home/alice/project", str(tmp_path)]  # a disk that both machines have
    assert checkpoints.place(tmp_path / "a.ckpt") == str(tmp_path / "a-3f9a.ckpt")
