"""A checkpoint's files: there as a whole or not at all, checked before use, and gone when the checkpoint is."""

from __future__ import annotations

import io
import os
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import fsspec
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem
from lightning.pytorch.plugins.io import AsyncCheckpointIO

from lightning_decgan.peers.protocols.objects import pack
from lightning_decgan.strategy.checkpoints import saving
from lightning_decgan.strategy.checkpoints.format import (
    MANIFEST_KEY,
    CheckpointError,
    WholeFiles,
    explain_unsafe,
    make_manifest,
    open_shard,
    other_shards,
    read_shard,
    remove_shards,
    save_and_wait,
    shard_entry,
    verify,
    write_shard,
)
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.utils.temporary import changed


def alone(value: Any) -> list[Any]:
    """What a worker gathers that is the only one."""
    return [value]


def add_shard(path: Path | str, own: Any, worker: int = 0) -> dict[str, Any]:
    entry = shard_entry(worker, uuid.uuid4().hex)
    write_shard(path, entry, {"own": own})
    return entry


def save_as_one_of_two(worker: int, path: Path, other: Callable[[], list[Any] | None], plugin: Any = None) -> None:
    """`other` is called at each meeting, and returns what the other worker brings to it; None: that one is lost."""

    def meet(own: list[Any], what: str) -> list[Any]:
        return sorted(filter(None, [own, other()]))

    run = MagicMock(worker=worker, is_connected=False, is_training=False, gather_values=meet)
    run.trainer.configure_mock(world_size=2, is_global_zero=False)
    run.trainer.strategy.checkpoint_io = plugin or WholeFiles()
    checkpoints: Any = Checkpoints(run, SimpleNamespace(place=str, on_this_machine=str), MagicMock())
    checkpoints._together = SimpleNamespace(name=path.name, mark="mark", writer=0, has_mean=True, average=None)
    with changed(saving, make_shard=lambda *_: {}):
        checkpoints.write({"state_dict": {}, "optimizer_states": []}, path, None)


class Full(WholeFiles):
    """A disk that has no room for files with this ending."""

    def __init__(self, ending: str) -> None:
        self.ending = ending

    def save_checkpoint(self, checkpoint: Any, path: Any, storage_options: Any = None) -> None:
        if path.endswith(self.ending):
            raise OSError(28, "No space left on device")
        super().save_checkpoint(checkpoint, path)


def save(path: Path, value: float) -> dict[str, Any]:
    """As the strategy does: the shard, the file that lists it, then what is no longer listed goes."""
    consensus = {"weight": torch.full((3,), value)}
    shards = [add_shard(path, torch.full((5,), value))]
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
        shards = [add_shard(path, torch.tensor(value))]
    assert len(other_shards(path, shards)) == 1
    assert open_shard(path, shards[0])["own"] == 2


def test_a_worker_that_tidies_up_late_leaves_the_shards_of_the_next_save(tmp_path: Path) -> None:
    path, following = tmp_path / "x.ckpt", []
    old = save(path, 1.0)["shards"][0]["file"]

    def other() -> list[Any]:
        """A faster machine comes out of the last meeting and saves again."""
        following.append(add_shard(path, torch.zeros(5), worker=1))
        return [1, "", []]

    save_as_one_of_two(0, path, other)
    left = os.listdir(tmp_path / ".x.ckpt.workers")
    assert following[-1]["file"] in left
    assert old not in left


def test_a_new_file_does_not_appear_before_all_shards_are_there(tmp_path: Path) -> None:
    path, was_there = tmp_path / "x.ckpt", []

    def other() -> list[Any]:
        was_there.append(path.exists())
        return [1, "", []]

    save_as_one_of_two(0, path, other)
    assert was_there == [False, True]
    assert sorted(os.listdir(tmp_path)) == [".x.ckpt.workers", "x.ckpt"]
    assert [shard["worker"] for shard in torch.load(path)[MANIFEST_KEY]["shards"]] == [0, 1]


@pytest.mark.parametrize("survivor", [0, 1])
def test_the_file_lists_only_the_shards_of_those_who_outlive_the_saving(tmp_path: Path, survivor: int) -> None:
    save_as_one_of_two(survivor, tmp_path / "x.ckpt", lambda: None)
    assert os.listdir(tmp_path / ".x.ckpt.workers") == [f"worker-{survivor}.mark.pt"]
    assert [shard["worker"] for shard in torch.load(tmp_path / "x.ckpt")[MANIFEST_KEY]["shards"]] == [survivor]


def test_a_write_that_fails_leaves_no_file_and_the_older_checkpoint_intact(tmp_path: Path) -> None:
    path = tmp_path / "x.ckpt"
    save(path, 1.0)
    before = os.listdir(tmp_path / ".x.ckpt.workers")
    with pytest.raises(OSError, match="No space left"):
        save_as_one_of_two(0, path, lambda: [1, "", []], Full(".ckpt"))
    assert os.listdir(tmp_path / ".x.ckpt.workers") == before
    assert load(path) == 1.0


