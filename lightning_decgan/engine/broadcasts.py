"""Keeps the buffers that training changes equal on all workers, by sending those of rank 0, as DDP does.

DDP broadcasts before every forward pass, which would add the line's delay to each step. Here the first worker sends its
changed buffers after every 16th step, more often at the start, and more rarely if they are large. Only a worker that
changes them too waits for that message. Before a mean, all buffers are made equal.

Left out are what gossips, the statistics of normalization layers, and moving averages of the weights, which follow
those. So is what stays at its site, or is declared each worker's own.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Mapping

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module

from lightning_decgan.gossip.exchange.drift import FAR
from lightning_decgan.gossip.model.inventory import find_sources, statistics
from lightning_decgan.gossip.model.layout import Layout
from lightning_decgan.gossip.sharing.policy import without_rest_of_storage
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.protocols.collectives import Share, as_tensor
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.transport.link import Lane
from lightning_decgan.utils.checksum import checksums

_PERIOD_STEPS = 16
_BYTES_IN_A_STEP = 1 << 15  # on average, for one buffer; a larger one gets a longer period
_BULK_BYTES = 1 << 16  # a larger message is sent at low priority, so that it does not delay heartbeats
_TOPIC, _WHAT = "buffers", "a broadcast of buffers"

Buffers = dict[str, Tensor]


class Broadcasts:
    """One worker's part in these broadcasts. All members of a group must make the same calls.

    `left_out` holds the ids of further buffers that each worker keeps.

    Attributes:
        seconds: how long this worker has waited for the first.
    """

    def __init__(
        self,
        module: Module,
        peers: Peers,
        sites: Sites,
        layout: Layout,
        group: Group,
        roster: Roster,
        left_out: Collection[int],
    ) -> None:
        self._module, self._sites, self._layout, self._group, self._roster = module, sites, layout, group, roster
        self._mesh, self._world, self._collectives = peers.mesh, peers.world, peers.collectives
        self._left_out = left_out
        self.seconds = 0.0
        self._is_needed = False
        self._checksums: dict[str, str] = {}
        self._changes = Counter[str]()  # how often each buffer was found changed
        self._last_step = self._last_sent_step = self._oldest_step = 0

    def begin(self, steps: int) -> None:
        """Start to look for changes. Until then nothing is broadcast."""
        # A buffer that is still None counts too.
        registered = (id(each) for layer in self._module.modules() for each in layer._buffers.values())
        self._is_needed = not statistics(self._module).issuperset(registered)
        self._checksums = checksums(self._buffers())
        self._last_step, self._last_sent_step = steps, 0

    def after_step(self, step: int, may_wait: bool) -> None:
        """Send or load the buffers that are due after this step. With `may_wait`, all workers train every step."""
        before, self._last_step = self._last_step, step
        if not self._is_needed or not _is_due(before, step, _PERIOD_STEPS):
            return
        due = {name: each for name, each in self._buffers().items() if _is_due(before, step, _period_of(each))}
        received: Buffers = {}
        if self._group.is_leader:
            changed = self._find_changed(due)
            if self._source == self._mesh.worker:
                self._send(step, changed)
                received = changed
            else:
                # A worker that changes nothing waits only for the last message, which has long arrived.
                received = self._receive(step if changed or not may_wait else self._last_sent_step, step, may_wait)
        self._last_sent_step = step
        self._load(self._group.share(_WHAT, received))

    def drop_older(self, step: int) -> None:
        """Ignore the messages up to this step that have yet to arrive, because hooks may set the buffers anew."""
        self._oldest_step = step + 1

    def has_news(self) -> bool:
        """Whether this worker is the source, and the training has changed buffers that it sends."""
        return self._is_needed and self._source == self._mesh.worker and bool(self._find_changed(self._buffers()))

    def make_equal(self) -> None:
        """Give all workers the same buffers. All must call this."""
        changed = self._find_changed(self._buffers()) if self._source == self._mesh.worker else {}
        shares = self._collectives.gather(_WHAT, Share(body=as_tensor(_packed(changed)))).values()
        bodies = [share.body.numpy() for share in shares if len(share.body)]
        if bodies:
            self._load(unpack(bodies[0]))

    @property
    def _source(self) -> int:
        """The first worker that trains every step."""
        workers = self._world.workers
        return next((worker for worker in workers if worker not in self._roster.skipping), workers[0])

    def _buffers(self) -> Buffers:
        """Return the buffers that must agree, and that nothing else keeps equal."""
        left_out = statistics(self._module).union(self._left_out)
        for codebook in self._layout.codebooks.values():
            left_out.update(map(id, codebook.layer.buffers()))
        named = self._module.named_buffers()
        return {name: each for name, each in named if id(each) not in left_out and each.layout == torch.strided}

    def _find_changed(self, buffers: Buffers) -> Buffers:
        """Return those of these buffers that the training has ever changed, and that may be sent."""
        for name, now in checksums(buffers).items():
            if now != self._checksums.get(name):
                self._checksums[name] = now
                self._changes[name] += 1
        changed = {name: buffer for name, buffer in buffers.items() if self._changes[name]}
        if not changed:
            return {}
        gossiped, sharing = self._layout.tensors(), self._sites.sharing(self._module)
        matrices = {name: each for name, each in changed.items() if each.is_floating_point() and each.ndim > 1}
        averages = find_sources(matrices, gossiped, within=FAR)
        changed = {name: each for name, each in changed.items() if name not in gossiped and name not in averages}
        return {name: buffer for name, buffer in changed.items() if sharing.allows(name, buffer)}

    def _send(self, step: int, buffers: Buffers) -> None:
        body = _packed(buffers)
        lane = Lane.BULK if len(body) > _BULK_BYTES else Lane.CONTROL
        for worker in {*self._roster.leaders.values()} - {self._mesh.worker}:
            self._mesh.send(worker, _TOPIC, [self._mesh.session, step], body, lane)

    def _receive(self, awaited_step: int, step: int, may_wait: bool) -> Buffers:
        """Return the buffers of the messages up to `awaited_step`."""
        mesh, inbox, source = self._mesh, self._mesh.inbox[_TOPIC], self._source
        awaited, began = [mesh.session, awaited_step], time.perf_counter()

        def is_done_waiting() -> bool:
            if source not in mesh.view.workers or any(message.head >= awaited for message in inbox):
                return True
            # Without common rounds, the source may have counted other steps, or may pause the training.
            is_hopeless = source in self._collectives.awaited or time.perf_counter() - began > mesh.members.timeout
            return is_hopeless and self._sites.plan.shares_progress

        if may_wait and awaited_step:
            mesh.wait(is_done_waiting, lambda: [source], f"in {_WHAT}")
            self.seconds += time.perf_counter() - began
        received: Buffers = {}
        while inbox and inbox[0].head <= awaited:
            message = inbox.popleft()
            session, sent_step = message.head
            is_current = session == mesh.session and sent_step >= self._oldest_step
            for name, value in (unpack(message.body) if is_current and len(message.body) else {}).items():
                would_set_back = sent_step < step and value.numel() == 1 and self._changes[name]
                if not would_set_back:
                    received[name] = value
        return received

    @torch.no_grad()
    def _load(self, received: Mapping[str, Tensor]) -> None:
        buffers, sharing = self._buffers() if received else {}, self._sites.sharing(self._module)
        loaded = {}
        for name, value in received.items():
            if name in buffers and buffers[name].shape == value.shape and sharing.allows(name, buffers[name]):
                buffers[name].data.copy_(value)  # a backward pass may still need the buffer
                loaded[name] = buffers[name]
        self._checksums |= checksums(loaded)


def _packed(buffers: Buffers) -> np.ndarray:
    plain = {name: without_rest_of_storage(buffer.detach()) for name, buffer in buffers.items()}
    return pack(plain) if plain else np.empty(0, np.uint8)


def _period_of(buffer: Tensor) -> int:
    """Return the steps between two broadcasts of a buffer, which are a power of two."""
    return max(_PERIOD_STEPS, 1 << (buffer.nbytes // _BYTES_IN_A_STEP).bit_length())


def _is_due(before: int, step: int, period: int) -> bool:
    """Whether the steps after `before` up to `step` include a multiple of the period, or a power of two."""
    return step // period > before // period or step.bit_length() > before.bit_length()
