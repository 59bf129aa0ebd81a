"""The ways for a test to use a `Lab`. Those named as in the tests with real processes can take their place."""

import faulthandler
import functools
import gc
import inspect
import math
import os
import pickle
import tempfile
import traceback
from functools import partial
from pathlib import Path

import torch

from lightning_decgan.peers.rendezvous.meeting import meet
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.peers.transport.security import Key
from tests.distributed import workers as real
from tests.simulation import kernel
from tests.simulation.lab import PORT, Lab, globals_of_package

REAL_SECONDS = 600  # ends a simulation that waits for something real, such as a lock, and so stands still


def play(scenario, *arguments, seed=0):
    """Run `scenario(lab, *arguments)` in a fork of this process; return its result, its traceback and its story."""
    globals_of_package()
    gc.freeze()  # or the child's collector would touch, and so copy, every page
    with tempfile.TemporaryDirectory() as folder:
        outcome = Path(folder, "outcome")
        if (child := os.fork()) == 0:
            try:
                faulthandler.dump_traceback_later(REAL_SECONDS, exit=True, file=2)
                lab, result, error = Lab(seed, folder), None, ""
                try:
                    result = scenario(lab, *arguments)
                except BaseException:
                    error = traceback.format_exc()
                outcome.write_bytes(pickle.dumps((result, error, "\n".join(lab.story))))
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        return pickle.loads(outcome.read_bytes())


@functools.cache
def _parent():
    """Return a process from which to fork. pytest's own will not do, as it has threads and the state of other tests."""
    return real.CONTEXT.Pool(1, torch.set_num_threads, (1,))


def _play_pickled(*arguments, seed):
    return pickle.dumps(play(*arguments, seed=seed))  # a pool would send tensors through shared memory


def simulate(scenario, *arguments, seed=0):
    """Return what `scenario(lab, *arguments)` returns. If it raises an error, fail with the story of the run."""
    result, error, story = pickle.loads(_parent().apply(_play_pickled, (scenario, *arguments), {"seed": seed}))
    assert not error, f"{story}\n\n{error}"
    return result


def _results(lab, workers):
    """Wait for the workers, and return the results of those that were not killed, by rank."""
    lab.finish(3600.0)
    assert not any(worker.error for worker in workers)
    return {rank: worker.result for rank, worker in enumerate(workers) if worker.has_succeeded}


def _on_one_machine(lab, count, function, arguments):
    return [*_results(lab, lab.torchrun(partial(function, *arguments), [lab.network.add()] * count)).values()]


def run_workers(count, function, *arguments):
    """Do what `tests.distributed.workers.run_workers` does, in virtual time."""
    return simulate(_on_one_machine, count, function, arguments)


def run_cases(count, cases):
    """Do what `tests.distributed.workers.run_cases` does, in virtual time."""
    return real.Outcomes(run_workers(count, real.go_through, dict(cases)))


def freeze(seconds):
    """Stop the calling worker for a time, as SIGSTOP does."""
    kernel.getcurrent().process.freeze(seconds)
    kernel.sleep(0.0)


def simulated(test):
    """Run a test in a `Lab`, which it gets as its first argument. Its other arguments come from pytest."""

    @functools.wraps(test)
    def in_a_lab(**arguments):
        simulate(_run_test, in_a_lab, arguments)

    _, *parameters = inspect.signature(test).parameters.values()
    in_a_lab.__signature__ = inspect.Signature(parameters)
    return in_a_lab


def _run_test(lab, test, arguments):
    test.__wrapped__(lab, **arguments)


def _as_peers(lab, count, function, arguments, timeout, apart):
    machines = [lab.network.add(mbit=1000, latency_seconds=0.001) for _ in range(count)]
    if apart:
        lab.network.cut([machines[apart[0]]], math.inf, [machines[apart[1]]])

    def work():
        rank = int(os.environ["RANK"])
        contacts = [(machines[0].address, PORT)] * bool(rank)
        peers = meet(
            Place(rank, count, contacts, {Key.SECRET: ""}, PORT, machines[rank].address), timeout, world_timeout=30
        )
        result = function(peers, *arguments)
        peers.mesh.close()
        return result

    return _results(lab, lab.torchrun(work, machines))


def run_peers(count, function, *arguments, timeout=10.0, apart=()):
    """Do what `tests.peers.processes.run` does with `network=True`, in virtual time."""
    return simulate(_as_peers, count, function, arguments, timeout, apart)
