"""Lets Linux stand in for another system: `python -m tests.systems darwin MODULE ...` runs without its own names.

Libraries choose their ways when they are imported, so they are imported first. The package comes afterwards.
"""

import contextlib
import functools
import importlib
import os
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys

_ONLY_LINUX = {
    os: "sched_getaffinity sched_setaffinity sched_getscheduler sched_setscheduler sched_param SCHED_BATCH SCHED_OTHER"
    " posix_fadvise posix_fallocate fdatasync memfd_create pidfd_open eventfd pipe2 O_TMPFILE O_DIRECT",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK TCP_CONGESTION SO_PEERCRED MSG_MORE",
    signal: "SIGRTMIN SIGPWR sigtimedwait pidfd_send_signal",
    select: "epoll",
}
_ONLY_UNIX = {
    os: "fork register_at_fork getuid geteuid getgid getsid setsid getpgid killpg fchmod fchown pread pwrite nice uname"
    " statvfs mkfifo getloadavg",
    socket: "AF_UNIX send_fds recv_fds SO_REUSEPORT TCP_NOTSENT_LOWAT",
    signal: "SIGHUP SIGKILL SIGALRM SIGUSR1 SIGUSR2 SIGSTOP SIGCONT SIGCHLD SIGPIPE SIGQUIT alarm setitimer",
    select: "poll",
}


def pretend(platform: str, libraries: str = "") -> None:
    usual = "asyncio ssl uuid tempfile filelock psutil importlib.metadata multiprocessing"
    for name in (*usual.split(), *libraries.split()):
        importlib.import_module(name)
    # Python's own ways on Linux need two of the names.
    shutil._win_path_needs_curdir = lambda *_: False  # it would ask Windows
    socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)
    subprocess.Popen.kill = functools.partialmethod(subprocess.Popen.send_signal, signal.SIGKILL)
    for names in (_ONLY_LINUX, _ONLY_UNIX)[: 1 + (platform == "win32")]:
        for module, line in names.items():
            for name in line.split():
                with contextlib.suppress(AttributeError):
                    delattr(module, name)
    if platform == "win32":
        sys.modules.update(dict.fromkeys(("fcntl", "resource", "pwd", "grp", "termios")))
    sys.platform = platform


if __name__ == "__main__":
    pretend(sys.argv.pop(1))
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
