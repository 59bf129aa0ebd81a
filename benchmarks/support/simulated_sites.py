"""Sites in one thread, with the package's own exchange, codec, correction and factor on the learning rates.

Only the network is imitated. In each step a site swaps one message, which takes effect a step later. Its size is what
the package chooses for a large model on a GPU.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from threading import Event
from typing import Any

from torch import Tensor
from torch.nn import Module

from lightning_decgan.gossip import FlatVector, Neighborhood
from lightning_decgan.gossip.compression import Auto, auto
from lightning_decgan.gossip.compression.line import Line, Size, choose, choose_streamed
from lightning_decgan.gossip.correction.corrected import CorrectedExchange
from lightning_decgan.gossip.correction.correction import Correction
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.optimizers.lr_scale import Setting
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks
from lightning_decgan.gossip.workers.weighting import Weighting
from lightning_decgan.peers.protocols.swaps import Arrived
from lightning_decgan.topology import build_topology
from lightning_decgan.utils.temporary import changed

_PAYLOAD_PART = 0.95  # of a line's bytes; the rest are headers and acknowledgements
_LARGE_BLOCKS = 100_000  # a model this large is not affected by the least size of a message
_CORRECTED_PART = (BLOCK + 16) / (BLOCK + 16 + 16)  # with the correction, each block is followed by one more number


def message(bits: float) -> tuple[float, int]:
    """Return the part of the model that a real run sends in a step, and its bits a number.

    The line carries `bits` for each weight and step. A real run leaves some of it free, and a message holds at most
    half of the model unless nearly all of it fits.

    Example:
        >>> [(round(part, 3), bits) for part, bits in map(message, (0.15, 1.0, 3.0))]
        [(0.129, 1), (0.442, 2), (1.0, 2)]
    """
    room_bytes = Line(_PAYLOAD_PART * bits * BLOCK * _LARGE_BLOCKS / 8, latency_seconds=0, step_seconds=1).room_bytes
    size = choose_streamed(room_bytes, _LARGE_BLOCKS, _LARGE_BLOCKS, 32) or choose(room_bytes, _LARGE_BLOCKS, 32)
    return size.blocks / _LARGE_BLOCKS, size.bits


class _Mail:
    """What `peers.Swaps` is between processes. Messages arrive only while `is_delivered`."""

    def __init__(self, worker: int, boxes: dict[tuple[int, int], deque[Arrived]]) -> None:
        self._worker, self._boxes = worker, boxes
        self.is_delivered = False
        self._sent = Event()
        self._sent.set()

    def waiting(self) -> list[int]:
        return []  # both ends begin a swap in the same step

    def post(self, neighbor: int, head: Any, payload: Tensor) -> Event:
        self._boxes[self._worker, neighbor].append(Arrived(head, payload.clone()))
        return self._sent

    def wait_for_any(self, neighbors: list[int], is_hurried: object) -> list[int]:
        return neighbors if self.is_delivered else []

    def take(self, neighbor: int) -> Arrived:
        return self._boxes[neighbor, self._worker].popleft()

    def measure(self, neighbor: int) -> None:
        return None

    def is_local(self, neighbor: int) -> bool:
        return False

    def resign(self, reason: str) -> None:
        raise FloatingPointError(reason)


class Site:
    """The parts of a `Node` that do arithmetic."""

    def __init__(
        self,
        worker: int,
        sites: int,
        module: Module,
        optimizers: Any,
        boxes: Any,
        lr_scale: Setting,
        slow_momentum: bool,
    ) -> None:
        def offset(parameter: Tensor) -> Tensor | None:
            offsets = (each.anchor_offset(parameter) for each in optimizers if hasattr(each, "anchor_offset"))
            return next((each for each in offsets if each is not None), None)

        self.vector = FlatVector((each for each in module.named_parameters() if each[1].requires_grad), offset)
        self.correction, self._mail, origin = Correction(), _Mail(worker, boxes), Origin()
        self.hooks = Optimizers(
            module,
            optimizers.copy,
            lr_scale,
            slow_momentum=slow_momentum,
            damping=self.correction.damping,
            before_update=self.correction.apply,
            before_clipping=self.correction.lend,
        )
        self.vector.copies = self.hooks.copies
        origin.take(self.vector)
        around = Neighborhood(worker, build_topology("one_peer_exponential", sites))
        settings = self.vector, around, self._mail, 1, Auto(), None, 0, None, origin
        self._exchange = CorrectedExchange(self.correction, Weighting, around, *settings, momentum=self.hooks.momentum)

    def exchange(self, is_sending: bool) -> None:
        """Send the next message, or add the answer to the last one."""
        self._mail.is_delivered = not is_sending
        self._exchange.plan(is_due=is_sending)
        self._exchange.prepare(0, has_snapshot=is_sending)
        self._exchange.run(0, 0)
        if not is_sending:
            self._exchange.add_increments()


@contextmanager
def gossiping(
    modules: Sequence[Module],
    optimizers: Sequence[Any],
    bits: float,
    is_corrected: bool,
    lr_scale: Setting = None,
    slow_momentum: bool = False,
) -> Iterator[Any]:
    """Yield the function to call after each step of all sites; a line carries `bits` a weight and step.

    The function returns the factor to which the sites have lowered their learning rates.
    """
    count, boxes = len(modules), defaultdict[Any, Any](deque)
    sites = [
        Site(worker, count, modules[worker], optimizers[worker], boxes, lr_scale, slow_momentum)
        for worker in range(count)
    ]

    @changed(auto, choose=lambda *_, **__: size)
    def gossip() -> float:
        for site in sites:
            site.correction.end_batch(is_corrected / count, range(count))
            site.exchange(is_sending=False)
        for site in sites:
            site.exchange(is_sending=True)
            hooks = site.hooks
            hooks.momentum.end_batch()
            hooks.begin_batch(replace(hooks.step, number=hooks.step.number + 1, common_shares=hooks.common_shares()))
        return sites[0].correction.damping.factor

    part, number_bits = message(_CORRECTED_PART * bits)
    size = Size(round(part * Blocks(sites[0].vector).count), number_bits)
    swap_steps = max(math.log2(count), 1) / part  # a site's links take turns
    with ExitStack() as stack:
        for site in sites:
            stack.callback(site.hooks.close)
            site.hooks.begin_batch(Step(workers=count, swap_steps=swap_steps, has_sites=is_corrected))
        yield gossip if count > 1 else lambda: 1.0
