"""Provides what code written for DDP expects: the model wrapper, `broadcast`, `reduce` and signal handling."""

from __future__ import annotations

import io
import signal
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data._utils.signal_handling import _set_SIGCHLD_handler

from lightning_decgan.compat.ddp_options import ignore_comm_hook
from lightning_decgan.compat.lightning_api import SLURMEnvironment
from lightning_decgan.compat.patches import Proxy, patch_signal
from lightning_decgan.engine.no_sync import SyncSwitches
from lightning_decgan.launch.description import ENDING_SIGNALS
from lightning_decgan.peers.backend import reduction
from lightning_decgan.peers.protocols.collectives import Share
from lightning_decgan.peers.protocols.objects import Objects
from lightning_decgan.peers.protocols.world import Participants
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.leaving import Leaving
from lightning_decgan.strategy.requeue import Requeue
from lightning_decgan.utils.temporary import changed


class Unwrapped(Proxy):
    """What `trainer.model` returns during `fit`: a proxy for the LightningModule with DDP's extra attributes."""

    module: Any

    def __init__(self, module: Any, device_ids: list[int] | None, sync: SyncSwitches) -> None:
        super().__init__(module)
        vars(self).update(module=module, device_ids=device_ids, _sync=sync)

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether a group averages the gradients of backward passes. It may be assigned to."""
        return self._sync.is_synchronized(self.module)

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context within which each worker of a group keeps its own gradients."""
        return self._sync.no_sync(self.module)

    @property
    def process_group(self) -> Any:
        """The process group of all workers."""
        return torch.distributed.group.WORLD

    register_comm_hook = _register_builtin_comm_hook = staticmethod(ignore_comm_hook)

    def join(self, *_: Any, **__: Any) -> Any:
        """Return a context that does nothing: unequal numbers of batches need no special handling here."""
        return nullcontext()

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "require_backward_grad_sync":
            self._sync.set_synchronized(self.module, value)
        elif name in vars(self):
            vars(self)[name] = value
        else:
            setattr(self.module, name, value)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module."""
        return self.module(*args, **kwargs)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.module

    def __hash__(self) -> int:
        return hash(self.module)

    def __repr__(self) -> str:
        return repr(self.module)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _itself, (self.module,)  # copying or pickling the proxy gives the plain module


def _itself(module: Any) -> Any:
    return module


def broadcast(peers: Peers, own: Any, source: int) -> Any:
    """Return the object of the worker with rank `source`.

    Every worker sends its own object, so that if the source is lost meanwhile, the next worker's object is used.
    """
    objects = Objects(peers.collectives.may_unpickle)
    file = io.BytesIO()
    is_source = peers.world.rank == source
    with nullcontext() if is_source else suppress(Exception):  # as under DDP, only the source's object must be sendable
        objects.dump(own, file)
    share = Share(body=torch.from_numpy(np.frombuffer(file.getbuffer(), np.uint8)))
    shares = [*peers.collectives.gather(f"broadcast from rank {source}", share).values()]
    # If unpickling is not allowed, the source loads its own object too, so that it gets the same error as the others.
    if is_source and peers.collectives.may_unpickle():
        return own
    source_share = shares[min(source, len(shares) - 1)]
    received = objects.load(io.BytesIO(source_share.body.numpy().data))
    return own if is_source else received


def reduce(run: Run, tensor: Tensor, operation: Any) -> None:
    """Reduce a tensor in place across the workers, without autograd recording it.

    The exception is the division of a mean on the CPU. With gloo, Lightning divides after the reduction and autograd
    records that, so the same is done here.
    """
    name, combine = reduction(operation)
    peers = run.peers
    reduced = peers.collectives.reduce(f"all_reduce({name})", tensor, combine)
    if name == "AVG" and isinstance(operation, str) and tensor.is_cpu and tensor.grad_fn is not None:
        tensor.div_(peers.world.size)
    tensor.data.copy_(reduced)
    run.update_members()


def wrap_signal_handlers(run: Run) -> None:
    """Wrap Lightning's signal handlers. Call this after Lightning has set them; it restores the old ones at the end.

    Lightning's SIGTERM handler broadcasts, which never returns once a worker has died, so the wrapper keeps that
    broadcast local. `leaving.py` and `requeue.py` describe the rest.
    """
    if threading.current_thread() is not threading.main_thread():  # no other thread may set signal handlers
        return
    world = run.peers.world
    leaving = Leaving(run) if run.settings.mode.is_open else None

    def note_sigterm(handler: Callable[..., None], number: int, frame: FrameType | None) -> None:
        if not (leaving and leaving.is_asked):  # `Leaving` repeats the signal
            with world.among(Participants.ECHO):
                handler(number, frame)
        if leaving:
            leaving.see_signal(frame)

    patch_signal(signal.SIGTERM, note_sigterm)
    run.until_return.enter_context(changed(run.peers.mesh, interrupt=run.check_signal))
    # Under `decgan run` the strategy has another environment, but Lightning's handlers follow this one.
    environment = run.trainer._accelerator_connector.cluster_environment
    if isinstance(environment, SLURMEnvironment) and environment.auto_requeue and environment.requeue_signal:
        number = environment.requeue_signal
        if callable(handler := signal.getsignal(number)):
            run.until_return.enter_context(Requeue(run, number, handler).listening())
    if leaving and hasattr(signal, "SIGCHLD"):  # Windows signals no group of processes
        _set_SIGCHLD_handler()  # torch would set it with the first loader process
        patch_signal(signal.SIGCHLD, leaving.see_child_end)
        run.until_return.push(leaving.see_error)
        for other in ENDING_SIGNALS:
            if signal.getsignal(other) in (signal.SIG_DFL, signal.default_int_handler):
                signal.signal(other, leaving.see_other_signal)
