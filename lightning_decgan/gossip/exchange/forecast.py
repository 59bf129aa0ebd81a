"""On a slow line, sends the weights that a worker will soon have instead of those that it has now.

A slow line swaps each weight only once in many steps. Two neighbours that agree right after a swap part again at once,
because their momenta differ. So each sends its weights as momentum will have moved them halfway to the link's next swap
of the same weights. The two then agree in the middle of that time, and what a gradient teaches reaches the others
before it has taken full effect at home. Both ends still add opposite amounts, so the workers' mean does not move.

A swap undoes a part of the predicted move in advance. If a worker's swaps together undid more than the whole move, its
gradients would push it uphill. So a forecast never reaches beyond the next swap of those weights on any link.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from weakref import WeakKeyDictionary

from lightning_decgan.gossip.exchange.link import Link
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.tensors.fragments import Fragments, Span


class Forecast:
    """Measures how often each link swaps a weight, and takes snapshots that look ahead accordingly."""

    def __init__(self, momentum: Momentum) -> None:
        self._momentum = momentum
        self._last_batches = WeakKeyDictionary[Link, int]()  # when each link's last snapshot was taken
        self._rates = WeakKeyDictionary[Link, float]()  # the fraction of the model that each link carries in a step

    def take(self, snapshot: Fragments, links: Iterable[Link]) -> None:
        """Fill the snapshot with the next fragment of each link. A message of the whole model is no forecast."""
        now, all_blocks = self._momentum.batches, snapshot.blocks.count
        spans = {link: link.next_span for link in links}
        for link, span in spans.items():
            interval_steps = max(now - self._last_batches.get(link, now), 1)
            self._last_batches[link] = now
            self._rates[link] = span.blocks / max(all_blocks, 1) / interval_steps
        horizons: dict[Span, float] = {
            span: 1 / max(2 * self._rates[link], sum(self._rates.values()))
            for link, span in spans.items()
            if 0 < span.blocks < all_blocks and self._momentum.has_steps
        }
        changes = {span: partial(self._momentum.advance, steps) for span, steps in horizons.items()}
        snapshot.take(spans.values(), changes)
