"""What all workers do together: small values in one latency, averages of parameters in two.

Everybody sends its share to everybody, and each makes the same result of the same shares. If somebody is lost
meanwhile, those on the next list of members begin again. Whoever had already finished answers them with its result. So
all who go on have the same result, and while nobody is lost it costs no message more.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.peers import memory
from lightning_decgan.peers.connection import Frame, Kind
from lightning_decgan.peers.members import LEFT, Members, PeerError, WorkerLost
from lightning_decgan.peers.mesh import Mesh

Shares = dict[int, Tensor]
"""What everybody brought, as bytes, by worker in ascending order."""

_SQUARES_BYTES = 16
_PIECE_ELEMENTS = 65_536  # averaged at a time, so that they stay in the core's cache
_WHOLE_BYTES = 1 << 16  # tensors up to here are reduced by everybody; of larger ones each worker reduces a part
_WORTH_ASKING_BYTES = 1 << 20  # below, to send weights costs less than to ask who has them


class _Interrupted(Exception):
    """There is a newer list of members, or somebody had finished already and has sent the result."""


class Average(NamedTuple):
    """The average of all workers.

    Attributes:
        own: copies of this worker's tensors, in the CPU's memory, as a GPU may have no room for them.
        means: of each tensor, there too.
        distance: `sqrt(mean_i |x_i - x_mean|^2)` over the tensors that count.
        norm: `|x_mean|` over the same.
    """

    own: list[Tensor]
    means: list[Tensor]
    distance: float
    norm: float


class Collectives:
    """The collectives of one worker; all workers call the same ones in the same order.

    Args:
        mesh: over which they go.
        is_background: these are a second series, which a thread of their own calls. They outlive all losses.

    Attributes:
        have_met: set by each collective of all workers, for whoever clears it.
        is_stopped: a collective that waits raises a PeerError instead.
        outlive_losses: go on without a worker that is lost; else its loss is an error.
        gives_up_the_late: also go on without one that is alive, but does not come in time.
        stored: keys and values that all workers know (`store`).
        counts: how many collectives each group has had, by run. It numbers the next one, so it is the same everywhere.
        on_begin: called before all workers meet, to finish the gossip in flight: whoever has come must not wait for a
            message of somebody who waits here. Otherwise timing would decide whether swaps take place, or nobody go on.
            Returns the number of the next exchange.
        on_end: called afterwards with the highest of these numbers, from which all go on: some have had fewer batches.
        on_wait: called, with the mesh's lock held, when this worker begins to wait in a collective.
    """

    def __init__(self, mesh: Mesh, is_background: bool = False) -> None:
        self.mesh, self.outlive_losses, self.gives_up_the_late = mesh, is_background, is_background
        self.have_met = self.is_stopped = False
        self.stored: dict[str, bytes] = {}
        self.forget_gossip()
        self.on_wait: Callable[[], None] = lambda: None
        self._missing: Callable[[], frozenset[int]] = frozenset
        self._waiting_among: tuple[int, ...] = ()  # the members, as this worker began to wait
        self._known_losses: set[int] = set()
        self.counts: Counter[str] = Counter()
        self._shares: dict[tuple[int, int, int], Shares] = {}  # by collective, list (-1: the result of others) and part
        self._exchanges: Counter[int] = Counter()  # by collective: the highest number of a next exchange
        self._finished: dict[str, tuple[int, Shares]] = {}  # by group: its last collective and the result
        self._running = 0  # the number of the collective that goes on
        self._result: Shares = {}  # what others have found in it
        self._messages = defaultdict[tuple[int, int], list[Tensor]](list)  # by worker and tag
        self._share_kind = Kind.BACKGROUND_SHARE if is_background else Kind.SHARE
        self._result_kind = Kind.BACKGROUND_RESULT if is_background else Kind.RESULT
        mesh.handlers |= {self._share_kind: self._hear_share, self._result_kind: self._hear_result}
        if not is_background:
            mesh.handlers |= {Kind.MESSAGE: self._hear_message, Kind.STORED: self._hear_stored}

    def forget_gossip(self) -> None:
        """There is none, or no more: meet without `on_begin` and `on_end`, which would keep its buffers."""
        self.on_begin: Callable[[], int] = lambda: 0
        self.on_end: Callable[[int], object] = lambda exchange: None

    @property
    def missing(self) -> frozenset[int]:
        """Whose share is missing at this moment in the collective that this worker waits in."""
        return self._missing()

    def waits_for(self, worker: int) -> bool:
        """Whether this worker waits for another one in a collective, also if that one has joined only since then."""
        missing = self.missing
        return bool(missing) and (worker in missing or worker not in self._waiting_among)

    @property
    def keeps_others_waiting(self) -> bool:
        """Whether others wait for this worker in a collective that it has not begun."""
        with self.mesh.changed:
            there = set(self.mesh.members.workers)
            return not self._running and any(there & shares.keys() for shares in self._shares.values())

    def gather(self, share: Tensor | Callable[[_Attempt], Tensor], group: Sequence[int] | None = None) -> Shares:
        """Everybody's share.

        Args:
            share: this worker's, as bytes, or a function that makes it together with the others.
            group: the workers that take part; None: all.

        Raises:
            WorkerLost: somebody was lost, and this run does not go on without it.
            TimeoutError: somebody is alive but has not come.
        """
        exchange = 0 if group is not None else self.on_begin()
        name = repr(group)
        key = f"{name} in run {self.mesh.session}"
        self.counts[key] += 1
        number = int.from_bytes(hashlib.sha256(f"{self.counts[key]} of {key}".encode()).digest()[:8])
        with self.mesh.changed:
            self._running, self._result = number, {}
            self._exchanges[number] = max(self._exchanges[number], exchange)
        while True:
            members = self.mesh.members
            self.mesh.check()
            self.check_losses(members)
            attempt = _Attempt(self, number, members, [w for w in members.workers if group is None or w in group])
            try:
                mine = share if isinstance(share, Tensor) else share(attempt)
                result = attempt.all_to_all(dict.fromkeys(attempt.workers, mine), is_last=True)
            except _Interrupted:
                if (number, -1, 0) not in self._shares:
                    continue  # begin again, with the newer list
                result = self._shares[number, -1, 0]
            with self.mesh.changed:
                if name in self._finished:
                    del self._exchanges[self._finished[name][0]]
                self._finished[name] = (number, result)
                self._running, self._result = 0, {}
                for known in [known for known in self._shares if known[0] == number]:
                    shares = self._shares.pop(known)
                    if attempt.is_begun_again(*known):  # by some, though it is finished here
                        for worker in shares.keys() - {self.mesh.worker}:
                            self._answer(worker, number, result)
            if group is None:
                self.have_met = True
                self.on_end(self._exchanges[number])
            return result

    def state_dict(self) -> dict[str, Any]:
        """What a newcomer needs to take part in the next collective, and to answer those who repeat the last one."""
        results = {
            name: (number, {worker: share.tolist() for worker, share in shares.items()})
            for name, (number, shares) in self._finished.items()
        }
        return {"counts": dict(self.counts), "results": results}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from there."""
        with self.mesh.changed:
            self.counts = Counter(state["counts"])
            for name, (number, shares) in state["results"].items():
                result = {worker: torch.tensor(share, dtype=torch.uint8) for worker, share in shares.items()}
                self._finished[name] = number, result
                for known in [known for known in self._shares if known[0] == number]:
                    for worker in self._shares.pop(known):
                        self._answer(worker, number, result)

    def gather_bytes(self, payload: bytes) -> list[bytes]:
        """Everybody's bytes, in the order of the workers."""
        share = torch.frombuffer(bytearray(payload), dtype=torch.uint8) if payload else memory.take(0)
        return [other.numpy().tobytes() for other in self.gather(share).values()]

    def gather_values(self, value: Any) -> list[Any]:
        """Everybody's plain value, as JSON can write it, in the order of the workers."""
        return [json.loads(each) for each in self.gather_bytes(json.dumps(value).encode())]

    def reduce(self, tensor: Tensor, combine: Callable[[Tensor], Tensor], group: Sequence[int] | None = None) -> Tensor:
        """Combine everybody's tensor, which has the same shape and dtype everywhere, element by element.

        `combine` reduces the first dimension of the tensors, stacked in the order of the workers.
        """
        flat = tensor.detach().reshape(-1).to("cpu", copy=True)
        if flat.nbytes <= _WHOLE_BYTES:
            everybodys = [share.view(flat.dtype) for share in self.gather(_bytes(flat), group).values()]
            reduced = combine(torch.stack(everybodys))
        else:
            shares = self.gather(lambda attempt: _bytes(combine(torch.stack(attempt.parts_of(flat)))), group)
            reduced = torch.cat([share.view(flat.dtype) for share in shares.values()])
        return reduced.view(tensor.shape).to(tensor.device)

    def average(
        self,
        tensors: Sequence[Tensor],
        counted: int,
        is_trained: Callable[[Tensor], bool] = lambda tensor: tensor.requires_grad,
    ) -> Average:
        """The mean of every tensor, and how far the workers are from it.

        Sums are taken in float64 (complex128), so that the mean of equal values is exactly that value. A worker whose
        trained parameters are not finite is left out.

        Args:
            tensors: floating-point or complex, of the same shapes everywhere; they are left as they are.
            counted: so many of them, from the first on, count in the distance.
            is_trained: whether somebody trains a tensor; others, such as masks, need not be finite.
        """
        own, means = list(tensors), list(tensors)
        away = norm = 0.0
        trained = [tensor for tensor in tensors[:counted] if is_trained(tensor)]
        # A norm takes one pass; that of large numbers overflows.
        is_sound = all(math.isfinite(squared_norm(each)) or bool(each.isfinite().all()) for each in trained)
        is_left_out = not is_sound and len(self.mesh.members.workers) > 1
        for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
            places = [place for place, tensor in enumerate(tensors) if tensor.dtype == dtype]
            flat = _join([tensors[place] for place in places]).view(dtype)
            sent = torch.full_like(flat, math.nan) if is_left_out else flat  # by which the others know
            elements = sum(tensors[place].numel() for place in places if place < counted)
            shares = self.gather(lambda attempt: _average_part(attempt, sent, elements))  # noqa: B023  # called at once
            for share in shares.values():
                squares = share[:_SQUARES_BYTES].view(torch.float64).tolist()
                away, norm = away + squares[0], norm + squares[1]
            mean = _join([share[_SQUARES_BYTES:] for share in shares.values()]).view(dtype)
            sizes = [tensors[place].numel() for place in places]
            for place, *pieces in zip(places, flat.split(sizes), mean.split(sizes), strict=True):
                own[place], means[place] = (piece.view_as(own[place]) for piece in pieces)
        return Average(own, means, away**0.5, norm**0.5)

    @torch.no_grad()
    def copy_from_first(self, tensors: Sequence[Tensor]) -> None:
        """Overwrite every tensor, in place, with that of the first worker."""
        if len(self.mesh.members.workers) == 1:
            return
        if sum(tensor.nbytes for tensor in tensors) > _WORTH_ASKING_BYTES:  # all may have loaded the same weights
            everybodys = self.gather_values([digest(tensor) for tensor in tensors])
            tensors = [tensor for tensor, *digests in zip(tensors, *everybodys, strict=True) if len({*digests}) > 1]

        def share(attempt: _Attempt) -> Tensor:  # who is the first may change while it sends
            return _join(tensors if attempt.workers[0] == self.mesh.worker else [])

        worker, first = next(iter(self.gather(share).items()))
        if worker != self.mesh.worker:
            for tensor, value in zip(tensors, first.split([tensor.nbytes for tensor in tensors]), strict=True):
                tensor.copy_(value.clone().view(tensor.dtype).view(tensor.shape))

    def send(self, worker: int, tag: int, payload: Tensor) -> None:
        """Send bytes to a worker, which must `receive` them."""
        sent = self.mesh.send(worker, Frame(Kind.MESSAGE, number=tag), payload)
        self.mesh.wait(sent.is_set, lambda: [worker], "to take a message")

    def receive(self, worker: int, tag: int) -> Tensor:
        """The next bytes that a worker sends with this tag."""
        queue = self._messages[worker, tag]

        def ready() -> bool:
            self.check_losses(self.mesh.members)
            if not queue and worker not in self.mesh.members.workers:
                raise WorkerLost(f"worker {worker} was lost before it sent the message that this worker waits for")
            return bool(queue)

        self.mesh.wait(ready, lambda: [worker], "to send a message")
        return queue.pop(0)

    def store(self, key: str, value: bytes) -> None:
        """Tell all workers a value, which they keep."""
        with self.mesh.changed:
            self.stored[key] = value
            self.mesh.changed.notify_all()
        self.mesh.send_all(Frame(Kind.STORED, part=len(key.encode())), key.encode() + value)

    def check_losses(self, members: Members) -> None:
        """Take note of who was lost; raises WorkerLost if this run does not go on without it."""
        lost = members.gone.keys() - self._known_losses
        if lost and not self.outlive_losses:
            worker = min(lost, key=lambda worker: (members.gone[worker] == LEFT, worker))
            with self.mesh.changed:  # the last that it has sent may say that it has failed
                self.mesh.changed.wait_for(lambda: worker not in self.mesh.connections, self.mesh.timeout / 4)
            self.mesh.check()
            raise WorkerLost(f"worker {worker} was lost: {members.gone[worker]}")
        self._known_losses |= lost

    def _hear_share(self, frame: Frame, payload: Tensor) -> None:
        for number, result in self._finished.values():
            if number == frame.number:  # the sender begins again what is finished here
                self._answer(frame.source, number, result)
                return
        self._exchanges[frame.number] = max(self._exchanges[frame.number], int(frame.value))
        self._shares.setdefault((frame.number, frame.members, frame.part), {})[frame.source] = payload

    def _answer(self, worker: int, number: int, result: Shares) -> None:
        for source, share in result.items():
            frame = Frame(self._result_kind, len(result), members=self._exchanges[number], number=number, value=source)
            self.mesh.send(worker, frame, share)

    def _hear_result(self, frame: Frame, payload: Tensor) -> None:
        # Several may answer, and the first answer is enough; but the others begin again without whoever is gone.
        if frame.number == self._running and frame.source in self.mesh.members.workers:
            self._result[int(frame.value)] = payload
            self._exchanges[frame.number] = max(self._exchanges[frame.number], frame.members)
            if len(self._result) == frame.part:
                self._shares[(frame.number, -1, 0)] = dict(sorted(self._result.items()))

    def _hear_message(self, frame: Frame, payload: Tensor) -> None:
        self._messages[frame.source, frame.number].append(payload)

    def _hear_stored(self, frame: Frame, payload: Tensor) -> None:
        text = payload.numpy().tobytes()
        self.stored[text[: frame.part].decode()] = text[frame.part :]


