"""A failure keeps its cause: in a worker that is about to exit, on a full disk, and while it is being handled."""

import os
import resource
import signal
import sys
import time

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.multiprocessing import ProcessExitedException, ProcessRaisedException
from torch.utils.data import DataLoader

from lightning_decgan import DecentralizedGossipStrategy
from lightning_decgan.callbacks.run_summary import RunSummary, cause_of
from lightning_decgan.compat.lightning_api import SIGTERMException
from lightning_decgan.strategy.checkpoints.format import CheckpointError
from lightning_decgan.utils.damage import is_damaged_file
from tests.damage import damaged_forms
from tests.distributed.models import make_trainer


class Fails(LightningModule):
    def __init__(self, fault=lambda trainer: None):
        super().__init__()
        self.layer, self.fault = torch.nn.Linear(64, 64), fault

    def training_step(self, batch, batch_idx):
        self.fault(self.trainer)
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def fit(module, workers=1, ckpt_path=None, callbacks=None, **settings):
    trainer = make_trainer(DecentralizedGossipStrategy(**settings), workers, max_steps=4, callbacks=callbacks)
    trainer.fit(module, DataLoader(torch.ones(16, 64)), ckpt_path=ckpt_path)
    return trainer


def on_a_full_disk(_):
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
    raise ValueError("the cause")


def slowly(_):
    """Close the pipe for the results a while before the process has an exit code."""
    frame = sys._getframe()
    while "results_writer" not in frame.f_locals:
        frame = frame.f_back
    frame.f_locals["results_writer"].close()
    time.sleep(0.3)
    sys.exit(3)


def terminated(_):
    raise SIGTERMException


def after_a_death(trainer):
    if trainer.strategy.worker == 0 and trainer.global_step == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if trainer.global_step == 3:
        raise ValueError("the cause")


@pytest.mark.parametrize(
    ("fault", "workers", "kind", "text"),
    [
        (on_a_full_disk, 1, ProcessRaisedException, "ValueError: the cause"),
        (slowly, 1, ProcessExitedException, "exit code 3"),
        (terminated, 1, ProcessRaisedException, "SIGTERMException"),
        (after_a_death, 2, ProcessRaisedException, "(?s)Process 0 terminated with exit code -9.*ValueError: the cause"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_the_parent_raises_what_has_ended_its_workers(fault, workers, kind, text):
    with pytest.raises(kind, match=text):
        fit(Fails(fault), workers, start_method="fork", on_failure="continue")


def test_errors_while_tidying_up_are_logged_and_do_not_replace_the_cause(tmp_path, caplog):
    def fail_in_the_background():
        raise OSError("no room")

    def fault(trainer):
        trainer.strategy.checkpoints._tasks.add(fail_in_the_background)
        (tmp_path / "run").rename(tmp_path / "moved")
        (tmp_path / "run").touch()  # no summary can be written any more
        raise ValueError("the cause")

    with pytest.raises(ValueError, match="the cause"):
        fit(Fails(fault), callbacks=[RunSummary(tmp_path / "run" / "summary.json")])
    assert "summary.json has failed too" in caplog.text
    assert "writing a checkpoint has failed too: OSError: no room" in caplog.text


def test_one_line_names_the_first_of_two_errors_and_the_beginning_of_a_long_message():
    def fault(_):
        try:
            raise ValueError("the cause\nand a hint")
        finally:
            raise OSError("no room")

    with pytest.raises(OSError, match="no room") as here:
        fit(Fails(fault))
    with pytest.raises(ProcessRaisedException) as in_a_worker:
        fit(Fails(fault), start_method="fork")
    assert cause_of(here.value) == "ValueError: the cause and a hint; and then OSError: no room"
    assert cause_of(in_a_worker.value) == "ValueError: the cause; and then OSError: no room"


def test_fit_calls_a_damaged_checkpoint_damaged(tmp_path):
    file = tmp_path / "last.ckpt"
    fit(Fails()).save_checkpoint(file)
    for content in damaged_forms(file.read_bytes()).values():
        file.write_bytes(content)
        with pytest.raises(CheckpointError, match=r"last\.ckpt is damaged"):
            fit(Fails(), ckpt_path=file)


def test_a_checkpoint_without_checksums_or_in_torchs_first_format_is_not_damaged(tmp_path):
    fit(Fails()).save_checkpoint(file := tmp_path / "last.ckpt")
    content = torch.load(file)
    torch.save(content, file, _use_new_zipfile_serialization=False)
    assert not is_damaged_file(file)  # a new torch loads it only with weights_only=False, and says so
    torch.serialization.set_crc32_options(False)
    try:
        torch.save(content, file)
    finally:
        torch.serialization.set_crc32_options(True)
    assert fit(Fails(), ckpt_path=file).global_step == 4
