"""Starts the worker processes, either by running the script again or by spawning or forking.

Once the workers have connected, they learn from their connections who is alive, and training survives the death of one.
Until then, the process that started them checks that all of them are alive.
"""

from __future__ import annotations

import atexit
import logging
import os
import pickle
import secrets
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing import connection
from typing import Any, NoReturn, override

import torch
import torch.multiprocessing as mp
import torch.nn.utils.parametrize as parametrize
from torch.nn import Module, Parameter

from lightning_decgan.compat.lightning_api import (
    CPUAccelerator,
    CSVLogger,
    TensorBoardLogger,
    Trainer,
    TrainerFn,
    _check_bad_cuda_fork,
    _check_missing_main_guard,
    _disable_module_memory_sharing,
    _GlobalStateSnapshot,
    _MultiProcessingLauncher,
    _set_num_threads_if_needed,
    _SubprocessScriptLauncher,
    _TunerExitException,
    move_data_to_device,
)
from lightning_decgan.compat.patches import patch_pickling
from lightning_decgan.launch.exits import JOINS_AGAIN, end_after
from lightning_decgan.peers import GivenUp, PeerError
from lightning_decgan.peers.rendezvous.meeting import is_connected
from lightning_decgan.strategy.base_strategy import WorkerStrategy
from lightning_decgan.strategy.checkpoints import own_files
from lightning_decgan.strategy.outputs.paths_and_loggers import follow_logs

_log = logging.getLogger("lightning_decgan")

_LOOK_SECONDS = 0.5  # how often the parent process checks its workers while it waits for their results
_END_SECONDS = 5.0  # how long workers may take to exit by themselves after one has failed
_TRACEBACK_BYTES = 1 << 16  # of a longer traceback, the parent process gets the end


# The first Trainer starts the script's other workers, and later Trainers reuse them.
_others: list[subprocess.Popen] = []
_run_name = ""  # the name by which the other workers find this process
_launches = 0  # counts launches with several workers; it is the same in all of them


def _end_with_first_worker() -> None:
    """End this worker if the first one, which started it, exits before they connect. It would keep waiting for it."""
    if "DECGAN_RUN" in os.environ and not is_connected():
        first_pid = int(os.environ["DECGAN_RUN"].partition("-")[0])  # the first worker may already have exited
        if mp.parent_process():  # the script trains in a process that it has started itself
            first_pid = os.getppid()
        end_after(first_pid, is_connected)


class ScriptLauncher(_SubprocessScriptLauncher):
    """Lightning's launcher for a script's other processes, changed so that they survive if one dies in training.

    Attributes:
        run_name: tells this run from others on this machine.
        launches: how many times this script has launched several workers.
    """

    run_name = ""
    launches = 0

    def __init__(self, strategy: WorkerStrategy) -> None:
        assert strategy.cluster_environment is not None
        super().__init__(strategy.cluster_environment, strategy.num_processes, strategy.num_nodes)
        self._strategy = strategy

    @override
    def launch(self, function: Callable, *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        global _run_name, _launches
        _check_missing_main_guard()  # loader processes that are not forked (as in Python 3.14) import the script
        self.cluster_environment.validate_settings(num_devices=self.num_processes, num_nodes=self.num_nodes)
        _end_with_first_worker()
        is_first = not self.cluster_environment.creates_processes_externally
        if is_first:
            # The other processes get a name for this run that is unique on this machine.
            _run_name = os.environ["DECGAN_RUN"] = f"{os.getpid()}-{secrets.token_hex(16)}"
            try:
                self._call_children_scripts()
            finally:
                del os.environ["DECGAN_RUN"]
            _others[:] = self.procs
        # Launches are not counted in a run that others can join, where each worker would have a different count.
        if not self._strategy.is_open and self.cluster_environment.world_size() > 1:
            _launches += 1
        self.procs = _others
        self.run_name = _run_name
        self.launches = _launches
        _set_num_threads_if_needed(num_processes=self.num_processes)
        try:
            with self._strategy.run.until_return:
                result = function(*args, **kwargs)
            for end in (_end, _end_if_uncaught):  # all workers have caught any earlier error
                atexit.unregister(end)
            return result
        except _TunerExitException:
            raise
        except GivenUp as error:
            if self._strategy.is_open:
                _log.warning("%s It is started again, and joins them.", error)
                raise SystemExit(JOINS_AGAIN) from error
            _log.warning("%s This process ends when the other workers of this machine have.", error)
            for process in self.procs:
                process.wait()
            raise
        except BaseException as error:
            self._strategy.fail(error)
            may_go_on = isinstance(error, Exception)  # the run continues if the user's code catches it in all workers
            if is_first or not may_go_on:
                # Do this before this process prints its traceback, so that the user sees that one last.
                _end(self.procs, kill=not may_go_on)
            if may_go_on:
                # If the other workers were told of the error, those that are still alive have caught it, and may need
                # longer than this process to finish. So kill them at exit only if this process dies of an uncaught
                # error. If they were not told, always kill them at exit.
                others_know = isinstance(error, PeerError) or is_connected()
                atexit.register(_end_if_uncaught if others_know else _end, self.procs)
            raise

    def check_workers(self) -> None:
        """Raise an error if a worker of this machine has ended already."""
        for local_rank, process in enumerate(self.procs, start=1):
            if process.poll() is not None:
                raise RuntimeError(
                    f"the worker with local rank {local_rank} ended with exit code {process.returncode} before training"
                    " began; look at its output above"
                )

    def all_have_met(self) -> None:
        """Do nothing: this launcher checks its workers only through `check_workers`, while they connect."""

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "procs": []}  # processes cannot be copied


