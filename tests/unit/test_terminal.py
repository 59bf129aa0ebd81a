"""The log on a terminal: each record appears once, on a line of its own."""

import contextlib
import logging
import os
import re
import subprocess
import sys

import pytest
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import TQDMProgressBar
from lightning.pytorch.demos.boring_classes import BoringModel

PROGRAM = """
import logging, sys, tqdm
from lightning_decgan.utils.terminal import show_log
{setup}
show_log()
show_log()
bar = tqdm.tqdm(total=10, ncols=40, nrows=20, file=sys.stdout)
logging.getLogger("lightning_decgan").info("news")
"""


def output_of(setup, open_ends):
    reader, writer = open_ends()
    command = [sys.executable, "-c", PROGRAM.format(setup=setup)]
    subprocess.run(command, stdout=writer, stderr=writer, check=True, timeout=120)
    os.write(writer, b"END")
    output = b""
    while not output.endswith(b"END"):
        output += os.read(reader, 4096)
    os.close(reader)
    os.close(writer)
    return output.decode()


@pytest.mark.parametrize("setup", ["", "logging.basicConfig(format='%(message)s')"])
@pytest.mark.parametrize(("open_ends", "separator"), [(os.openpty, "\r\x1b[K"), (os.pipe, "\n")])
def test_progress_is_shown_once_and_clear_of_the_bar(setup, open_ends, separator):
    before, _ = output_of(setup, open_ends).split("news")
    assert before.endswith(f"it/s]{separator}")


@pytest.mark.parametrize(
    "setup", ["logging.basicConfig(level='ERROR')", "logging.getLogger('lightning_decgan').setLevel('WARNING')"]
)
def test_a_level_that_the_program_has_chosen_stays(setup):
    assert "news" not in output_of(setup, os.pipe)


def test_lightnings_last_line_is_clear_of_the_bar(capsys, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "lightning.pytorch")
    monkeypatch.setattr(logging.getLogger("lightning.pytorch"), "handlers", [logging.StreamHandler(sys.stdout)])
    quiet = {"logger": False, "enable_checkpointing": False, "accelerator": "cpu", "devices": 1}
    with contextlib.redirect_stderr(sys.stdout):
        Trainer(strategy="decentralized_gossip", max_steps=2, callbacks=TQDMProgressBar(), **quiet).fit(BoringModel())
    assert re.search(r"\] *\n`Trainer.fit` stopped", capsys.readouterr().out)  # tqdm pads a bar that has got shorter
