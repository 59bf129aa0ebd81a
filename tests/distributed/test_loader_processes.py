"""The processes of this package's loaders end when the process that has started them asks."""

import multiprocessing
import signal

import pytest

from lightning_decgan.data.processes import start_loader_process


def be_loader_process(ready):
    start_loader_process(0, rank=0)
    ready.send(True)
    ready.recv()


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(signal, "sigwaitinfo"), reason="this system cannot tell who has sent a signal")
def test_a_loader_process_ends_although_a_fork_server_is_its_parent():
    context = multiprocessing.get_context("forkserver")
    own_end, its_end = context.Pipe()
    process = context.Process(target=be_loader_process, args=(its_end,))
    process.start()
    try:
        assert own_end.poll(120)
        process.terminate()
        process.join(60)
        assert process.exitcode is not None
    finally:
        process.kill()
