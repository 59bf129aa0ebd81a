"""Answers a joining worker's request for a copy of the training state, while training goes on.

Newcomers that need the same copy at the same time form a chain: this worker sends it once, and each newcomer forwards
it to the next as it arrives. So three newcomers take hardly longer than one.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pickle import PicklingError
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.joining import packing
from lightning_decgan.gossip.joining.front_end import Training, optimizer_states
from lightning_decgan.gossip.joining.roles import Roles, parameters_of
from lightning_decgan.gossip.joining.unsaved import UNSAVED_KEY, find_unsaved
from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.progress.clock import BatchRecord
from lightning_decgan.gossip.sharing.policy import Limit, SharingPolicy
from lightning_decgan.gossip.tensors.device import ReadingStreams, needs_training_thread
from lightning_decgan.gossip.tensors.vector import describe_tensors
from lightning_decgan.malloc import release_freed_memory
from lightning_decgan.peers.protocols.transfer import Content, FileSender
from lightning_decgan.peers.transport.dispatcher import Message
from lightning_decgan.peers.transport.mesh import Mesh

_log = logging.getLogger("lightning_decgan")

COPY = "a copy of the training"
"""What the log calls a copy."""

# A copy is exact if that takes no longer than this, or if the line is at least this fast.
_EXACT_SECONDS, _FAST_BYTES_A_SECOND = 5.0, 50e6


class Age(NamedTuple):
    """The step at which a copy was made, two fields of its worker's `Freshness`, and those of its batch record."""

    step: int = 0
    amount: float = 0.0
    is_stale: bool = False
    record: Sequence[Any] = ()


class Request(NamedTuple):
    """What a joining worker tells the worker from which it copies.

    Attributes:
        known: the fingerprints of the tensors that it has.
        origin_digest: the digest of its initial weights.
        bytes_a_second: the speed of the line to it; infinite if it wants an exact copy.
        layout: its `digest_layout` if its weights are recent enough for gossip to catch up; otherwise empty.
    """

    known: list[str]
    origin_digest: str
    bytes_a_second: float
    layout: str


def digest_layout(training: Training) -> str:
    """Return a hash of the shapes of the model and of the optimizers, which hooks may change during a run."""
    lines = describe_tensors(parameters_of(training).items(), "parameter")
    for optimizer in training.optimizers():
        lines += [f"{type(optimizer).__name__} {len(group['params'])}" for group in optimizer.param_groups]
    return digest_lines(lines)


@dataclass
class _Chain:
    """The names of the newcomers that get one copy, and its offer once the copy is packed."""

    names: list[int]
    offer: FileSender | None = None
    is_packing: bool = True


