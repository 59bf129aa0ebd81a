"""Makes `subprocess` start Python scripts in milliseconds, as forks of a template that has imported Lightning already.

A new interpreter spends about eight seconds on its imports. After `install`, a command such as `python train.py` or
`python -m lightning_decgan.cli.main run ...` is forked from the template instead, and so are its workers.

    caller ── template ── a fork that exits at once ── the new process

The new process is an orphan, and the caller adopts it as a subreaper (`man 2 prctl`). So it is a real child of the
caller: signals, exit codes and `getppid` work as usual. Only Linux can do that; other systems start new interpreters.

A test about imports, about a launcher or about the libraries' own shutdown asks for new interpreters with
`@pytest.mark.new_interpreters`. `python -c` always gets one, and `NEW_INTERPRETERS=1 pytest` gives them to all.
"""

import atexit
import ctypes
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import types
import weakref
from pathlib import Path

TURNED_OFF = "NEW_INTERPRETERS"
# What `python -m` may run in a fork.
_MODULES = "lightning_decgan.", "tests.distributed.", "tests.programs.", "torch.distributed.run"
_PR_SET_CHILD_SUBREAPER = 36
_MOST_REQUEST_BYTES = 1 << 20

_fork_exec = getattr(subprocess, "_fork_exec", None)


def install(template=None):
    """Let this process start Python from a template. Without a socket to one, it is started when first needed."""
    owner, first_environment, lock = os.getpid(), dict(os.environ), threading.Lock()

    def fork_exec(*arguments):
        nonlocal template
        words, _, _, kept_files, folder, variables, stdin, _, _, stdout, _, stderr, _, _, _, has_session, *_ = arguments
        words = [*map(os.fsdecode, words)]
        environment = dict(os.environ if variables is None else (os.fsdecode(it).split("=", 1) for it in variables))
        imports_the_same = environment.get("PYTHONPATH") == first_environment.get("PYTHONPATH")
        is_possible = os.getpid() == owner and imports_the_same and len(kept_files) == 1 and _is_script(words)
        if not is_possible or TURNED_OFF in environment:
            return _fork_exec(*arguments)
        request = json.dumps([words, os.path.abspath(folder or "."), environment, has_session]).encode()
        streams = [own if given == -1 else given for own, given in enumerate((stdin, stdout, stderr))]
        with lock:
            template = template or _start_template(first_environment)
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
            try:
                socket.send_fds(template, [request], streams)
                return int(template.recv(32))
            finally:
                ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 0)

    if sys.platform == "linux":
        subprocess._fork_exec, subprocess._USE_POSIX_SPAWN = fork_exec, False


def _is_script(words):
    program, first, second, *_ = *(word for word in words if word not in ("-P", "-u")), "", ""
    return program == sys.executable and (second.startswith(_MODULES) if first == "-m" else first.endswith(".py"))


def _start_template(environment):
    own, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with its:
        command = [sys.executable, "-u", "-c", f"from tests.interpreters import main; main({its.fileno()})"]
        process = subprocess.Popen(command, cwd=Path(__file__).parents[1], env=environment, pass_fds=[its.fileno()])
    atexit.register(process.kill)
    return own


# ---- in the template ----


def main(file):
    """Be a template. Each of its forks first leaves a template for its own children, and then runs its command."""
    libraries = {}
    atexit.register(_spare_libraries, libraries)  # before the imports, so that it runs after all that they register

    from tests import preloaded

    preloaded.load(preloaded.COMMANDS)
    _keep_libraries(libraries)
    caller = socket.socket(fileno=file)
    while True:
        (words, folder, environment, has_session), streams = _serve(caller)
        if has_session:
            os.setsid()
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        template, caller = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            break
        template.close()
    caller.close()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    install(template)
    _redo_what_imports_did()
    _run(words[1:])


def _keep_libraries(libraries):
    """Put the modules of all libraries into this dictionary, which is never freed, and keep torch's operators too."""
    others = {*sys.stdlib_module_names, "__main__", "lightning_decgan", "tests"}
    libraries.update({name: module for name, module in sys.modules.items() if name.partition(".")[0] not in others})
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(libraries))
    for finalizer, call in [*weakref.finalize._registry.items()]:
        if getattr(call.func, "__module__", None) == "torch.library":
            finalizer.atexit = False


def _spare_libraries(libraries):
    """Keep an exit from taking the libraries apart, which takes longer than many a test's script.

    The rest of Python's shutdown stays: exit handlers, the end of daemon threads, and the freeing of all other modules.
    """
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # glibc then calls `_exit(status)` before the destructors of torch's C++ code
        libc.on_exit(libc._exit, None)
    for name in libraries:
        sys.modules.pop(name, None)


def _serve(caller):
    """Answer requests until the caller is gone. This returns only in a new process, with its request."""
    with open(os.devnull, "r+") as nothing:  # or a reader of the caller's output would wait for this process too
        for number in range(3):
            os.dup2(nothing.fileno(), number)
    while True:
        request, streams, *_ = socket.recv_fds(caller, _MOST_REQUEST_BYTES, 3)
        if not request:
            os._exit(0)
        own, its = socket.socketpair()
        with own, its:
            if (middle := os.fork()) == 0:
                if os.fork():
                    os._exit(0)
                caller.close()
                its.send(str(os.getpid()).encode())
                its.recv(1)  # until the caller has adopted this process
                return json.loads(request), streams
            os.waitpid(middle, 0)
            caller.send(own.recv(32))
            own.send(b".")
        for stream in streams:
            os.close(stream)


def _redo_what_imports_did():
    """Draw new seeds, and read the variables that libraries read when they are imported."""
    import numpy as np
    import torch
    from lightning.fabric.utilities.rank_zero import _get_rank, rank_zero_only

    from lightning_decgan.strategy import autoload

    np.random.seed()
    torch.seed()
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", 1)))
    rank_zero_only.rank = _get_rank() or 0
    autoload.install()


def _run(words):
    while words[0] in ("-P", "-u"):
        del words[0]
    sys.modules["__main__"] = script = types.ModuleType("__main__")
    if words[0] == "-m":
        sys.argv, sys.path[0] = words[1:], os.getcwd()
        sys.modules.pop(words[1], None)
        runpy._run_module_as_main(words[1])
    else:
        script.__file__ = os.path.abspath(words[0])
        sys.argv, sys.path[0] = words, os.path.dirname(script.__file__)
        exec(compile(Path(words[0]).read_bytes(), script.__file__, "exec"), vars(script))
