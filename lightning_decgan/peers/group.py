"""`Group`: the workers of one machine that train as one, and what they say to each other.

The members go through the same *meetings* in the same order. In a meeting each one names what it is doing, and gives a
small JSON value. Tensors move only after a meeting has shown that all members expect them. So members that have parted
get an error and no hang, and a member that dies is missed on the CPU, where a wait can be interrupted.

The first member is the *leader*, and the others are its *followers*. A worker that is alone is a group of one, whose
methods cost nothing.
"""

from __future__ import annotations

import copy
import io
import json
import pickle
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, NoReturn, cast

import numpy as np
import torch
from torch import Tensor
from torch._utils import _unflatten_dense_tensors
from torch.utils._pytree import tree_leaves

from lightning_decgan.peers.errors import GroupBroken, PeerError, shorten_tracebacks
from lightning_decgan.peers.membership.members import FINISHED, GROUP_BROKEN, TICK_SECONDS
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.peers.protocols.objects import pack, unpack, unpickle
from lightning_decgan.peers.protocols.transfer import check_not_over
from lightning_decgan.peers.transport.local import LocalBackend
from lightning_decgan.utils.casting import flattened

_SLOT_BYTES, _LENGTH_BYTES = 1024, 8  # what is longer than a slot takes a second collective
_CPU = torch.device("cpu")
_BUCKET_BYTES = 32 << 20
_INTERRUPT_SECONDS = 3.0  # a shorter wait may be a part of a batch, which is better finished
_PARTING_SECONDS = 2.0  # how long the last message of a member that has left may still take

COLLECTIVE = "a collective of all workers"
"""The meeting that precedes such a collective."""

NEXT_BATCH = "the beginning of a batch"
"""The meeting at which the followers get the answers of `Group.ask`."""


class Call(NamedTuple):
    """What one member brings to a meeting."""

    what: str
    value: Any = None


