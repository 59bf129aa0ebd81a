# mypy: disable-error-code="override, assignment"
"""Provides a torch.distributed backend that uses the workers' own connections.

torchmetrics, `self.all_gather` and users' own calls need it. The default group follows the `World`, so it survives
every change of membership. Groups that users create with other backends (gloo, NCCL) use the same connections for their
rendezvous, and then open their own.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial, reduce
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import ProcessGroup, Work, _get_work_registry_size
from torch.futures import Future

from lightning_decgan.compat.patches import check_torch, patch
from lightning_decgan.peers.errors import WorkerLost
from lightning_decgan.peers.protocols.collectives import Share, as_tensor, widened
from lightning_decgan.peers.protocols.objects import Objects
from lightning_decgan.peers.protocols.tensor_lists import TensorLists, gather_lists
from lightning_decgan.peers.protocols.world import LAST, Participants
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.utils.casting import as_bytes
from lightning_decgan.utils.checksum import checksum

_log = logging.getLogger("lightning_decgan")

BACKEND = "peers"

_REDUCTIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "SUM": lambda stacked: stacked.sum(0, dtype=stacked.dtype),
    "AVG": lambda stacked: (stacked.sum(0) / len(stacked)).to(stacked.dtype),
    "PRODUCT": lambda stacked: stacked.prod(0, dtype=stacked.dtype),
    "MIN": lambda stacked: stacked.amin(0),
    "MAX": lambda stacked: stacked.amax(0),
    "BAND": lambda stacked: reduce(torch.bitwise_and, stacked),
    "BOR": lambda stacked: reduce(torch.bitwise_or, stacked),
    "BXOR": lambda stacked: reduce(torch.bitwise_xor, stacked),
}
_MOST_RECORDED_BYTES = 1 << 16  # size limit of a broadcast that is kept for workers that join later


def reduction(operation: Any) -> tuple[str, Callable[[Tensor], Tensor]]:
    """Return the name of a `ReduceOp` (or of Lightning's string for it), and a function that applies it along dim 0."""
    if operation is None or isinstance(operation, str):
        operation = {None: "SUM", "mean": "AVG"}.get(operation) or str(operation).upper()
    for name, function in _REDUCTIONS.items():
        if operation == (name if isinstance(operation, str) else getattr(dist.ReduceOp, name)):
            return name, function
    raise ValueError(f"op must be one of {', '.join(_REDUCTIONS)}, found {operation}")


# This is a global because torch keeps only the C++ part of a store, and passes none of our arguments to `_make_group`.
_store: _Store | None = None


def make_default_group(peers: Peers) -> None:
    """Create torch's default process group over `peers`, unless it exists or the user's code has created another."""
    global _store
    # Replace the pickler behind `broadcast_object_list` and the like. It checks for each object whether unpickling is
    # safe, because another site may join at any time.
    check_torch("_object_to_tensor", "_tensor_to_object")
    objects = Objects(peers.collectives.may_unpickle)
    patch(
        dist.distributed_c10d,
        _pickler=lambda file: SimpleNamespace(dump=partial(objects.dump, file=file)),
        _unpickler=lambda file: SimpleNamespace(load=partial(objects.load, file)),
    )
    if dist.is_initialized():
        if dist.get_backend() != BACKEND or (_store is not None and _store.peers is peers):
            return  # destroying the default group would also destroy the user's groups
        dist.destroy_process_group()
    if BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(BACKEND, _make_group, extended_api=True, devices=["cpu", "cuda", "mps"])
    _store = _Store(peers)
    earlier_hook = sys.excepthook
    rank, size = peers.world.rank, peers.world.size
    timeout = timedelta(seconds=peers.mesh.world_timeout)
    dist.init_process_group(BACKEND, store=_store, rank=rank, world_size=size, timeout=timeout)
    # Torch has wrapped the hook in one that prefixes traceback lines with the rank. One worker needs no prefix, and
    # a second group must not add a second one.
    if size == 1 or getattr(earlier_hook, "__name__", "") == getattr(sys.excepthook, "__name__", None):
        sys.excepthook = earlier_hook


def _make_group(options: Any, _: Any) -> ProcessGroup:
    assert _store is not None
    members = _store.peers.world.workers
    workers = [members[rank] for rank in options.global_ranks_in_group]
    is_subgroup = 0 < len(workers) < len(members)  # torch lists no ranks for the default group
    return _Group(_store.peers, options, workers if is_subgroup else None)


class _Store(dist.Store):
    """A key-value store for the rendezvous of torch's own backends. Every worker keeps all entries."""

    def __init__(self, peers: Peers) -> None:
        super().__init__()
        self.peers, self._values = peers, dict[str, bytes]()
        peers.mesh.on("store", lambda message: self._values.update({message.head: message.body.tobytes()}))

    def clone(self) -> dist.Store:
        return self  # the store is safe to use from any thread

    def set(self, key: str, value: bytes) -> None:
        self._values[self._name(key)] = value
        self.peers.mesh.send_all("store", self._name(key), np.frombuffer(value, np.uint8))

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[self._name(key)]

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        mesh, workers = self.peers.mesh, self.peers.world.workers

        def ready() -> bool:
            has_keys = self.check(keys)
            lost = set(workers) - set(mesh.view.workers)
            if self.peers.world.is_outside and not has_keys:
                raise RuntimeError(
                    "a worker that joins a run cannot make a process group, as fabric.rank_zero_first() does: the"
                    " others are past that point. Do that work in every worker, or before the run"
                )
            if lost and not has_keys:
                raise WorkerLost(f"{self.peers.mesh.label(min(lost))} was lost before it joined a process group")
            return has_keys

        mesh.wait(ready, lambda: workers, "to join a process group", timeout.total_seconds() if timeout else None)

    def check(self, keys: Sequence[str]) -> bool:
        return all(self._name(key) in self._values for key in keys)

    def _name(self, key: str) -> str:
        return f"{self.peers.mesh.session}/{key}"


# torch 2.6 holds only the C++ half of a `Work`, and if the Python half is freed, a wait for it never ends. So each is
# kept here, oldest first, until it has been waited for or torch cannot hold it any more.
_unwaited: dict[Work, None] = {}
_MOST_UNREGISTERED = 4  # functional collectives are in torch's registry; DDP keeps a few calls in flight without it


class _Done(Work):
    """The `Work` that an operation returns. A collective has already finished by then.

    `recv` is different: it takes its message only in `wait`, because the sender may first need a message from this
    worker.
    """

    def __init__(self, result: Any, take: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self._future: Future[Any] = Future()
        self._future.set_result(result)
        self._take = take
        if not _get_work_registry_size():
            for abandoned in list(_unwaited)[:-_MOST_UNREGISTERED]:
                _unwaited.pop(abandoned, None)
        _unwaited[self] = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        _unwaited.pop(self, None)
        take, self._take = self._take, lambda: None
        take()
        return True

    def is_completed(self) -> bool:
        return self.wait()

    def get_future(self) -> Future[Any]:
        self.wait()
        return self._future


class _Group(ProcessGroup):
    """A process group of the given workers, or of all workers if `workers` is None."""

    def __init__(self, peers: Peers, options: Any, workers: list[int] | None) -> None:
        super().__init__(options.group_rank, options.group_size)
        self._name, self._subgroup = options.group_id, workers
        self._mesh, self._world, self._collectives = peers.mesh, peers.world, peers.collectives
        self._awaited: dict[tuple[int, int], _Done] = {}  # the latest pending `recv`, by rank and tag
        # Each broadcast from before the training began: its bytes, or its digest if it is large.
        self._early_broadcasts: list[list[int] | str] = []
        if not options.global_ranks_in_group:
            # A joining worker asks for a broadcast by its index. The answer is a list of that one, or an empty list.
            self._mesh.on("opening", lambda message: self._early_broadcasts[message.head : message.head + 1])

    def getBackendName(self) -> str:
        return BACKEND

    @property
    def group_name(self) -> str:  # torch's own property would ask a C++ backend
        return self._name

    def rank(self) -> int:
        self._world.on_rank_read()
        return self._world.rank if self._subgroup is None else self._subgroup.index(self._mesh.worker)

    def size(self) -> int:
        return self._world.size if self._subgroup is None else len(self._subgroup)

    @property
    def _workers(self) -> Sequence[int]:
        """The numbers of the group's workers, in rank order."""
        if self._subgroup:
            return self._subgroup
        return [self._mesh.worker] if self._world.participants is Participants.SOLO else self._world.workers

    @property
    def _rank(self) -> int:
        """This worker's rank in the group, for internal use.

        Calls of `rank` are recorded, to find out whether the user's code depends on the rank. This one is not.
        """
        return self._workers.index(self._mesh.worker)

    def _gather(self, what: str, tensor: Tensor) -> list[Tensor]:
        """Return every worker's tensor, flattened and in rank order."""
        flat, workers = widened(tensor), self._workers
        what = f"{what} of {str(flat.dtype).removeprefix('torch.')}"
        shares = self._collectives.gather(what, Share(body=flat.view(torch.uint8)), self._subgroup or "all")
        for worker in {*workers} - shares.keys():
            other = self._mesh.label(worker)
            if worker in self._mesh.view.workers:
                raise RuntimeError(f"{self._mesh.label()} called {what}, {other} went on without it")
            raise WorkerLost(f"{other} was lost in a collective that needs everybody's values")
        return [shares[worker].body.view(flat.dtype) for worker in workers]

    @property
    def is_alone(self) -> bool:
        """Whether collectives reach no other worker, as before this one has joined."""
        return self._collectives.is_alone

    def gather_lists(self, what: str, own: TensorLists) -> list[TensorLists]:
        """Return every worker's lists of tensors, in rank order. A worker that is lost meanwhile is left out."""
        return gather_lists(self._collectives, what, own, self._subgroup or "all")

    def allreduce(self, tensors: Sequence[Tensor], opts: Any = None) -> Work:
        name, combine = reduction(opts and opts.reduceOp)
        for tensor in tensors:  # autograd does not see this write, as with NCCL
            tensor.data.copy_(self._collectives.reduce(f"all_reduce({name})", tensor, combine, self._subgroup or "all"))
        return _Done(list(tensors))

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Sequence[Tensor], opts: Any) -> Work:
        name, combine = reduction(opts.reduceOp)
        what, workers = f"reduce({name}) to rank {opts.rootRank}", self._workers
        root = workers[opts.rootRank] if opts.rootRank < len(workers) else -1  # that rank may have left the run
        for tensor in tensors:
            reduced = self._collectives.reduce_to(root, what, tensor, combine, self._subgroup or "all")
            if reduced is not None:
                tensor.data.copy_(reduced)
        return _Done(list(tensors))

    def broadcast(self, tensors: Sequence[Tensor], opts: Any) -> Work:
        for tensor in tensors:
            is_source = self._rank == opts.rootRank or self._collectives.is_alone
            sent = tensor if is_source else tensor.new_empty(0)
            value = self._gather(f"broadcast from rank {opts.rootRank}", sent)[opts.rootRank]
            is_before_training = not self._world.moment
            if is_before_training and self._world.participants is Participants.ALL and self._mesh.members.is_open:
                value = self._record_or_replay(value, tensor)
            tensor.data.copy_(_shaped(value, tensor))
        return _Done(list(tensors))

    def _record_or_replay(self, value: Tensor, own: Tensor) -> Tensor:
        """Record a broadcast from before the training, or replay it on a worker that joins later.

        A joining worker runs the same script from the top, so it gets the values that the first workers got. Large
        values are not kept: most are weights, which come with the copy of the training anyway.
        """
        if self._world.is_outside and (workers := self._mesh.view.workers):
            answer = self._mesh.ask(workers[0], "opening", len(self._early_broadcasts), self._mesh.members.timeout)
            recorded = answer[0] if answer else []
            if isinstance(recorded, str):
                if checksum(value) != recorded:
                    self._collectives.missed_broadcasts.append(own.shape)
                self._early_broadcasts.append(recorded)
                return value
            if recorded:
                value = torch.tensor(recorded, dtype=torch.uint8, device="cpu").view(value.dtype)
        is_small = value.nbytes <= _MOST_RECORDED_BYTES
        self._early_broadcasts.append(value.view(torch.uint8).tolist() if is_small else checksum(value))
        return value

    def allgather(self, outputs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: Any = None) -> Work:
        for outputs_by_rank, own in zip(outputs, inputs, strict=True):
            values = self._gather("all_gather", own)
            if even_parts := self._redistribute_rows(values, own):
                values = even_parts
                outputs_by_rank = [output.resize_(even_parts[0].shape) for output in outputs_by_rank]
            for output, value in zip(outputs_by_rank, values, strict=True):
                output.copy_(_shaped(value.reshape(-1), output))
        return _Done(list(outputs))

    def _allgather_base(self, output: Tensor, own: Tensor, opts: Any = None) -> Work:
        values = self._gather("all_gather", own)
        if even_parts := self._redistribute_rows(values, own):
            values = [value.reshape(-1) for value in even_parts]
            join = torch.cat if output.ndim == own.ndim else torch.stack  # torch accepts either layout of the output
            output.resize_(join(even_parts).shape)
        output.copy_(_shaped(torch.cat(values), output))
        return _Done([output])

    def _redistribute_rows(self, values: list[Tensor], own: Tensor) -> list[Tensor]:
        """Redistribute the gathered rows evenly among the ranks, or return an empty list if that does not apply.

        Workers that train at their own pace may have collected different numbers of rows. As with `DistributedSampler`,
        the first rows are repeated to fill the last rank's part. Within a batch, rows belong to their rank, so unequal
        numbers stay an error there.
        """
        moment = self._world.moment
        is_in_batch = moment[2:] == (0,) and 0 < moment[1] < LAST  # a training batch's moment is (epoch, batch, 0)
        row_size = own.shape[1:].numel()
        is_unequal = len({*map(len, values)}) > 1
        has_whole_rows = own.ndim > 0 and row_size > 0 and all(len(value) % row_size == 0 for value in values)
        if not self._collectives.is_by_moment or is_in_batch or not is_unequal or not has_whole_rows:
            return []
        rows = torch.cat(values).view(-1, *own.shape[1:])
        padding = -len(rows) % len(values)  # up to the next multiple of the number of ranks
        padded = rows[torch.arange(len(rows) + padding, device="cpu") % len(rows)]
        return [*padded.chunk(len(values))]

    all_gather_single = _allgather_base  # its name since torch 2.13

    def gather(self, outputs: Sequence[Sequence[Tensor]], inputs: Sequence[Tensor], opts: Any) -> Work:
        if self._rank == opts.rootRank:
            return self.allgather(outputs, inputs)
        for own in inputs:
            self._gather("all_gather", own)
        return _Done([])

    def gather_single(self, output: Tensor, own: Tensor, opts: Any) -> Work:
        if self._rank == opts.rootRank:
            return self._allgather_base(output, own)
        return self.gather([], [own], opts)

    gather_into_tensor = gather_single

    def scatter(self, outputs: Sequence[Tensor], inputs: Sequence[Sequence[Tensor]], opts: Any) -> Work:
        for index, output in enumerate(outputs):
            is_source = self._rank == opts.rootRank
            sent = torch.cat([value.reshape(-1) for value in inputs[index]]) if is_source else output.new_empty(0)
            received = self._gather(f"scatter from rank {opts.rootRank}", sent)[opts.rootRank]
            parts_by_rank = received.split(output.numel())
            output.copy_(_shaped(parts_by_rank[self._rank], output))
        return _Done(list(outputs))

    def _reduce_scatter_base(self, output: Tensor, own: Tensor, opts: Any = None) -> Work:
        total = own.clone()
        self.allreduce([total], opts)
        output.copy_(total.reshape(-1).split(output.numel())[self._rank].view(output.shape))
        return _Done([output])

    reduce_scatter_single = _reduce_scatter_base

    def reduce_scatter(self, outputs: Sequence[Tensor], inputs: Sequence[Sequence[Tensor]], opts: Any = None) -> Work:
        for output, values in zip(outputs, inputs, strict=True):
            self._reduce_scatter_base(output, torch.cat([value.reshape(-1) for value in values]), opts)
        return _Done(list(outputs))

    def allgather_into_tensor_coalesced(
        self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Any = None
    ) -> Work:
        for output, own in zip(outputs, inputs, strict=True):
            self._allgather_base(output, own)
        return _Done(list(outputs))

    def reduce_scatter_tensor_coalesced(
        self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Any = None
    ) -> Work:
        for output, own in zip(outputs, inputs, strict=True):
            self._reduce_scatter_base(output, own, opts)
        return _Done(list(outputs))

    all_gather_single_coalesced = allgather_into_tensor_coalesced
    reduce_scatter_single_coalesced = reduce_scatter_tensor_coalesced

    def set_timeout(self, timeout: timedelta) -> None:
        """Allow longer waits. As in `init_process_group`, a short timeout that was meant for NCCL is ignored."""
        self._mesh.world_timeout = max(self._mesh.world_timeout, timeout.total_seconds())

    def alltoall(self, outputs: Sequence[Tensor], inputs: Sequence[Tensor], opts: Any = None) -> Work:
        pieces = [as_bytes(value).cpu() for value in inputs]
        # Every worker gets all pieces, after a header of their offsets, and picks its own piece.
        offsets = torch.tensor([0, *map(len, pieces)], device="cpu").cumsum(0)
        header_bytes = offsets.nbytes
        shares = self._gather("all_to_all", torch.cat([offsets.view(torch.uint8), *pieces]))
        for output, share in zip(outputs, shares, strict=True):
            their_offsets = share[:header_bytes].view(torch.int64)
            begin, end = their_offsets[self._rank : self._rank + 2] + header_bytes
            output.copy_(share[begin:end].clone().view(output.dtype).view(output.shape))
        return _Done(list(outputs))

    def alltoall_base(
        self, output: Tensor, own: Tensor, output_sizes: list[int], own_sizes: list[int], opts: Any = None
    ) -> Work:
        def split(tensor: Tensor, sizes: list[int]) -> Sequence[Tensor]:
            return tensor.split(sizes) if sizes else tensor.tensor_split(len(self._workers))

        return self.alltoall(split(output, output_sizes), split(own, own_sizes))

    all_to_all_single = alltoall_base

    def barrier(self, opts: Any = None) -> Work:
        self._collectives.gather("barrier", Share(), self._subgroup or "all")
        return _Done([])

    def send(self, tensors: Sequence[Tensor], rank: int, tag: int = 0) -> Work:
        worker = self._workers[rank]
        for tensor in tensors:
            body = as_bytes(tensor).to("cpu", copy=True).numpy()
            sent = self._mesh.send(worker, f"message: {tag} of {self._mesh.worker}", None, body, Lane.BULK)
            self._mesh.wait(sent.is_set, lambda: [worker], "to take a message")
        return _Done(list(tensors))

    def recv(self, tensors: Sequence[Tensor], rank: int, tag: int = 0) -> Work:
        earlier = self._awaited.get((rank, tag))
        worker = self._workers[rank]
        messages = self._mesh.inbox[f"message: {tag} of {worker}"]

        def has_arrived() -> bool:
            if not messages and worker not in self._mesh.view.workers:
                raise WorkerLost(f"{self._mesh.label(worker)} was lost before it sent the message that is awaited")
            return bool(messages)

        def take() -> None:
            if earlier is not None:
                earlier.wait()  # messages belong to tensors in the order of the calls
            for tensor in tensors:
                self._mesh.wait(has_arrived, lambda: [worker], "to send a message")
                self._mesh.end_round()
                tensor.copy_(_shaped(as_tensor(messages.popleft().body).view(tensor.dtype), tensor))
            if self._awaited.get((rank, tag)) is work:
                del self._awaited[rank, tag]  # the entry would keep the tensors alive

        work = self._awaited[rank, tag] = _Done(list(tensors), take)
        return work


def _shaped(flat: Tensor, target: Tensor) -> Tensor:
    """View received values in the shape of `target`. Raises a RuntimeError if their number does not match."""
    if len(flat) != target.numel():
        raise RuntimeError(
            f"another worker has sent {len(flat)} numbers, where this one expects a tensor of shape {[*target.shape]}"
        )
    return flat.view(target.shape)
