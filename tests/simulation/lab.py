"""Puts the package on the virtual clock and network, and starts its workers there.

A `Lab` changes its process for good. So `runners.py` gives each one a process of its own.
"""

import asyncio
import functools
import logging
import os
import random
import secrets
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from collections import OrderedDict
from concurrent import futures
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
import torch._dynamo  # every optimizer imports this, so let it happen before the processes are forked
from filelock import FileLock, Timeout
from lightning.pytorch.trainer import call
from lightning.pytorch.trainer.connectors import checkpoint_connector
from lightning.pytorch.utilities import rank_zero_only
from torch.distributed import distributed_c10d as c10d

from lightning_decgan.gossip.metrics.site_metrics import SiteMetrics
from lightning_decgan.gossip.model import consistency
from lightning_decgan.gossip.progress import clock
from lightning_decgan.gossip.seeding import own_numbers
from lightning_decgan.launch import invitation
from lightning_decgan.peers import backend
from lightning_decgan.peers.rendezvous import elastic, meeting
from lightning_decgan.peers.transport import dial, mesh, place, security
from lightning_decgan.peers.transport.local import LocalBackend
from lightning_decgan.strategy import (
    gossip_strategy,  # noqa: F401  # loads what is changed
    worker_processes,
)
from lightning_decgan.strategy.checkpoints import each_machine  # loads what is changed
from lightning_decgan.strategy.startup import takeover
from lightning_decgan.torchrun import worker as ddp_worker
from tests.simulation import kernel, local
from tests.simulation.network import Network

PORT = 7117


def globals_of_package():
    """Map the `id` of each of the package's globals to the modules and names under which it is found.

    Call this before forking. A fork that looked at all of them itself would have to copy their pages.
    """
    return _find_globals(len(sys.modules))


@functools.lru_cache(maxsize=1)
def _find_globals(module_count):
    found = {}
    for module in [module for name, module in sys.modules.items() if name.startswith("lightning_decgan.")]:
        for name, value in vars(module).items():
            found.setdefault(id(value), []).append((module, name))
    return found


class Worker(kernel.Process):
    """A process on a machine.

    Attributes:
        result, error: what its program has returned or raised.
        log: the lines on its terminal.
    """

    def __init__(self, lab, machine):
        super().__init__(lab.kernel, [make() for make in lab.initial_values])
        self._lab, self.machine, self.name = lab, machine, f"process {len(lab.workers)}"
        self.result, self.error, self.log, self.at_exit = None, None, [], []
        self.has_succeeded = False

    def main(self, program, environment):
        os.environ.update(environment)
        try:
            self.result, self.has_succeeded = program(), True
        except (Exception, SystemExit) as error:
            self.error = error
            self._lab.note(f"{self.name}: {traceback.format_exc()}")
        for function in self.at_exit:
            function()
        self.kill()

    def kill(self):
        self.is_alive = False
        self._lab.network.close_all(self)

    def said(self, words):
        return [line for line in self.log if words in line]


class VirtualLock(FileLock):
    """Waits on the virtual clock. The real lock would block the one thread that all simulated processes share."""

    def __enter__(self):
        while self.timeout:
            with suppress(Timeout):
                self.acquire(timeout=0)
                return self
            kernel.sleep(0.1)
        return super().__enter__()


