"""Asks a worker of the run for a copy of its training state, downloads it, and loads it."""

from __future__ import annotations

import logging
import math
import pickle
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Any, NamedTuple, NoReturn

import torch
from torch import Tensor

from lightning_decgan.gossip.joining import packing
from lightning_decgan.gossip.joining.entry import sources
from lightning_decgan.gossip.joining.front_end import Training, device_of, optimizer_states
from lightning_decgan.gossip.joining.roles import is_large, parameters_of
from lightning_decgan.gossip.joining.server import COPY, Age, Request, digest_layout
from lightning_decgan.gossip.joining.unsaved import UNSAVED_KEY, load_unsaved
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.optimizers.profile import is_known
from lightning_decgan.gossip.sharing.policy import SharingPolicy
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers import PeerError, WorkerLost
from lightning_decgan.peers.membership.members import TICK_SECONDS, Row
from lightning_decgan.peers.protocols.objects import unpack, unpickle
from lightning_decgan.peers.protocols.transfer import (
    BREAK_TIMEOUTS,
    Content,
    FileSender,
    Ticket,
    check_not_over,
    download,
    number_of,
)
from lightning_decgan.peers.rendezvous.election import check_run_lives
from lightning_decgan.peers.transport.mesh import Mesh

_log = logging.getLogger("lightning_decgan")

_TINY_NUMBERS = 20_000  # copying a smaller model takes no longer than measuring the line
_MEASURE_SECONDS, _PROBE_SECONDS = 4.0, 0.1  # the longest time for measuring the line, and the pause between probes
_RETURN_SECONDS = 4.0  # how long to wait for a lost source while there are others
# A newcomer leaves a chain if, after the trial time, a copy straight from the source would be that many times as fast.
_TRIAL_SECONDS, _MUCH_FASTER, _IN_TRANSIT_BYTES = 3.0, 4.0, 1 << 17


class Copy(NamedTuple):
    """The state of another worker as `Training.copy` has returned it there, but for what its `form` leaves out."""

    state: dict[str, Any]
    age: Age
    form: packing.Form

    def load(self, training: Training, is_new: bool) -> None:
        """Give a front end this state. Without weights, the optimizers that the package knows keep their moments."""
        if self.form == "without weights":
            for optimizer, saved in zip(training.optimizers(), optimizer_states(self.state), strict=True):
                saved.update(optimizer.state_dict() | (saved if is_known(optimizer) else {}))
        unsaved = self.state.pop(UNSAVED_KEY)
        training.take_over(self.state, is_new)
        load_unsaved(training.modules()[0], unsaved)