class SpawnLauncher(_MultiProcessingLauncher):
    """Lightning's launcher for spawned or forked workers, changed so that they survive if one dies in training.

    It can also send a spawned worker modules with parametrized layers
    (`torch.nn.utils.parametrizations.spectral_norm`), which torch refuses to pickle. Pickles go only to child processes
    and back, never over a network.
    """

    run_name = ""  # as in `ScriptLauncher`
    launches = 0  # these workers are started anew each time

    _strategy: WorkerStrategy
    _have_met: Any  # a flag by which a worker tells its parent process that all workers have connected

    @override
    def launch(self, function: Callable, *args: Any, trainer: Trainer | None = None, **kwargs: Any) -> Any:
        assert trainer is not None  # Lightning always passes a Trainer
        let_parametrized_layers_travel(trainer.lightning_module)
        self._check_can_launch(trainer)
        for logger in trainer.loggers:
            if hasattr(logger, "_version"):
                # Fix the version here, or this process would later take the next run's folder for that of its workers.
                _ = logger.version
            if isinstance(logger, CSVLogger | TensorBoardLogger):
                # A forked worker would wait for the writer's thread, which stays in this process. The writer reopens by
                # itself.
                logger.finalize("running")
        assert self._strategy.cluster_environment is not None
        # The workers meet at a port that is chosen here, once for all of them.
        os.environ["MASTER_PORT"] = str(self._strategy.cluster_environment.main_port)
        context = mp.get_context(self._start_method)
        have_met = context.RawValue("b", 0)
        # torch would write a worker's traceback into a file, which fails on a full disk.
        tracebacks = [context.RawArray("c", _TRACEBACK_BYTES) for _ in range(self._strategy.num_processes)]
        results_reader, results_writer = context.Pipe(duplex=False)
        global_states = _GlobalStateSnapshot.capture() if self._start_method == "spawn" else None
        self.run_name = secrets.token_hex(16)
        # Send parameters by value: torch would put them into /dev/shm, which has only 64 MB in a container.
        torch_reducer = patch_pickling(Parameter, _by_value)
        arguments = trainer, function, args, kwargs, results_writer, have_met, global_states, own_files.digests
        try:
            started = mp.start_processes(
                _keep_traceback,
                args=(tracebacks, self._work, *arguments),
                nprocs=self._strategy.num_processes,
                start_method=self._start_method,
                join=False,
            )
        finally:
            patch_pickling(Parameter, torch_reducer)
        self.procs = started.processes
        results_writer.close()
        try:
            message = self._wait(results_reader, have_met)
            if message is None:
                _raise_failure(started, tracebacks, range(len(self.procs)))
            output, lost, digests = message
            own_files.digests.update(digests)
            self._already_fit |= trainer.state.fn == TrainerFn.FITTING
            self._recover_results_in_main_process(output, trainer)
            for local_rank, process in enumerate(self.procs):
                if local_rank not in lost:  # the worker may still be writing results of its own
                    process.join(self._strategy.settings.world_timeout.total_seconds())
                    if process.exitcode:
                        _raise_failure(started, tracebacks, [local_rank])
        finally:
            _end(self.procs)
            if trainer.is_global_zero:
                with suppress(OSError):
                    follow_logs(trainer)
        return output.trainer_results

    def check_workers(self) -> None:
        """Do nothing: the parent process watches the workers until `all_have_met` is called."""

    def all_have_met(self) -> None:
        """Tell the parent process that all workers have connected, and so detect losses by themselves."""
        self._have_met.value = 1

    def _check_can_launch(self, trainer: Trainer) -> None:
        if self._start_method in ("fork", "forkserver") and trainer.strategy.root_device.type == "cuda":
            _check_bad_cuda_fork()
        if self._start_method == "spawn":
            _check_missing_main_guard()
        callbacks: list[Any] = trainer.callbacks  # type: ignore[attr-defined]  # set by one of Trainer's parts
        if any(getattr(callback, "_early_exit", False) for callback in callbacks):
            raise NotImplementedError(
                "Tuner.lr_find needs a script with strategy='decentralized_gossip': workers that are forked, as in a"
                " notebook, or spawned would keep what they find; to train, make a new Trainer"
            )
        if self._already_fit and trainer.state.fn == TrainerFn.FITTING:
            raise NotImplementedError(
                "trainer.fit() must be called once on a Trainer that spawns its workers, found a second call; a new"
                " Trainer with fit(ckpt_path=...) goes on where this one ended"
            )

    def _wait(self, results_reader: connection.Connection, have_met: Any) -> Any:
        """Wait for the message of the first surviving worker, and return it; None if the workers have failed.

        It holds that worker's results, the local ranks of the lost workers, and the SHA-256 hashes of the checkpoints
        with pickled objects that it has written (`own_files.py`).
        """
        while True:
            living = [process.sentinel for process in self.procs if process.is_alive()]
            if results_reader in connection.wait([results_reader, *living], _LOOK_SECONDS):
                try:
                    return pickle.loads(results_reader.recv_bytes())  # noqa: S301  # from a child process of this one
                except (EOFError, OSError):  # the latter in the midst of a message
                    # A process closes its end of the pipe a moment before it has an exit code.
                    for process in self.procs:
                        process.join(self._strategy.settings.world_timeout.total_seconds())
                    return None
            if not living:  # a process that a worker has started keeps the pipe open
                return None
            if not have_met.value and any(process.exitcode for process in self.procs):
                return None  # the others would wait for the one that has failed

    def _work(
        self,
        local_rank: int,
        trainer: Trainer,
        function: Callable,
        args: Any,
        kwargs: Any,
        results_writer: connection.Connection,
        have_met: Any,
        global_states: _GlobalStateSnapshot | None,
        digests: set[str],
    ) -> None:
        """Run `function` in a worker process. The first surviving worker sends the results to the parent."""
        self._have_met = have_met
        own_files.digests.update(digests)
        end_after(os.getppid())
        if global_states is not None:
            global_states.restore()
        if self._start_method != "fork" and isinstance(self._strategy.accelerator, CPUAccelerator):
            args, kwargs = _disable_module_memory_sharing((args, kwargs))
        _set_num_threads_if_needed(num_processes=self._strategy.num_processes)
        # Only the parent has torch's other threads, and torch would wait for them here.
        if self._start_method == "fork":
            torch.set_num_threads(1)
            if self._strategy.root_device.type == "cuda" and torch.cuda._is_in_bad_fork():
                raise RuntimeError(
                    "forked workers cannot use a GPU that the process which starts them has used before: restart"
                    " that (in a notebook, the kernel), and leave the GPU to fit; torch.cuda.is_available() counts"
                    " as use if it comes before `import lightning`"
                )
        os.environ["LOCAL_RANK"] = str(local_rank)
        self._strategy.set_world_ranks()  # otherwise every worker prints Lightning's early warnings
        try:
            with self._strategy.run.until_return:
                results = function(*args, **kwargs)
        except BaseException as error:
            if not isinstance(error, _TunerExitException):
                self._strategy.fail(error)
            raise
        first = self._strategy.worker - local_rank  # the ID of this machine's worker with local rank 0
        lost = {worker - first for worker in self._strategy.lost_workers}
        if local_rank == min(set(range(self._strategy.num_processes)) - lost):
            os.environ["LOCAL_RANK"] = "0"  # Lightning collects only from local rank 0, and that worker may be lost
            results = move_data_to_device(results, "cpu")
            results = self._collect_rank_zero_results(trainer, results)
            results_writer.send_bytes(pickle.dumps((results, lost, own_files.digests)))


