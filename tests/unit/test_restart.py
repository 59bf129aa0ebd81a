"""A worker that is started again resumes what its run has saved, or ends the command; it leaves no half files."""

import os
import subprocess
import sys
import time

import pytest
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.launch.journal import Journal, Note
from lightning_decgan.peers.rendezvous.restart import Restart
from lightning_decgan.utils.files import remove_unfinished, replaced
from tests.distributed.workers import run_workers


@pytest.fixture
def journal(tmp_path):
    """The journal of a training that was resumed at step 100 from `old.ckpt`, and has reached step 150."""
    (tmp_path / "old.ckpt").touch()
    os.utime(tmp_path / "old.ckpt", (0, 0))
    journal = Journal(tmp_path)
    worker = alone(journal)
    worker.note_begin()
    worker.note_batch(101)
    journal.note_training(journal.training()._replace(step=150))
    return journal


def alone(journal):
    worker = Restart(journal)
    worker.note_alone()
    return worker


def save(journal, name, step, can_resume=True):
    (journal.folder / name).touch()
    journal.note_checkpoint(str(journal.folder / name), step, can_resume)
    return str(journal.folder / name)


def test_the_newest_whole_checkpoint_replaces_the_scripts_older_one(journal, caplog):
    save(journal, "a.ckpt", 110)
    newest = save(journal, "b.ckpt", 120)
    os.remove(save(journal, "removed.ckpt", 130))
    save(journal, "weights.ckpt", 135)
    save(journal, "weights.ckpt", 140, can_resume=False)
    worker = alone(journal)
    assert worker.choose(str(journal.folder / "old.ckpt")) == newest
    assert not worker.must_resume, "a second fit of the script keeps its own ckpt_path"
    worker.note_begin()
    worker.note_batch(121)
    assert "goes on with step 121; it had reached at least step 150" in caplog.text


def test_a_script_keeps_the_newer_checkpoint_that_it_has_found_itself(journal):
    save(journal, "a.ckpt", 110)
    (found := journal.folder / "of another machine.ckpt").touch()
    os.utime(found, (time.time() + 9, time.time() + 9))
    assert alone(journal).choose(str(found)) == str(found)


@pytest.mark.parametrize("name", [None, "old.ckpt"])
def test_without_a_checkpoint_of_this_run_the_command_ends(journal, caplog, name):
    with pytest.raises(SystemExit):
        alone(journal).choose(name and str(journal.folder / name))
    assert journal.has(Note.GIVEN_UP)
    assert "had reached at least step 150" in caplog.text


def test_the_checkpoint_of_a_second_training_is_not_loaded_into_the_first(journal):
    worker = Restart(journal)
    worker.note_begin()
    worker.note_end()
    worker.note_begin()
    second = save(journal, "second.ckpt", 10)
    assert alone(journal).choose(second) == second, "this script skips what it has finished"
    with pytest.raises(SystemExit):
        alone(journal).choose(None)


@pytest.mark.parametrize("step", [1, 101])
def test_a_loop_that_begins_where_it_began_before_is_ended(journal, step):
    worker = alone(journal)
    worker.note_loaded(str(journal.folder / "old.ckpt"))
    with pytest.raises(SystemExit):
        worker.note_batch(step)


def test_loops_that_resume_or_join_go_on(journal, caplog):
    node, fabric, joiner = alone(journal), alone(journal), Restart(journal)
    node.note_batch(141)
    fabric.note_loaded(save(journal, "state.pt", 140, can_resume=False))
    fabric.note_batch(1)
    joiner.note_batch(160)
    assert [message.startswith("the run goes on") for message in caplog.messages] == [True, True]


def resume_with_own_data(folder):
    for epochs in (2, 4):
        saver = ModelCheckpoint(folder, "{epoch}", save_last=True)
        saver.best_model_path = str(folder / "precious.ckpt")  # as the state of another site's callback may say
        trainer = Trainer(
            strategy=DecentralizedGossipStrategy(data="own"), accelerator="cpu", devices=1, max_epochs=epochs,
            limit_train_batches=2, limit_val_batches=0, logger=False, callbacks=[saver],
        )  # fmt: skip
        trainer.fit(BoringModel(), ckpt_path="last" if epochs == 4 else None)


def test_a_site_removes_only_the_checkpoints_that_it_has_saved_before_or_after_resuming(tmp_path):
    (tmp_path / "precious.ckpt").touch()
    run_workers(1, resume_with_own_data, tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["epoch=3.ckpt", "last.ckpt", "precious.ckpt"]


def test_only_the_files_of_dead_writers_are_cleared_away(tmp_path):
    dies = "import os, pathlib, lightning_decgan.utils.files as files\nwith files.replaced(pathlib.Path('x')) as file:"
    staying = [tmp_path / f".unfinished.00000000-999999999-{'a' * 32}", tmp_path / ".unfinished.notes"]
    abandoned = tmp_path / f".unfinished.{'b' * 32}"
    with replaced(tmp_path / "y") as in_use:
        subprocess.run([sys.executable, "-c", f"{dies} file.touch(); os._exit(0)"], cwd=tmp_path, check=True)
        for file in (*staying, abandoned, in_use):
            file.touch()
        for file in (staying[1], abandoned):
            os.utime(file, (0, 0))
        assert len(os.listdir(tmp_path)) == 5
        remove_unfinished(tmp_path)
        assert {*tmp_path.iterdir()} == {*staying, in_use}