class Fetcher:
    """Gets one copy for this worker, whose tensors must not change meanwhile.

    Args:
        mesh: this worker's mesh.
        training: the front end that the copy is for.
        origin: this worker's initial weights, which the run's replace.
        sharing: tells which buffers stay with this worker. Not even their fingerprints are sent.
        interrupt: called during long waits; may raise.
    """

    def __init__(
        self,
        mesh: Mesh,
        training: Training,
        origin: Origin,
        sharing: SharingPolicy,
        interrupt: Callable[[], None],
    ) -> None:
        self._mesh, self._training, self._origin, self._interrupt = mesh, training, origin, interrupt
        self._sharing = sharing
        module = training.modules()[0]
        kept = sharing.kept_buffers(module)
        buffers = {name: each for name, each in module.named_buffers() if id(each) not in kept and is_large(each)}
        initial = {f"initial {name}": each for name, each in origin.tensors.items() if is_large(each)}
        self._own: dict[str, Tensor] = parameters_of(training) | buffers | initial
        self._fingerprints = {}
        for name, tensor in self._own.items():
            for worker in sources(mesh)[:1] if origin.tensors else ():
                mesh.measure(worker)  # the probes travel meanwhile
            self._fingerprints[name] = packing.fingerprint(tensor)

    def take(self, is_new: bool, is_recent: bool) -> Copy | None:
        """Return a fast worker's training state; None if there is no such worker.

        Args:
            is_new: whether this worker has no state of its own to continue from.
            is_recent: whether its weights are so recent that, on a slow line, gossip should catch up.
        """
        mesh = self._mesh
        while True:
            if is_new and not self._wait(lambda: sources(mesh), seconds := BREAK_TIMEOUTS * mesh.members.timeout):
                raise TimeoutError(f"{mesh.label()} has waited {seconds:.0f} s for the others to come back")
            with mesh.changed:
                if not (workers := sources(mesh)):
                    return None
                source = mesh.view.rows[workers[0]]
            try:
                answer = self._ask(source, is_recent)
                content = self._download(source, answer)
            except WorkerLost as error:
                _log.warning("joining the run again: %s", error)
                continue
            # On a slow link newer batch records queue behind the copy. Once a ping is answered, they have arrived.
            mesh.ask(source.number, "ping", None, mesh.members.timeout)
            copy = self._read(content, answer["form"], source)
            mesh.update(run=source.run)
            return copy

    def _check(self) -> None:
        self._interrupt()
        self._mesh.check(())
        check_not_over(self._mesh)
        check_run_lives(self._mesh)

    def _wait(self, ready: Callable[[], object], seconds: float) -> bool:
        """Wait until `ready` returns a true value. Returns whether that happened in time."""
        deadline = time.perf_counter() + seconds
        while (left_seconds := deadline - time.perf_counter()) > 0:
            self._check()
            with self._mesh.changed:
                if self._mesh.changed.wait_for(ready, min(left_seconds, TICK_SECONDS)):
                    return True
        return False

    def _measure(self, source: Row) -> float:
        """Return the bytes a second that come from the source; infinite if the copy should be exact in any case."""
        is_tiny = sum(tensor.numel() for tensor in self._origin.tensors.values()) < _TINY_NUMBERS
        if is_tiny or source.endpoint.machine == self._mesh.members.own.endpoint.machine:
            return math.inf  # only `compression="auto"` keeps initial weights
        deadline = time.perf_counter() + _MEASURE_SECONDS
        while True:
            speed = self._mesh.measure(source.number, every=0.0)
            if (speed and not speed.is_lower_bound) or time.perf_counter() > deadline:
                return speed.bytes_a_second if speed else 0.0
            self._wait(lambda: False, _PROBE_SECONDS)

    def _ask(self, source: Row, is_recent: bool) -> dict[str, Any]:
        """Request a copy, and return the source's answer."""
        mesh, worker, inbox = self._mesh, source.number, self._mesh.inbox["ticket"]
        # A source that has not yet heard of this worker's return from an eviction would drop the request.
        if not any(mesh.ask(worker, "ping", None, part * mesh.members.timeout) for part in (0.1, 0.2, 1.0)):
            raise WorkerLost(f"{source.label} does not answer")
        connection = mesh.connection_to(worker)
        layout = digest_layout(self._training) if is_recent else ""
        request = Request([*self._fingerprints.values()], self._origin.digest(), self._measure(source), layout)
        number = secrets.randbits(32)  # tells the answer from that to an earlier request
        mesh.send(worker, "copy", [number, request])

        def is_decided() -> bool:
            mesh.check([worker])
            while inbox and inbox[0].head["number"] != number:
                inbox.popleft()
            return bool(inbox) or mesh.connection_to(worker) != connection or worker not in mesh.view.workers

        if not self._wait(is_decided, mesh.world_timeout):
            mesh.evict(worker, "the others have waited too long for it")
        if not inbox:
            raise WorkerLost(f"the connection to {source.label} has changed or ended before it sent {COPY}")
        answer: dict[str, Any] = inbox.popleft().head
        if "unpicklable" in answer:
            self._refuse_objects(f"it holds an object that {source.label} cannot pickle ({answer['unpicklable']})")
        if "error" in answer:
            raise PeerError(f"{source.label} cannot send {COPY}: {answer['error']}")
        return answer

    def _download(self, source: Row, answer: dict[str, Any]) -> Content:
        """Download the copy that an answer names, and meanwhile forward it to a newcomer that follows this one."""
        mesh, content, ticket = self._mesh, Content(), Ticket(*answer["ticket"])
        last_seen = time.perf_counter()

        def check_source() -> None:
            nonlocal last_seen
            self._check()
            if number_of(mesh, source.name) in mesh.view.workers or not sources(mesh):
                last_seen = time.perf_counter()
            if time.perf_counter() - last_seen > _RETURN_SECONDS or mesh.members.rows[source.name].run != source.run:
                raise WorkerLost(f"{source.label} was lost while it sent {COPY}")

        forwarded = FileSender(mesh, content, COPY, [mesh.members.own.name], forwards=ticket)
        try:
            if "follow" in answer:
                with suppress(WorkerLost):
                    self._follow(ticket._replace(sender=answer["follow"]), content, source)
            download(mesh, ticket, content, COPY, check_source)
        finally:
            with mesh.changed:
                forwarded.takers.discard(mesh.members.own.name)
                if content.size_bytes < ticket.size_bytes:
                    forwarded.takers.clear()
        return content

    def _follow(self, ticket: Ticket, content: Content, source: Row) -> None:
        """Download from the previous newcomer in a chain. Raises WorkerLost if the source should send the rest."""
        mesh = self._mesh
        self._wait(lambda: ticket.sender in mesh.members.rows, _TRIAL_SECONDS)
        began = time.perf_counter()

        def check_chain() -> None:
            self._check()
            seconds, speed = time.perf_counter() - began, mesh.measure(source.number)
            direct_bytes = speed.bytes_a_second * seconds if speed and seconds > _TRIAL_SECONDS else 0.0
            is_slow = direct_bytes > _MUCH_FASTER * (content.size_bytes + _IN_TRANSIT_BYTES)
            # Without a direct link, the copy might be relayed through the source and use its bandwidth again.
            if is_slow or ticket.sender in mesh.members.own.apart or ticket.sender in mesh.members.lost:
                raise WorkerLost("the chain of newcomers is broken")

        if ticket.sender in mesh.members.rows:
            download(mesh, ticket, content, COPY, check_chain)

    def _read(self, content: Content, form: packing.Form, source: Row) -> Copy:
        training, origin, total_bytes = self._training, self._origin, 0

        def reserve(size_bytes: int) -> None:
            nonlocal total_bytes
            total_bytes += size_bytes
            self._mesh.limits.check({"from": source.name}, COPY, total_bytes)

        if form != "without weights":
            for optimizer in filter(is_known, training.optimizers()):
                optimizer.state.clear()  # or the moments would be in memory twice
        with content.at(0) as file:
            copy = self._unpack(file)
        own = self._own | {fingerprint: self._own[name] for name, fingerprint in self._fingerprints.items()}
        if "origin" in copy:  # missing tensors are filled in from the current weights
            origin.tensors = packing.restore(copy["origin"], own, {}, reserve)
        for key in ("state_dict", UNSAVED_KEY):
            self._use_in_place(copy["training"][key])
        return Copy(packing.restore(copy.pop("training"), own, origin.tensors, reserve), Age(*copy["age"]), form)

    def _unpack(self, file: IO[bytes]) -> Any:
        """Read a copy. If it holds other objects than tensors, unpickle it within one site, and else refuse to join."""
        with suppress(pickle.UnpicklingError):
            return unpack(file)
        file.seek(0)
        classes = torch.serialization.get_unsafe_globals_in_checkpoint(file)
        kinds = [*map(type, self._training.optimizers())]
        if self._mesh.limits.is_between_sites():
            self._refuse_objects(
                f"it holds {', '.join(classes)}, and machines with data of their own unpickle nothing",
                ". If the machines' data is the same or not confidential, starting all with --data shared serves too",
            )
        if any(f"{kind.__module__}.{kind.__qualname__}" in classes for kind in kinds):
            self._refuse_objects("it holds an object that refers to the optimizer, and would here steer a copy of it")
        file.seek(0)
        try:
            return unpickle(file, device_of(self._training))
        except (AttributeError, ImportError) as error:
            self._refuse_objects(f"it holds an object whose class this machine lacks ({error})")

    def _refuse_objects(self, problem: str, other_cure: str = "") -> NoReturn:
        optimizers = ", ".join(dict.fromkeys(type(each).__name__ for each in self._training.optimizers()))
        refuse(
            f"this worker cannot join with {COPY}: {problem}. Let the state_dict() of {optimizers}, and of schedulers"
            f" and callbacks, return only tensors and plain values{other_cure}"
        )

    def _use_in_place(self, weights: dict[str, Any]) -> None:
        """Put in this worker's own tensors where they stay as they are. A frozen network then needs no more memory."""
        for name, fingerprint in self._fingerprints.items():
            packed = weights[name].get(packing.PACKED) if isinstance(weights.get(name), dict) else None
            if packed in (["known", fingerprint], ["own", name]):
                weights[name] = self._own[name].detach()