def _keep_traceback(local_rank: int, tracebacks: Sequence[Any], work: Callable[..., None], *arguments: Any) -> None:
    """Run a worker, and leave the traceback of what ends it in memory that its parent process shares."""
    try:
        work(local_rank, *arguments)
    except BaseException as error:
        if isinstance(error, SystemExit) and error.code:  # torch reports the exit code
            raise
        tracebacks[local_rank].value = traceback.format_exc().encode(errors="replace")[-_TRACEBACK_BYTES:]
        # A worker that is interrupted or calls `sys.exit(0)` has not failed, as long as another one has the results.
        sys.exit(int(isinstance(error, Exception)))


def _raise_failure(started: mp.ProcessContext, tracebacks: Sequence[Any], local_ranks: Sequence[int]) -> NoReturn:
    """Raise the error with which one of these workers has ended, and name those that have died without an error."""
    processes = started.processes
    died = [rank for rank in local_ranks if processes[rank].exitcode and not tracebacks[rank].value]
    if raised := [rank for rank in local_ranks if tracebacks[rank].value]:
        first = next((rank for rank in raised if processes[rank].exitcode), raised[0])
        lines = [f"-- Process {rank} terminated with exit code {processes[rank].exitcode}" for rank in died]
        lines.append(f"-- Process {first} terminated with the following error:")
        lines.append(tracebacks[first].value.decode(errors="replace"))
        raise mp.ProcessRaisedException("\n\n" + "\n".join(lines), first, processes[first].pid)
    if died:
        started.sentinels = {processes[died[0]].sentinel: died[0]}
        started.join()  # raises torch's error, which names the signal or the exit code
    raise RuntimeError("the workers have exited without results, by os._exit(0) or in a library's own code")


