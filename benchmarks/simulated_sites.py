"""Sites in one thread, with the package's own exchange, codec, correction and factor on the learning rates.

Only the network is imitated. In each step a site swaps one message of a fixed size, which takes effect a step later.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from threading import Event
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.gossip import FlatVector, Neighborhood
from lightning_decgan.gossip.compression import Auto, auto
from lightning_decgan.gossip.compression.line import Line, Size
from lightning_decgan.gossip.exchange.corrected import CorrectedExchange
from lightning_decgan.gossip.exchange.correction import Correction
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.optimizers.lr_scale import LearningRateScale, Setting
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.run.pace import Weighting
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks
from lightning_decgan.peers.protocols.swaps import Arrived
from lightning_decgan.topology import build_topology
from lightning_decgan.utils.temporary import changed

BLOCK_BITS = BLOCK + 16 + 16
"""A block at one bit a number, with its quantization step and the number for the correction."""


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
        self, worker: int, sites: int, module: Module, optimizers: Sequence[Optimizer], boxes: Any, momentum: Momentum
    ) -> None:
        def offset(parameter: Tensor) -> Tensor | None:
            offsets = (each.anchor_offset(parameter) for each in optimizers if hasattr(each, "anchor_offset"))
            return next((each for each in offsets if each is not None), None)

        self.vector = FlatVector((each for each in module.named_parameters() if each[1].requires_grad), offset)
        self.correction, self._mail, origin = Correction(), _Mail(worker, boxes), Origin()
        origin.take(self.vector)
        around = Neighborhood(worker, build_topology("one_peer_exponential", sites))
        settings = self.vector, around, self._mail, 1, Auto(), None, 0, None, origin
        self._exchange = CorrectedExchange(self.correction, Weighting, around, *settings, momentum=momentum)

    def free_links_to(self, workers: Container[int]) -> None:
        """Tell the codecs of the links to these workers that their line has no limit."""
        for neighbor, link in self._exchange._links.items():
            if neighbor in workers:
                link.auto.follow(Line(math.inf, latency_seconds=0.0, step_seconds=1.0))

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
    modules: Sequence[Module], optimizers: Sequence[Any], bits: float, is_corrected: bool, lr_scale: Setting = None
) -> Iterator[Any]:
    """Yield the function to call after each step of all sites; a site sends at most `bits` a weight and step."""
    count, boxes = len(modules), defaultdict[Any, Any](deque)
    scale = LearningRateScale(lr_scale)
    scale.steps = 0
    all_hooks = [Optimizers(module, own.copy, scale) for module, own in zip(modules, optimizers, strict=True)]
    sites = [
        Site(worker, count, modules[worker], hooks.given, boxes, hooks.momentum)
        for worker, hooks in enumerate(all_hooks)
    ]

    @changed(auto, choose=lambda *_, **__: Size(blocks, 1))
    def gossip() -> None:
        for site in sites:
            site.correction.end_batch(is_corrected / count, range(count))
            site.exchange(is_sending=False)
        for site, hooks in zip(sites, all_hooks, strict=True):
            site.exchange(is_sending=True)
            hooks.momentum.end_batch()
        scale.steps += 1

    vector = sites[0].vector
    blocks = min(int(bits * sum(map(Tensor.numel, vector.tensors)) / BLOCK_BITS), Blocks(vector).count)
    with ExitStack() as stack:
        for site, hooks in zip(sites, all_hooks, strict=True):
            stack.callback(hooks.close)
            hooks.is_training, hooks.scale.workers, hooks.before_update = True, count, site.correction.apply
        yield gossip if count > 1 else lambda: None