class _Attempt:
    """One collective among the workers of one list of members."""

    def __init__(self, collectives: Collectives, number: int, members: Members, workers: list[int]) -> None:
        self._collectives, self._mesh = collectives, collectives.mesh
        self._number, self._members, self.workers = number, members, workers
        # Frames name the list by its number and, in their part, by its mark. The lowest bit tells the two halves apart.
        self._first_part = 2 * members.mark

    def is_begun_again(self, number: int, members: int, part: int) -> bool:
        """Whether shares with this key are of the same collective, on another list that is no older."""
        is_same_list = members == self._members.number and part & ~1 == self._first_part
        return number == self._number and members >= self._members.number and not is_same_list

    def all_to_all(self, shares: Shares, is_last: bool) -> Shares:
        """Give each worker its share, and return what everybody has for this one."""
        mesh, collectives, part = self._mesh, self._collectives, self._first_part + is_last
        for worker, share in shares.items():
            if worker != mesh.worker:
                kind, exchange = collectives._share_kind, collectives._exchanges[self._number]
                frame = Frame(kind, part, members=self._members.number, number=self._number, value=exchange)
                mesh.send(worker, frame, share)
        with mesh.changed:
            found = collectives._shares.setdefault((self._number, self._members.number, part), {})
            found[mesh.worker] = shares[mesh.worker]
            collectives._missing = lambda: frozenset(self.workers) - found.keys()
            collectives._waiting_among = self._members.workers
            collectives.on_wait()

        def ready() -> bool:
            if collectives.is_stopped:
                raise PeerError("this worker takes part in these collectives no more")
            if (self._number, -1, 0) in collectives._shares:
                raise _Interrupted
            missing = collectives.missing
            if missing and mesh.members is not self._members and self._is_void(missing):
                raise _Interrupted
            halves = collectives._shares.get(
                (self._number, self._members.number, self._first_part), {}
            )  # of `parts_of`
            if is_last and mesh.worker not in halves and (others := missing & halves.keys()):
                raise RuntimeError(
                    f"worker {mesh.worker} does something else than workers {sorted(others)}, where all must do the"
                    " same: they differ in their number of epochs, or in when they stop"
                )
            return not missing

        try:
            mesh.wait(ready, lambda: collectives.missing, "to take part in what all workers do together")
        except TimeoutError:
            if not collectives.gives_up_the_late:
                raise
            for worker in collectives.missing:
                mesh.give_up(worker, "the others have waited too long for it")
            raise _Interrupted from None
        finally:
            collectives._missing = frozenset
        return {worker: found[worker] for worker in self.workers}

    def _is_void(self, missing: frozenset[int]) -> bool:
        """Whether a share may never come: it was lost on the way, or its sender is lost or has begun again."""
        now, before = self._mesh.members, self._members
        done = {worker for worker, reason in now.gone.items() if reason == LEFT and not before.apart} - missing
        return (
            any({*before.workers, *now.workers} >= {*pair} for pair in now.apart ^ before.apart)  # not guests
            or bool(set(before.workers) - set(now.workers) - done)
            or any(self.is_begun_again(*key) and missing & its.keys() for key, its in self._collectives._shares.items())
        )

    def parts_of(self, flat: Tensor) -> list[Tensor]:
        """This worker's part of everybody's flat tensor, in the order of the workers."""
        parts = flat.tensor_split(len(self.workers))
        shares = {worker: _bytes(part) for worker, part in zip(self.workers, parts, strict=True)}
        return [share.view(flat.dtype) for share in self.all_to_all(shares, is_last=False).values()]