def test_nothing_is_left_of_a_checkpoint_for_which_there_was_no_room(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="No space left"):
        save_as_one_of_two(0, tmp_path / "x.ckpt", lambda: [1, "", []], Full(".ckpt"))
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("failing", [0, 1])
def test_a_checkpoint_is_saved_without_shards_if_one_cannot_be_written(tmp_path: Path, failing: int) -> None:
    path = tmp_path / "x.ckpt"
    save(path, 1.0)
    plugin = AsyncCheckpointIO(WholeFiles() if failing else Full(".pt"))
    with pytest.warns(UserWarning, match=f"without the workers' own states.*worker {failing}: .*No space left"):
        save_as_one_of_two(0, path, lambda: [1, "No space left" * failing, []], plugin)
    plugin.teardown()
    assert os.listdir(tmp_path) == ["x.ckpt"]
    assert MANIFEST_KEY not in torch.load(path), "it resumes like a checkpoint of DDP"


class Reversed(WholeFiles):
    """Stands for a plugin that encrypts, and that gives its files an ending of its own."""

    def save_checkpoint(self, checkpoint: Any, path: Any, storage_options: Any = None) -> None:
        Path(f"{path}.enc").write_bytes(pack(checkpoint).tobytes()[::-1])

    def load_checkpoint(self, path: Any, weights_only: Any = None) -> Any:
        return torch.load(io.BytesIO(Path(f"{path}.enc").read_bytes()[::-1]), weights_only=weights_only)

    def remove_checkpoint(self, path: Any) -> None:
        os.remove(f"{path}.enc")


def test_shards_are_written_read_and_removed_by_the_users_plugin(tmp_path: Path) -> None:
    path, plugin = tmp_path / "x.ckpt", AsyncCheckpointIO(Reversed())
    write_shard(path, shard_entry(0, "older"), {}, partial(save_and_wait, plugin))
    save_as_one_of_two(0, path, lambda: [1, "", []], plugin)
    assert os.listdir(tmp_path / ".x.ckpt.workers") == ["worker-0.mark.pt.enc"]
    manifest = plugin.load_checkpoint(path)[MANIFEST_KEY]
    assert read_shard(path, manifest, 0, alone, load=plugin.load_checkpoint) == {"checkpoint": {}}
    write_shard(path, manifest["shards"][1], {"own": path}, partial(save_and_wait, plugin))
    with pytest.raises(CheckpointError, match="Weights only load failed"):
        read_shard(path, manifest, 1, alone, load=plugin.load_checkpoint)
    remove_shards(path, other_shards(path, ()), plugin)
    assert os.listdir(tmp_path) == ["x.ckpt.enc"]


def test_plain_shards_of_earlier_releases_open_beside_a_plugins_file(tmp_path: Path) -> None:
    entry = {"worker": 0, "file": add_shard(tmp_path / "x.ckpt", 7)["file"]}
    assert open_shard(tmp_path / "x.ckpt", entry, load=Reversed().load_checkpoint) == {"own": 7}


def test_a_crash_before_the_file_is_written_leaves_the_older_checkpoint_resumable(tmp_path: Path) -> None:
    path = tmp_path / "x.ckpt"
    save(path, 1.0)
    add_shard(path, torch.full((5,), 2.0))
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
    shard = add_shard(path, Path("somewhere"))
    with pytest.raises(CheckpointError, match=r"holds pathlib\.(_local\.)?PosixPath: loading that can run code"):
        open_shard(path, shard)
    assert open_shard(path, shard, weights_only=False) == {"own": Path("somewhere")}


def test_folders_of_the_first_worker_have_a_place_here(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", "/home/bob")
    files = Files(SimpleNamespace(trainer=SimpleNamespace(default_root_dir="/home/bob/lab")))
    files.own_suffix = "-3f9a"
    files.folders = ["/home/alice/project", "/home/alice"]
    assert files.place("/home/alice/project/logs/a.ckpt") == "/home/bob/lab/logs/a-3f9a.ckpt"
    assert files.place("/home/alice/saved/a.ckpt") == "/home/bob/saved/a-3f9a.ckpt"
    assert files.place("/scratch/a.ckpt") == "/scratch/a-3f9a.ckpt"
    files.folders = ["/home/alice/project", str(tmp_path)]  # a disk that both machines have
    assert files.place(tmp_path / "a.ckpt") == str(tmp_path / "a-3f9a.ckpt")


def test_a_file_with_a_newer_pickle_protocol_is_searched_for_objects_without_an_error(tmp_path):
    torch.save({"weight": torch.ones(2)}, tmp_path / "plugin.ckpt", pickle_protocol=4)
    assert explain_unsafe(tmp_path / "plugin.ckpt") == ""
