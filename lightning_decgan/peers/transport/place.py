"""Determines a worker's number, and the addresses and keys with which it finds its run."""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import secrets
import socket
import sys
import tempfile
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from lightning_decgan.launch.invitation import explain_short_key, is_here, listen_to_all
from lightning_decgan.peers.errors import PeerError
from lightning_decgan.peers.transport.security import Key, home_key, private_folder

_log = logging.getLogger("lightning_decgan")

Address = tuple[str, int]
NO_COMMON_KEY = (
    "the machines of a run must share a secret, which keeps strangers out, and these share no home folder to keep one"
    " in: set DECGAN_KEY to the same text on every machine, such as what `openssl rand -hex 12` prints"
)


@dataclass
class Place:
    """What a worker needs to find its run.

    Attributes:
        worker: the worker's number. It is -1 in a run that others can join, which assigns a number later.
        workers: the number of workers that are started together; 0 in a run that others can join.
        contacts: the addresses at which to look for the run.
        keys: the run's key, by its kind. It is empty until `file` has been read.
        has_home_key: whether that is the key in the home folder, which other machines may or may not share.
        port: the port to listen on, if it is free.
        address: the address at which others reach this worker. If it is empty, they use the one that it connects from.
        file: in a run on one machine, the file to which worker 0 writes its port and a random key.
        listener: a socket that already listens at `port`, if there is one.
    """

    worker: int = 0
    workers: int = 1
    contacts: list[Address] = field(default_factory=list)
    keys: dict[Key, str] = field(default_factory=dict)
    port: int = 0
    address: str = ""
    file: Path | None = None
    listener: socket.socket | None = None
    has_home_key: bool = False

    @classmethod
    def on_this_machine(cls, worker: int, workers: int, run: str) -> Place:
        """Return a worker's place in a run that cannot be reached from outside this machine.

        `run` must be unique among the runs that are active on this machine at the same time.
        """
        return cls(worker, workers, file=folder_of_user() / hashlib.sha256(run.encode()).hexdigest()[:32])

    @classmethod
    def on_machines(cls, worker: int, workers: int, first: Address, local_rank: int) -> Place:
        """Return a worker's place in a run on several machines.

        Worker 0 listens at `first`, unless DECGAN_PORT names another port.
        """
        address, port = first
        chosen_port = os.environ.get("DECGAN_PORT", "")
        if not chosen_port.startswith("tcp:"):  # Kubernetes sets such a value if a service is named decgan
            port = int(chosen_port or port)
        if worker == 0 and not is_here(address):
            advice = "if another one is the first, set NODE_RANK here"
            _log.warning("this is worker 0, but %s is no address of this machine: %s", address, advice)
        would_take_first_port = worker != 0 and local_rank == 0 and is_here(address)
        own_port = 0 if would_take_first_port else port + local_rank  # 0 lets the system choose
        contacts = [(address, port)] if worker else []
        own_address = "" if worker else address
        key = os.environ.get("DECGAN_KEY", "")
        if key and (advice := explain_short_key(key)):
            _log.warning("%s", advice)
        keys = {Key.SECRET: key or _read_home_key()}
        return cls(worker, workers, contacts, keys, own_port, own_address, has_home_key=not key)

    def listen(self) -> socket.socket:
        """Open the listening socket. Any worker but worker 0 falls back to a free port if it cannot use its own."""
        if self.file is not None:
            listener = socket.create_server(("127.0.0.1", 0))
            if self.worker == 0:
                self.keys[Key.LOCAL] = secrets.token_hex(32)
                _, port = listener.getsockname()
                unfinished = self.file.with_suffix(".new")  # so that no worker reads half a file
                unfinished.write_text(f"{port} {self.keys[Key.LOCAL]}")
                unfinished.replace(self.file)
            return listener
        try:
            return self.listener or listen_to_all(self.port)
        except OSError as error:
            # Any port will do, since the others learn it from this worker's row.
            if self.worker and error.errno in (errno.EADDRINUSE, errno.EACCES):
                return listen_to_all(0)
            raise PeerError(
                f"worker {self.worker} cannot listen at port {self.port}: {error.strerror}. Set DECGAN_PORT to a port"
                " that is free here and open to the other machines, the same on all of them"
            ) from error

    def read_file(self) -> None:
        """In a run on one machine, read worker 0's port and key from `file`, if that exists yet."""
        if self.file is not None and self.worker:
            with suppress(FileNotFoundError):
                port, self.keys[Key.LOCAL] = self.file.read_text().split()
                self.contacts = [("127.0.0.1", int(port))]


def folder_of_user() -> Path:
    """Return the temporary folder in which this user's workers on this machine find each other."""
    user = os.getuid() if hasattr(os, "getuid") else ""
    return private_folder(Path(tempfile.gettempdir(), f"decgan-{user}"))


def _read_home_key() -> str:
    try:
        return home_key()
    except (OSError, RuntimeError) as error:  # the home folder is missing, or others may open it
        raise PeerError(NO_COMMON_KEY) from error


def machine_name() -> str:
    """Return an ID that is the same for all processes that can reach each other at 127.0.0.1."""
    with suppress(OSError):
        if sys.platform == "linux":  # containers of one host may or may not share its network
            boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            network_namespace = os.stat("/proc/self/ns/net").st_ino
            return f"{boot_id}/{network_namespace}"
    return f"{uuid.getnode():x}/{socket.gethostname()}"