def _by_value(parameter: Parameter) -> tuple[Callable, tuple[bytes]]:
    # Like torch's own reducer, this keeps only the values and `requires_grad`.
    return pickle.loads, (pickle.dumps(Parameter(parameter.detach(), parameter.requires_grad)),)


def _end_if_uncaught(processes: list[Any]) -> None:
    if hasattr(sys, "last_value"):  # this process is exiting with an uncaught error
        _end(processes)


def _end(processes: list[Any], kill: bool = True) -> None:
    """Give processes a few seconds to exit by themselves; then, if `kill` is true, kill those that have not."""
    deadline = time.perf_counter() + _END_SECONDS
    try:
        for process in processes:
            wait = process.wait if isinstance(process, subprocess.Popen) else process.join
            with suppress(subprocess.TimeoutExpired):
                wait(max(deadline - time.perf_counter(), 0))
    finally:  # also after another Ctrl-C
        if kill:
            for process in processes:
                process.kill()  # does nothing to a process that has exited


def let_parametrized_layers_travel(module: Module) -> None:
    """Teach multiprocessing how to send the module's parametrized layers to a child process.

    Example:
        >>> import torch
        >>> layer = torch.nn.utils.parametrizations.spectral_norm(torch.nn.Linear(3, 2))
        >>> let_parametrized_layers_travel(layer)
        >>> from multiprocessing.reduction import ForkingPickler
        >>> ForkingPickler.dumps(layer).nbytes > 0
        True
    """
    for layer in module.modules():
        if parametrize.is_parametrized(layer):
            patch_pickling(type(layer), _take_apart)


def _take_apart(layer: Module) -> tuple[Callable, tuple[type[Module], dict[str, Any]]]:
    return _put_together, (parametrize.type_before_parametrizations(layer), vars(layer))


def _put_together(cls: type[Module], state: dict[str, Any]) -> Module:
    layer = cls.__new__(cls)
    layer.__dict__.update(state)
    # Repeat what register_parametrization did to the class. The parametrizations themselves came with the state.
    parametrize._inject_new_class(layer)
    for name in layer.parametrizations:  # type: ignore[union-attr]
        parametrize._inject_property(layer, name)
    return layer
