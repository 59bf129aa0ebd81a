"""Chooses the address, port and key by which other machines reach a command, and keeps the key out of sight."""

from __future__ import annotations

import os
import secrets
import socket
import sys
from contextlib import ExitStack, suppress

import psutil

from lightning_decgan.launch.invitation import Invitation, listen_to_all
from lightning_decgan.utils.errors import UsageError


def hide_key(run: Invitation) -> None:
    """Start this program anew without the key in its command line, which all users of a machine can read."""
    port, key = f":{run.port}", f"/{run.key}"
    words = [word.removesuffix(key) if word.endswith(port + key) else word for word in sys.orig_argv]
    if words != sys.orig_argv and sys.platform != "win32":  # Windows cannot replace a process
        os.execve(sys.executable, words, {**os.environ, "DECGAN_KEY": run.key})  # noqa: S606  # this program itself


def printed(run: Invitation) -> str:
    """An invitation as users see it, without a key that they have set: others may read the log."""
    return str(run).removesuffix(f"/{run.key}") if os.environ.get("DECGAN_KEY") else str(run)


def invite(address: str | None, port: int) -> tuple[Invitation, socket.socket]:
    """Return an invitation to this machine, and a socket that already listens there, so no other program can."""
    key = os.environ.get("DECGAN_KEY") or secrets.token_urlsafe(12)
    if not key.isprintable() or " " in key:
        raise UsageError("DECGAN_KEY must be a word without spaces, because it becomes a part of the line to join by")
    listener = reserve(port) or reserve(0)
    if listener is None:
        raise UsageError(f"this program is not able to listen at port {port}, nor at any other port")
    if (found := listener.getsockname()[1]) != port:
        why = "is taken" if port > 1023 else "is taken, or only root may use it"
        print(f"port {port} {why}: port {found} is used, and must be open to the others", file=sys.stderr, flush=True)
    return Invitation(address or own_address(), found, key), listener


def own_address() -> str:
    """The address at which other machines most likely reach this one; nothing is sent."""
    for family, somewhere in ((socket.AF_INET, "203.0.113.1"), (socket.AF_INET6, "2001:db8::1")):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as stream:
            stream.connect((somewhere, 9))
            return str(stream.getsockname()[0])
    interfaces = psutil.net_if_addrs().values()  # the network has no way out
    addresses = (each.address for interface in interfaces for each in interface if each.family == socket.AF_INET)
    return next((address for address in addresses if not address.startswith("127.")), "127.0.0.1")


def reserve(port: int) -> socket.socket | None:
    """Reserve a port, or any port for 0. Return a socket that listens there, or None if somebody else has the port."""
    with suppress(OSError), ExitStack() as undo:
        listener = None
        if not port:
            listener = undo.enter_context(listen_to_all(0))
            port = listener.getsockname()[1]
        # On Linux a name keeps other commands away while the port passes to a worker. It is taken before the port is
        # tried, because even a brief try could take the port from the worker of the command that has reserved it.
        names = [undo.enter_context(socket.socket(socket.AF_UNIX))] if sys.platform == "linux" else []
        for name in names:
            name.bind(f"\0decgan port {port}")
        listener = listener or listen_to_all(port)
        _reserved.extend([*names, listener])
        undo.pop_all()
        return listener
    return None


_reserved: list[socket.socket] = []  # until this process ends