class CopyServer:
    """Sends copies to the workers that ask this one."""

    def __init__(self, mesh: Mesh, training: Training, origin: Origin, sharing: SharingPolicy) -> None:
        self._mesh, self._training, self._origin, self._sharing = mesh, training, origin, sharing
        self._roles, self._streams = Roles(training), ReadingStreams()
        self._chains: dict[Hashable, _Chain] = {}  # by all that decides what a copy holds

    def serve(self, age: Age, record: Callable[[], BatchRecord]) -> None:
        """Answer the pending requests. Call this between two batches. `record` returns the progress of the weights.

        Another thread reads the tensors, so they may come from adjacent batches. Workers differ by more than that.
        """
        training, origin = self._training, self._origin
        if self._mesh.members.is_open and origin.tensors:
            self._roles.follow(age.step)
        while self._mesh.inbox["copy"]:
            message = self._mesh.inbox["copy"].popleft()
            request = Request(*message.head[1])
            if request.layout != digest_layout(training):
                request = request._replace(layout="")
            limit = self._sharing.limit()
            module, copy = training.modules()[0], training.copy()
            copy[UNSAVED_KEY] = find_unsaved(module, copy["state_dict"], self._sharing.kept_buffers(module))
            state = {"training": copy, "age": [*age._replace(record=[*record()])]}
            if request.origin_digest != origin.digest():  # before the first step they equal the current weights
                state["origin"] = origin.tensors if age.step else {}
            devices = {each.device for each in module.parameters()}
            to_cpu = any(map(needs_training_thread, devices))
            state, parts = packing.split(state, self._roles.find(origin.tensors) if age.step else {}, to_cpu)
            arguments = message, request, state, parts, {**origin.tensors}, limit
            reading = self._streams.after_queued_work(devices)
            threading.Thread(target=self._answer, args=(*arguments, reading), name="copy", daemon=True).start()

    def _answer(
        self,
        message: Message,
        request: Request,
        state: dict[str, Any],
        parts: list[packing.Part],
        origin: Mapping[str, Tensor],
        limit: Limit,
        reading: AbstractContextManager[None],
    ) -> None:
        """Send the ticket for a copy, and the name of the newcomer that forwards it, if there is one."""
        mesh, name = self._mesh, message.envelope["from"]
        chain = _Chain([name])
        try:
            with reading:
                _mark_known(parts, request)
                form = _choose_form(parts, request)
                key = form, limit, "origin" in state or request.origin_digest, *(part.known_as for part in parts)
                if not (answer := self._join_chain(key, chain)):
                    if form == "without weights":
                        for saved in optimizer_states(state["training"]):
                            for entry in saved.keys() - {"param_groups"}:
                                del saved[entry]
                    content = Content()
                    with content.at(0) as file:
                        torch.save(packing.pack(state, form, origin), file)
                    chain.offer = FileSender(mesh, content, COPY, [name])
                    answer = {"ticket": chain.offer.ticket}
            answer["form"] = form
        except Exception as error:  # the newcomer would keep waiting
            cause = error.__context__ if isinstance(error.__context__, OSError) else error  # torch hides a full disk
            _log.warning("%s could not be written to a temporary file: %r", COPY, cause)
            kind = "unpicklable" if isinstance(cause, PicklingError | AttributeError | TypeError) else "error"
            answer = {kind: repr(cause) if limit is Limit.NONE else type(cause).__name__}
        finally:
            chain.is_packing = False
            mesh.notify()
        mesh.send(message, "ticket", answer | {"number": message.head[0]})
        if answer.get("form") == "small":
            release_freed_memory()

    def _join_chain(self, key: Hashable, new: _Chain) -> dict[str, Any]:
        """Return the answer for a newcomer that can follow another. If it cannot, its `new` chain begins."""
        mesh, (name,) = self._mesh, new.names
        with mesh.changed:
            mesh.changed.wait_for(
                lambda: key not in self._chains or not self._chains[key].is_packing, mesh.world_timeout
            )
            self._chains = {
                its_key: chain
                for its_key, chain in self._chains.items()
                if chain.is_packing or (chain.offer and chain.names[0] in chain.offer.takers - {*mesh.members.lost})
            }
            chain = self._chains.get(key, new)
            if chain.offer is None or name in chain.names:
                self._chains[key] = new
                return {}
            chain.names.append(name)
            chain.offer.takers.add(name)
            return {"ticket": chain.offer.ticket, "follow": chain.names[-2]}


def _mark_known(parts: list[packing.Part], request: Request) -> None:
    """Note in each part whether the joining worker has the same tensor."""
    known = {*request.known}
    outlines = {each.partition(":")[0] for each in known}
    for part in parts:
        may_be_known = part.role.rounding in ("exact", "difference") and packing.outline(part.tensor) in outlines
        if may_be_known and (fingerprint := packing.fingerprint(part.tensor)) in known:
            part.known_as = fingerprint


def _choose_form(parts: list[packing.Part], request: Request) -> packing.Form:
    sent = [part for part in parts if not part.known_as]
    speed = request.bytes_a_second
    if speed >= _FAST_BYTES_A_SECOND or sum(part.tensor.nbytes for part in sent) <= _EXACT_SECONDS * speed:
        return "exact"
    if request.layout:
        return "without weights"
    return "small" if any(part.role.rounding != "exact" for part in sent) else "exact"