def _average_part(attempt: _Attempt, flat: Tensor, counted: int) -> Tensor:
    """This worker's part of the mean, behind the two squares that make the distance and the norm."""
    parts = attempt.parts_of(flat)
    result = memory.take(_SQUARES_BYTES + parts[0].nbytes)
    mean = result[_SQUARES_BYTES:].view(flat.dtype)
    own = flat.tensor_split(len(parts))[attempt.workers.index(attempt._mesh.worker)]
    left, away, norm = max(counted - own.storage_offset(), 0), 0.0, 0.0
    parts = [part for part in parts if not part[:1].isnan().any() or not part.isnan().all()] or parts
    for target, *pieces in zip(*(part.split(_PIECE_ELEMENTS) for part in [mean, *parts]), strict=True):
        exact = pieces[0].to(torch.complex128 if flat.is_complex() else torch.float64, copy=True)
        for piece in pieces[1:]:
            exact += piece
        exact /= len(pieces)
        target.copy_(exact)
        away += sum(squared_norm(piece[:left] - target[:left]) for piece in pieces)  # not `exact`: four times as fast
        norm += squared_norm(target[:left])
        left = max(left - len(target), 0)
    result[:_SQUARES_BYTES].view(torch.float64).copy_(torch.tensor([away / len(parts), norm], dtype=torch.float64))
    return result


def squared_norm(flat: Tensor) -> float:
    """Summed in single precision, but for a tensor of double precision."""
    real = torch.view_as_real(flat) if flat.is_complex() else flat
    wide = torch.float64 if real.dtype == torch.float64 else torch.float32
    norm = float(torch.linalg.vector_norm(real, dtype=wide))
    return norm * norm  # norm ** 2 raises OverflowError where this is infinite


def _join(tensors: Sequence[Tensor]) -> Tensor:
    """The bytes of tensors, one behind the other, where workers of this machine can read them in place."""
    joined = memory.take(sum(tensor.nbytes for tensor in tensors))
    for place, tensor in zip(joined.split([tensor.nbytes for tensor in tensors]), tensors, strict=True):
        place.copy_(_bytes(tensor.detach().reshape(-1)))  # one by one: those of a GPU would be in memory twice
    return joined


def digest(tensor: Tensor) -> str:
    """The same for the same bits."""
    return hashlib.blake2b(_bytes(tensor.detach().cpu().reshape(-1)).numpy().data, digest_size=8).hexdigest()


def _bytes(flat: Tensor) -> Tensor:
    return flat.contiguous().view(torch.uint8)