class Group:
    """One member's view of its group. It is alone until `connect`, and again after `close`.

    Args:
        collectives: the collectives of the whole run, whose mesh tells which members are alive.
        interrupt: is called during long waits, and may raise.

    Attributes:
        names: the members' names in the membership table, with the leader first.
        rank: this member's place among them.
        stand_ins: functions that get the calls of a meeting at which the members do different things. Each does this
            member's part in another's call and returns true, or returns false if it knows none of them.
    """

    def __init__(self, collectives: Collectives, interrupt: Callable[[], None] = lambda: None) -> None:
        self._collectives, self._mesh, self._interrupt = collectives, collectives.mesh, interrupt
        self.names, self.rank = [self._mesh.members.own.name], 0
        self.stand_ins: list[Callable[[list[Call]], bool]] = []
        self._backend: LocalBackend | None = None
        self._session = self._mesh.session
        self._error: GroupBroken | None = None
        self._unsent: list[Call] = []  # the leader's answers that its followers have yet to get
        self._received = deque[Call]()  # the answers that a follower has yet to ask for

    def connect(self, names: Sequence[int], make_backend: Callable[[int, int], LocalBackend]) -> None:
        """Form a group with these workers, which must call this too. `make_backend` gets the rank and the size."""
        rank = names.index(self._mesh.members.own.name)
        try:
            self._backend = make_backend(rank, len(names))
        except RuntimeError as error:
            self._break(f"its members could not connect: {error}. With group_devices=False they need not")
        self.names, self.rank = [*names], rank
        self._collectives.arrive = self._arrive
        if self.library == "NCCL":
            self._abort_if_gone()

    def close(self) -> None:
        """Leave the group. Members that still wait for this one get an error."""
        if self._backend is not None:
            self._mesh.tell(ungrouped=self._session)
            self._backend.close()
            self._collectives.arrive = lambda: None
            self._backend, self.names, self.rank = None, [self._mesh.members.own.name], 0

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self.names)

    @property
    def library(self) -> str:
        """The name of the library that carries the model's tensors; empty while this member is alone."""
        return "" if self._backend is None else self._backend.name

    @property
    def is_leader(self) -> bool:
        """Whether this member swaps and decides for the group."""
        return self.rank == 0

    @property
    def workers(self) -> list[int]:
        """The members' worker numbers."""
        with self._mesh.changed:
            rows, own = self._mesh.members.rows, self._mesh.members.own
            return [self._mesh.worker if name == own.name else rows[name].number for name in self.names]

    @property
    def has_first(self) -> bool:
        """Whether a member has rank 0."""
        world = self._collectives.world
        return world.is_first or world.workers[0] in self.workers

    # ---- meetings ----

    def gather[T](self, what: str, value: T | Callable[[], T], is_patient: bool = False) -> list[T]:
        """Meet the other members, and return the value of each. Those of the others have been through JSON.

        Args:
            what: what this member is doing, in words that complete "at ...".
            value: its value, or a function that returns it if standing in may change it.
            is_patient: whether to wait without a deadline, because the leader waits for others with one of its own.
        """
        if self._backend is None:
            return [value() if callable(value) else value]
        while True:
            calls = self.meet(Call(what, value() if callable(value) else value), is_patient)
            if all(call.what == what for call in calls):
                return [call.value for call in calls]
            if any(stand_in(calls) for stand_in in self.stand_ins):
                continue
            if what == COLLECTIVE:  # the others skip it if they are evicted; then nobody waits for them in it
                return []
            if any(call.what not in (what, COLLECTIVE) for call in calls):
                places = zip(self.workers, calls, strict=True)
                self._break(", and ".join(f"worker {worker} is at {call.what}" for worker, call in places))

    def decide[T](self, what: str, decide: Callable[[], T], /) -> T:
        """Let the leader call `decide`, which may wait for other machines, and return its result on all members."""
        self._send_answers()
        return self.gather(what, decide() if self.is_leader else None, is_patient=True)[0]  # type: ignore[return-value]

    def ask[T](self, what: str, answer: Callable[[], T], /) -> T:
        """Like `decide`, for the questions before a batch, whose usual answer is no. Those take one meeting together.

        After a false answer the leader goes on at once, and sends it with the next true one or before its next meeting.
        The followers wait for it meanwhile. So `answer` must not wait, and neither must what follows a false one.
        """
        if self._backend is None:
            return answer()
        if self.is_leader:
            own = answer()
            self._unsent.append(Call(what, own))
            if own:
                self._send_answers()
            return own
        if not self._received:
            answers = self.gather(NEXT_BATCH, list[Call](), is_patient=True)[0]
            self._received.extend(map(Call._make, answers))
        leaders = self._received.popleft()
        if leaders.what != what:
            self._break(f"worker {self.workers[0]} is at {leaders.what}, and worker {self._mesh.worker} is at {what}")
        return cast(T, leaders.value)

    def _send_answers(self) -> None:
        answers = self._unsent
        if answers:
            self._unsent = []
            self.gather(NEXT_BATCH, answers, is_patient=True)

    def any(self, what: str, condition: bool) -> bool:
        """Return whether a condition holds for at least one member."""
        return any(self.gather(what, bool(condition)))

    def meet(self, call: Call, is_patient: bool = False) -> list[Call]:
        """Return the next call of each member, whatever they are. `gather` describes the arguments."""
        self._send_answers()
        text = json.dumps(call).encode()
        with self._waiting(call.what, is_patient) as (backend, check):
            slots = backend.all_gather(_slot(text, _SLOT_BYTES), check)
            if (longest := max(map(_length_in, slots))) > _SLOT_BYTES:
                slots = backend.all_gather(_slot(text, longest), check)
        texts = (slot.numpy()[_LENGTH_BYTES : _LENGTH_BYTES + _length_in(slot)].tobytes() for slot in slots)
        return [call if rank == self.rank else Call(*json.loads(text)) for rank, text in enumerate(texts)]

    def _arrive(self) -> None:
        """Wait for the other members before a collective, in which this one could not stand in for them."""
        self.gather(COLLECTIVE, None)

    # ---- tensors ----

    def average(self, tensors: Sequence[Tensor], counts: bool = True, divisor: int = 0) -> None:
        """Replace tensors with their mean over the members for which `counts` is true; `divisor` is their number."""

        def reduce(backend: LocalBackend, flat: Tensor, check: Callable[[], None]) -> None:
            real = torch.view_as_real(flat) if flat.is_complex() else flat
            backend.sum(real.div_(divisor or self.size) if counts else real.zero_(), check)

        self._in_buckets(tensors, reduce)

    def broadcast(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Replace tensors with those of the member `source`."""
        self._in_buckets(tensors, lambda backend, flat, check: backend.broadcast(flat.view(torch.uint8), source, check))

    def share[T](self, what: str, state: T | None, source: int = 0, device: torch.device = _CPU) -> T:
        """Return the source's plain values and tensors on all members. The others get them in main memory.

        Within one site, other objects are shared too. The tensors within those go to `device`.
        """
        if self._backend is None:
            return state  # type: ignore[return-value]
        is_source = self.rank == source
        tensors = _dense_tensors(state) if is_source else []
        outline = pack(_replaced(state, tensors, "meta")) if is_source else np.empty(0, np.uint8)
        size_bytes = self.gather(what, len(outline), is_patient=True)[source]
        with torch.inference_mode(False):
            packed = torch.from_numpy(outline if is_source else np.empty(size_bytes, np.uint8))
            self.broadcast([packed], source)
            if not is_source:
                state = self._unpack(packed.numpy(), device)
                state = _replaced(state, _dense_tensors(state), "cpu")
            for tensor in _dense_tensors(state):  # one by one, so that a GPU's tensors are not all in memory twice
                self.broadcast([tensor.cpu().contiguous()], source)
        return state  # type: ignore[return-value]

    def _unpack(self, packed: np.ndarray, device: torch.device) -> Any:
        try:
            return unpack(packed)
        except pickle.UnpicklingError:
            if not self._collectives.may_unpickle():
                raise
            return unpickle(io.BytesIO(packed.data), device)

    def _in_buckets(self, tensors: Sequence[Tensor], run: Callable[[LocalBackend, Tensor, Any], None]) -> None:
        """Run a collective on flat copies of the tensors, and copy the results back without telling autograd."""
        if self._backend is None:
            return
        with self._waiting("a transfer of tensors") as (backend, check):
            for bucket in _buckets([tensor.data for tensor in tensors if tensor.numel()]):
                first, device = bucket[0], backend.device_for(bucket[0])
                is_plain = first.is_contiguous() and not first.is_conj() and not first.is_neg()
                if len(bucket) == 1 and is_plain and first.device == device:
                    run(backend, flattened(first), check)
                    continue
                flat = first.new_empty(sum(map(Tensor.numel, bucket)))
                views = _unflatten_dense_tensors(flat, bucket)
                # In one list with the others, a tensor with channels last would make a GPU copy each by itself.
                lists = defaultdict[bool, list[tuple[Tensor, Tensor]]](list)
                for view, tensor in zip(views, bucket, strict=True):
                    lists[tensor.is_contiguous()].append((view, tensor))
                pairs = [[*zip(*each, strict=True)] for each in lists.values()]
                for its_views, its_tensors in pairs:
                    torch._foreach_copy_(its_views, its_tensors)
                run(backend, moved := flat.to(device), check)
                if moved is not flat:
                    flat.copy_(moved)
                for its_views, its_tensors in pairs:
                    torch._foreach_copy_(its_tensors, its_views)

    # ---- waits and failures ----

    @contextmanager
    def _waiting(self, what: str, is_patient: bool = False) -> Iterator[tuple[LocalBackend, Callable[[], None]]]:
        """Yield the backend and the function that ends a hopeless wait for it. Its errors break the group."""
        if self._error is not None:
            raise self._error
        assert self._backend is not None
        try:
            with torch.inference_mode(False), torch.no_grad():  # gloo's threads could not write to an inference tensor
                yield self._backend, partial(self._check, what, is_patient, time.perf_counter(), {})
        except PeerError:
            raise
        except RuntimeError as error:
            with self._mesh.changed:  # the mesh learns the cause a little later
                self._mesh.changed.wait_for(self._why_gone, _PARTING_SECONDS)
            self._break(self._why_gone() or f"{what} has failed: {error}")

    def _check(self, what: str, is_patient: bool, began: float, since: dict[str, float]) -> None:
        """Raise an error if the members will never come. `since` remembers when each reason for that was first seen."""
        mesh, now = self._mesh, time.perf_counter()
        mesh.check()
        if errand := mesh.errand():
            errand()
        if now - began > _INTERRUPT_SECONDS:
            self._interrupt()
        if (gone := self._why_gone()) and now - since.setdefault("gone", now) > _PARTING_SECONDS:
            self._break(gone)
        for worker, call in self._collectives.awaited.items():
            if worker in self.workers and now - since.setdefault(f"{worker} {call}", now) > mesh.members.timeout:
                self._break(f"worker {worker} has called {call}, while worker {mesh.worker} is at {what}")
        if not is_patient and now - began > mesh.world_timeout:
            self._break(f"worker {mesh.worker} has waited {now - began:.0f} s for the other members at {what}")

    def _why_gone(self) -> str:
        """Say which member is lost or has left the group; returns "" if none is."""
        members = self._mesh.members
        with self._mesh.changed:
            for row in filter(None, map(members.rows.get, self.names)):
                if row.name in members.lost:
                    return f"worker {row.number} is gone: {members.lost[row.name].reason}"
                if row.status.get("ungrouped") == self._session:
                    return f"worker {row.number} has ended its training"
        return ""

    def has_sound_weights(self) -> bool:
        """Wait a little for the GPU, and return whether it has finished every collective, with none aborted."""
        return self._backend is None or self._backend.drain()

    def _abort_if_gone(self) -> None:
        """Free the GPU once a member is gone, as the training thread may be waiting for it. Repeats itself each tick.

        Members that rejoin a run count each other as lost for a moment, but are still heard from.
        """
        mesh, backend = self._mesh, self._backend
        if backend is None:
            return
        with mesh.changed:
            members = mesh.members
            lost = [name for name in self.names if name in members.lost and members.lost[name].reason != FINISHED]
            is_gone = any(members.silence(name) > _PARTING_SECONDS for name in lost)
        if not is_gone:
            mesh.later(TICK_SECONDS, self._abort_if_gone)
            return
        if not backend.is_idle:  # a snapshot that is queued behind the collective must not reach other machines
            mesh.evict(mesh.worker, GROUP_BROKEN)
        threading.Thread(target=backend.abort, name="abort", daemon=True).start()

    def _break(self, reason: str) -> NoReturn:
        """Leave the run, so that the other machines go on at once, and raise an error that gives the reason."""
        mesh = self._mesh
        shorten_tracebacks()
        self._error = GroupBroken(f"the workers of this machine cannot go on as a group: {reason}")
        self._interrupt()  # if all members were asked to leave, that is the reason
        mesh.check()  # and so is a member's own error,
        if self._collectives.world.is_outside:
            check_not_over(mesh)  # or the end of a run that they have yet to join
        mesh.evict(mesh.worker, GROUP_BROKEN)
        raise self._error


def _slot(text: bytes, size_bytes: int) -> Tensor:
    """Return the length of a text, followed by as much of it as fits."""
    content = len(text).to_bytes(_LENGTH_BYTES) + text[:size_bytes].ljust(size_bytes)
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def _length_in(slot: Tensor) -> int:
    return int.from_bytes(slot.numpy()[:_LENGTH_BYTES].tobytes())


def _buckets(tensors: Sequence[Tensor]) -> list[list[Tensor]]:
    """Divide tensors into lists of one dtype and kind of device. Only a list of one tensor exceeds a bucket's size."""
    by_kind, filled_bytes = defaultdict[Any, list[list[Tensor]]](list), defaultdict[Any, int](int)
    for tensor in tensors:
        kind = tensor.dtype, tensor.device.type
        if not by_kind[kind] or filled_bytes[kind] + tensor.nbytes > _BUCKET_BYTES:
            by_kind[kind].append([])
            filled_bytes[kind] = 0
        by_kind[kind][-1].append(tensor)
        filled_bytes[kind] += tensor.nbytes
    return [bucket for buckets in by_kind.values() for bucket in buckets]


def _dense_tensors(state: Any) -> list[Tensor]:
    """Return the ordinary tensors in nested containers, each once. Any others travel within the containers."""
    leaves = (leaf for leaf in tree_leaves(state) if type(leaf) is Tensor and leaf.layout == torch.strided)
    return [*dict.fromkeys(leaf for leaf in leaves if not leaf.is_quantized)]


def _replaced[T](state: T, tensors: Sequence[Tensor], device: str) -> T:
    """Return a copy of nested containers, with an empty tensor on `device` in the place of each of these tensors."""
    empty = {id(tensor): torch.empty(tensor.shape, dtype=tensor.dtype, device=device) for tensor in tensors}
    return copy.deepcopy(state, empty)
