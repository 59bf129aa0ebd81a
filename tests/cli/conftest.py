"""`decgan` called in this process; its workers are forks of it, which have torch and Lightning already."""

import contextlib
import io
import logging
from collections import namedtuple

import pytest
import torch.distributed as dist

from lightning_decgan.cli.agent.inviting import _reserved
from lightning_decgan.cli.main import main

GOSSIP = ("debug=default", "image_size=8", "strategy.start_method=fork", "~callbacks.progress_bar")
"""Four batches on two workers."""

FEATURE_EPOCHS = 5
SCORED = f"callbacks.fidelity.features.epochs={FEATURE_EPOCHS}"
"""For runs that keep their scores. Their classifier would otherwise train for longer than all the rest takes."""

Ended = namedtuple("Ended", "code out err")


@pytest.fixture(scope="session")
def decgan():
    """Runs `decgan WORDS` in a folder and returns its exit code and what it printed."""

    def run(*words, cwd):
        if dist.is_initialized():  # an earlier test has left its group, which forked workers of DDP would inherit
            dist.destroy_process_group()
        out, err = io.StringIO(), io.StringIO()
        with (
            contextlib.chdir(cwd), contextlib.redirect_stdout(out), contextlib.redirect_stderr(err),
            pytest.MonkeyPatch.context() as patch, logging_as_it_was(), ports_given_back(),
        ):  # fmt: skip
            patch.setenv("COLUMNS", "200")
            code = main([str(word) for word in words])
        return Ended(code, out.getvalue(), err.getvalue())

    return run


@pytest.fixture
def refused(decgan, tmp_path):
    """Runs `decgan WORDS`, which must be refused, and returns the line that says why."""

    def run(*words):
        ended = decgan(*words, cwd=tmp_path)
        assert (ended.code, ended.out) == (2, "")
        (line,) = [line for line in ended.err.splitlines() if line.startswith(f"decgan {words[0]}: error: ")]
        assert "Traceback" not in ended.err
        return line.removeprefix(f"decgan {words[0]}: error: ")

    return run


@contextlib.contextmanager
def logging_as_it_was():
    """Hydra configures all of Python's logging."""
    loggers = [logging.getLogger(name) for name in (None, "lightning.pytorch")]
    before = [(logger.handlers[:], logger.level, logger.propagate) for logger in loggers]
    try:
        yield
    finally:
        for logger, (handlers, level, propagate) in zip(loggers, before, strict=True):
            logger.handlers[:], logger.propagate = handlers, propagate
            logger.setLevel(level)


@contextlib.contextmanager
def ports_given_back():
    """`decgan run` reserves its port until the process ends; a later test may be given the same one as free."""
    try:
        yield
    finally:
        while _reserved:
            _reserved.pop().close()


@pytest.fixture(scope="session")
def trained(decgan, tmp_path_factory):
    """Two workers that gossip for four batches, through everything that a real run passes through: folder, output."""
    started = tmp_path_factory.mktemp("started")
    ended = decgan("train", *GOSSIP, SCORED, "strategy.rounds=2", cwd=started)
    assert ended.code == 0, ended.err
    (folder,) = started.glob("outputs/*/*")
    return folder, ended


@pytest.fixture(scope="session")
def run(trained):
    """The folder of that run."""
    return trained[0]
