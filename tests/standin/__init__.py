"""A torch device that behaves like a GPU, for machines that have none. It needs g++, and compiles once, in 15 s.

    from tests import standin
    device = standin.load()        # for `model.to(device)`; a Trainer or Fabric takes `accelerator="standin"`
    standin.compute(0.1)           # the current stream gets 0.1 s of work, and the host goes on at once

It refuses mixed devices, `.numpy()`, and copies to the CPU that change the dtype, which Apple's GPU gets wrong.
Its streams have a clock, and a thread that waits for one spins, as with CUDA.
It counts such waits, and its memory. It cannot show data races, pinned memory, a GPU's rounding, or code that asks for
"cuda" by name. Its kernels are the CPU's, so they take the host's time.

A worker that has loaded it stands for a machine of its own where `max_mbit` is concerned, so that a test can force
messages in few bits.
"""

import ctypes
import functools
import hashlib
import os
import shutil
import subprocess
import time
import types
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch

from lightning_decgan.peers.protocols.swaps import Swaps

NAME = "standin"
TOTAL_BYTES = 8 << 30
"""What the device says that it has."""

needs_compiler = pytest.mark.skipif(not shutil.which("g++"), reason="needs g++ to compile the stand-in for a GPU")
_SOURCE = Path(__file__).with_name("device.cpp")


def build():
    """The compiled library, which is kept in `build/` for this source and this torch."""
    version = hashlib.sha256(_SOURCE.read_bytes() + torch.__version__.encode()).hexdigest()[:12]
    library, home = Path(__file__).parents[2] / "build" / f"standin-{version}.so", Path(torch.__file__).parent
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")  # several processes may compile at once
        options = ["-std=c++20", "-O1", "-w", "-shared", "-fPIC", f"-I{home}/include"]
        linked = [f"-L{home}/lib", "-lc10", "-ltorch_cpu", f"-Wl,-rpath,{home}/lib"]
        subprocess.run(["g++", *options, _SOURCE, *linked, "-o", unfinished], check=True)
        unfinished.replace(library)
    return library


@functools.cache
def _library():
    torch.utils.rename_privateuse1_backend(NAME)
    library = ctypes.CDLL(build())
    library.compute.argtypes = library.set_kernel_seconds.argtypes = [ctypes.c_double]
    for name in ("waits_of_this_thread", "kernels_of_this_thread", "used_bytes", "take_peak_bytes"):
        getattr(library, name).restype = ctypes.c_long
    return library


@functools.cache
def load():
    """Make torch and Lightning know the device, and return it. That cannot be undone: do it in a process of its own."""
    _library()
    torch._register_device_module(NAME, _device_module())
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    _register_accelerators()
    Swaps.is_local = lambda *_: False
    return torch.device(NAME, 0)


def compute(seconds):
    """Give the current stream so much work."""
    _library().compute(seconds)


def sleep_until_done():
    """Wait for the current stream, as reading a result does, but leave the core to others."""
    (done := torch.Event(device=NAME)).record()
    while not done.query():
        time.sleep(0.0005)


def set_kernel_seconds(seconds):
    """Let each operation take the device so long; at first they take no time."""
    _library().set_kernel_seconds(seconds)


def waits():
    """How often this thread has had to wait for the device, and has spun meanwhile."""
    return _library().waits_of_this_thread()


def kernels():
    """How many operations this thread has launched. The `_foreach_` ones that gossip uses count as on CUDA."""
    return _library().kernels_of_this_thread()


def used_bytes():
    return _library().used_bytes()


def take_peak_bytes():
    """The most memory that was in use since the last call."""
    return _library().take_peak_bytes()


def _device_module():
    """What torch expects of `torch.standin`. The device draws the CPU's random numbers."""
    module = types.ModuleType(f"torch.{NAME}")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        _lazy_init=lambda: None,
        device_count=lambda: 1,
        current_device=lambda: 0,
        device=nullcontext,
        get_device_name=lambda *_: "a stand-in for a GPU",
        mem_get_info=lambda *_: (TOTAL_BYTES - used_bytes(), TOTAL_BYTES),
        manual_seed=lambda seed: None,
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda *_: torch.get_rng_state(),
        set_rng_state=lambda state, *_: torch.set_rng_state(state),
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
    )
    return module


def _register_accelerators():
    from lightning.fabric.accelerators import ACCELERATOR_REGISTRY
    from lightning.pytorch.accelerators import Accelerator, AcceleratorRegistry

    class Standin(Accelerator):
        name = staticmethod(lambda: NAME)
        is_available = staticmethod(lambda: True)
        auto_device_count = staticmethod(lambda: 1)
        parse_devices = staticmethod(lambda devices: devices)
        get_parallel_devices = staticmethod(lambda devices: [torch.device(NAME, 0)] * devices)

        def setup_device(self, device):
            pass

        def teardown(self):
            pass

    for registry in (AcceleratorRegistry, ACCELERATOR_REGISTRY):
        registry.register(NAME, Standin)