class Lab:
    """Machines and their workers.

    Attributes:
        story: all terminals and all faults, with their times.
    """

    def __init__(self, seed, folder):
        self.kernel = kernel.Kernel(seed)
        self.network, self.random, self.folder = Network(self.kernel), random.Random(f"faults {seed}"), Path(folder)
        self.workers, self.story, self.initial_values = [], [], []
        torch.manual_seed(seed)
        random.seed(seed)
        np.random.seed(seed)
        self._replace_system()
        self._separate_processes()
        warnings.showwarning = lambda warning, *_: self.note(f"{getattr(self.kernel.process, 'name', '')}: {warning}")
        logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
        terminal = logging.Handler()
        terminal.emit = self._show
        logging.getLogger("lightning_decgan").addHandler(terminal)

    # ---- for tests ----

    def run(self, program, machine=None, join=None, variables=()):
        """Start a worker as `decgan run` does, by default on a new machine. It begins a run, or joins at `join`."""
        return self.run_several([program], machine, join, variables)[0]

    def separate_random_numbers(self):
        """Give each process its own generators of Python and NumPy too. That slows each switch between processes."""
        for read, write in ((random.getstate, random.setstate), (np.random.get_state, np.random.set_state)):
            self.kernel.variables.append((read, write))
            self.initial_values.append(read)

    def run_several(self, programs, machine=None, join=None, variables=()):
        """Start a worker for each program, as one `decgan run --workers N` does. They share the machine's uplink."""
        machine = machine or self.network.add()
        file = Path(str(len(self.workers)), "invitations")
        file.parent.mkdir()
        file.write_text(str(invitation.Invitation((join or machine).address, PORT, "the-key-of-this-test")))
        common = {"DECGAN_INVITATIONS": str(file), "DECGAN_WAIT": "120", "DECGAN_ADDRESS": machine.address}
        common |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(len(programs)))
        for rank, program in enumerate(programs):
            own = {"RANK": str(rank), "LOCAL_RANK": str(rank)} | ({} if rank else {"DECGAN_MAY_BEGIN": "1"})
            self._start(program, machine, common | own | dict(variables))
        return self.workers[-len(programs) :]

    def restart(self, worker, program, may_begin):
        """Start a worker in the place of one that has ended, as its `decgan run` does."""
        variables = {"DECGAN_WAIT": "60", "DECGAN_MAY_BEGIN": "1" if may_begin else "0"}
        return self._start(program, worker.machine, worker.environment | variables)

    def torchrun(self, program, machines):
        """Start a worker for each entry of `machines`, as torchrun does."""
        for rank, machine in enumerate(machines):
            environment = {
                "RANK": rank, "WORLD_SIZE": len(machines), "GROUP_RANK": [*dict.fromkeys(machines)].index(machine),
                "LOCAL_RANK": machines[:rank].count(machine), "LOCAL_WORLD_SIZE": machines.count(machine),
                "MASTER_ADDR": machines[0].address, "MASTER_PORT": PORT, "TORCHELASTIC_RUN_ID": self.folder,
                "DECGAN_KEY": "the-key-of-this-test",
            }  # fmt: skip
            self._start(program, machine, {name: str(value) for name, value in environment.items()})
        return self.workers[-len(machines) :]

    def suspend(self, machine, seconds, network_seconds=0.0, stops_clock=True):
        """Close a laptop. When it has woken, its network takes another `network_seconds` to come back."""
        self.network.cut([machine], seconds + network_seconds)
        for worker in self.workers:
            if worker.machine is machine:
                worker.freeze(seconds, stops_clock)

    def wait(self, seconds):
        self.kernel.run(seconds)

    def until(self, condition, seconds=600.0):
        """Let time pass until a condition holds. If it does not, say where the workers are waiting."""
        if not self.kernel.run(seconds, condition):
            waiting = (thread for thread in self.kernel.threads if thread.name == "main" and thread.process.is_alive)
            for thread in waiting:
                self.note(f"{thread.process.name} is at\n" + "".join(traceback.format_stack(thread.gr_frame, 10)))
            raise AssertionError(f"still waiting after {seconds} s")

    def finish(self, seconds=600.0):
        """Wait until all workers have ended."""
        self.until(lambda: not any(worker.is_alive for worker in self.workers), seconds)

    def note(self, text):
        self.story.append(f"{self.kernel.now:8.3f}  {text}".replace(str(self.folder), ""))

    # ---- the system ----

    def _start(self, program, machine, environment):
        self.workers.append(worker := Worker(self, machine))
        worker.environment = environment
        kernel.Thread(worker.main, (program, environment), "main", process=worker).start()
        return worker

    def _show(self, record):
        worker = self.kernel.process
        worker.log.append(record.getMessage())
        self.note(f"{worker.name}: {record.getMessage()}")

    def _replace_system(self):
        system, network = self.kernel, self.network

        def address():
            return system.process.machine.address

        def kill(pid, number):
            assert (pid, number) == (os.getpid(), signal.SIGKILL)
            system.process.kill()
            kernel.sleep(None)

        async def prove(reader, writer, kind, key):
            writer.write(bytes([kind]))
            await reader.readexactly(1)

        async def check(reader, writer, keys, may_try):
            writer.write(kind := await reader.readexactly(1))
            return security.Key(*kind)

        time.perf_counter = time.monotonic = system.clock
        time.sleep, time.thread_time, os.kill = kernel.sleep, float, kill
        os.getpid = partial(int, 1 << 30)  # it is sent, and the length of a message decides when the message arrives
        os.chdir(self.folder)
        secrets.randbits, secrets.token_bytes = system.random.getrandbits, system.random.randbytes
        clock.random = SimpleNamespace(Random=lambda: system.random)
        asyncio.SelectorEventLoop = kernel.EventLoop
        asyncio.open_connection, asyncio.start_server = network.open_connection, network.start_server
        socket.create_server, socket.gethostname = lambda where, **_: network.listen(where[1]), address
        security.prove, security.check, dial._configure_socket = prove, check, lambda writer: None
        meeting.Finalize = lambda _, function, **__: system.process.at_exit.append(function)
        find_run = elastic.ElasticLauncher.of_this_process.__wrapped__
        run_of = functools.cache(lambda process: find_run(elastic.ElasticLauncher))
        elastic.ElasticLauncher.of_this_process = lambda: run_of(system.process)
        local.call_back_after_backward()
        threads = SimpleNamespace(**vars(threading) | {"Thread": kernel.Thread, "Condition": kernel.Condition})
        threads.current_thread = kernel.getcurrent
        imported = {
            id(threading): threads,
            id(futures.ThreadPoolExecutor): kernel.Executor,
            id(futures.wait): kernel.wait,
            id(place.machine_name): address,
            id(FileLock): VirtualLock,
            id(LocalBackend): local.Backend,
            id(invitation.is_here): lambda host: host in ("127.0.0.1", address()),
            id(elastic.digest_script): str,
            id(consistency.digest_code): lambda module: {},  # its order, and so its compressed size, varies
            id(meeting.register): lambda worker: None,
            id(elastic.end_after): lambda *_: None,
            id(mesh._read_cpu_seconds): lambda row: 0.0,
        }
        for identity, replacement in imported.items():
            for module, name in globals_of_package().get(identity, ()):
                setattr(module, name, replacement)

    def _separate_processes(self):
        """List the globals that the package, torch and Lightning change, so that each process gets its own."""

        def separate(owner, names, make=None):
            for name in names.split():
                self.kernel.variables.append((partial(getattr, owner, name), partial(setattr, owner, name)))
                self.initial_values.append(make or partial(lambda value: value, getattr(owner, name)))

        for name in ("RANK", "GROUP_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID"):
            os.environ.pop(name, None)
        separate(os.environ, "_data", os.environ._data.copy)
        separate(meeting, "_of_this_process")
        separate(backend, "_store")
        separate(own_numbers, "_waiting")
        separate(SiteMetrics, "current")
        separate(ddp_worker, "current")
        separate(worker_processes, "_launches")
        separate(takeover, "_has_named_one")
        separate(each_machine, "_saved", dict)
        separate(rank_zero_only, "rank")
        separate(call, "_call_lightning_module_hook")
        separate(torch.distributed, "is_initialized")
        separate(c10d, "_pickler _unpickler _group_count")
        separate(c10d, "_world", c10d._World)
        separate(c10d, "_pg_map _pg_names _pg_group_ranks _pg_backend_config _tags_to_pg _pg_to_tag", dict)
        checkpoint_connector.pl_legacy_patch = nullcontext  # it holds a global lock while workers wait for each other
        c10d._register_process_group = lambda name, group: None
        hooks = "_global_optimizer_pre_hooks _global_optimizer_post_hooks"
        separate(sys.modules["torch.optim.optimizer"], hooks, OrderedDict)
        generator = torch.default_generator
        self.kernel.variables.append((generator.get_state, generator.set_state))
        self.initial_values.append(lambda: torch.Generator().manual_seed(self.random.getrandbits(32)).get_state())
