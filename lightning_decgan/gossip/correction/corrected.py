"""Connects gossip with the correction for sites (`correction.py`), which learns from its swaps.

Every run uses one of these exchanges, because a site may join at any time. While all workers have the same data, they
do just what their base classes do: read `exchange/rounds.py` and `exchange/asynchronous.py` for the mixing itself.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Container
from typing import Any, override

from torch import Tensor

from lightning_decgan.gossip.correction.correction import Correction, CorrectionOffer
from lightning_decgan.gossip.correction.ledger import Stamp
from lightning_decgan.gossip.exchange.asynchronous import AsynchronousExchange
from lightning_decgan.gossip.exchange.link import Head, Link
from lightning_decgan.gossip.exchange.report import Tally
from lightning_decgan.gossip.exchange.rounds import Exchange
from lightning_decgan.gossip.tensors.fragments import Buffer
from lightning_decgan.gossip.tensors.vector import Targets
from lightning_decgan.peers.protocols.swaps import Arrived


class _Correcting(Exchange, ABC):
    """An exchange whose messages also carry what the correction needs. On shared data they carry no more.

    Args:
        correction: this worker's correction, which starts from zero.
        *settings, **more: the arguments of the exchange.
    """

    def __init__(self, correction: Correction, *settings: Any, **more: Any) -> None:
        super().__init__(*settings, **more)
        self._correction = correction
        self._offers: dict[int, list[CorrectionOffer]] = {}  # those of the latest swaps, by neighbour, oldest first
        correction.follow(self._vector)

    @abstractmethod
    def _stakes(self, number: int) -> dict[Link, float]:
        """Return the links that an exchange begins with, each with the fraction of this worker's mass in its swap."""

    def _awaited(self) -> Container[int]:
        """Return the neighbours that have yet to answer a message of an earlier exchange."""
        return ()

    @override
    def begin_anew(self) -> None:
        super().begin_anew()
        self._offers = {}
        self._correction.begin_anew()

    @override
    def forget_old_weights(self) -> None:
        super().forget_old_weights()
        self._offers = {}
        self._correction.begin_anew()

    @override
    def _take_snapshot(self, number: int, has_snapshot: bool) -> None:
        began = time.thread_time()
        self._offers = {neighbor: offers for neighbor, offers in self._offers.items() if neighbor in self._awaited()}
        if self._correction.share:
            for link, stake in self._stakes(number).items():
                previous = self._offers.get(link.neighbor, [])[-1:]
                self._offers[link.neighbor] = [*previous, self._correction.offer(link, stake)]
        self.budget.spend(time.thread_time() - began)
        super()._take_snapshot(number, has_snapshot)

    @override
    def _post(self, link: Link, number: int, point: Buffer, head: Head, appendix: Tensor | None = None) -> None:
        for offer in self._offers.get(link.neighbor, ()):
            if not offer.is_posted:
                appendix = offer.post()
                head = head._replace(stamp=offer.stamp, appendix_bytes=0, damping=self._correction.damping.factor)
                if appendix is not None:
                    head = head._replace(appendix_bytes=len(appendix))
        super()._post(link, number, point, head, appendix)

    @override
    def _add(self, link: Link, arrived: Arrived, point: Buffer, weight: float, tally: Tally) -> bool:
        head = Head(*arrived.head)
        end = len(arrived.payload) - head.appendix_bytes
        increments = self._buffer_for_difference(tally)
        if not super()._add(link, Arrived(arrived.head, arrived.payload[:end]), point, weight, tally):
            return False
        tally.bytes_sent += link.sent.appendix_bytes
        for offer in self._offers.get(link.neighbor, ()):
            if offer.stamp == link.sent.stamp and head.stamp:
                self._correction.see_answer(offer, Stamp(*head.stamp), arrived.payload[end:], increments, weight)
                if link.sent.appendix_bytes and head.appendix_bytes:  # otherwise one end has stale weights
                    self._correction.damping.see_swap(tally.distances[-1], link.sent.norm, head.damping)
        return True

    @override
    def add_increments(self, targets: Targets | None = None, unless: Tensor | None = None) -> None:
        began = time.thread_time()
        self._correction.learn()
        self.budget.spend(time.thread_time() - began)
        super().add_increments(targets, unless)


class CorrectedExchange(_Correcting, AsynchronousExchange):
    """The exchange of an asynchronous run."""

    @override
    def _stakes(self, number: int) -> dict[Link, float]:
        # The distance of stale weights says nothing about the data.
        may_learn = not (self._head.is_stale or self._weighting().is_untimed)
        links = self._partners(number)
        if not may_learn:
            return dict.fromkeys(links, 0.0)
        return {link: self._planned[link.neighbor] / self._mass for link in links}

    @override
    def _awaited(self) -> Container[int]:
        return self._open


class CorrectedRounds(_Correcting):
    """The exchange of a run with rounds. The correction learns from the first round, and is saved with the links."""

    _last_state: dict[str, Any] | None = None  # the correction's, for checkpoints after the training

    @override
    def _stakes(self, number: int) -> dict[Link, float]:
        links = [*self._partners(number * self.rounds)]
        return {link: 1 / len(links) for link in links}

    @override
    def close(self) -> None:
        self._last_state = self._last_state or self._correction.state_dict()
        super().close()

    @override
    def state_dict(self) -> dict[str, Any]:
        correction = self._last_state or self._correction.state_dict()
        state = super().state_dict()
        if correction:
            state["correction"] = correction
        return state

    @override
    def load_state_dict(self, state: dict[str, Any]) -> str:
        mismatch = super().load_state_dict(state)
        if "correction" in state and not mismatch:
            self._correction.load_state_dict(state["correction"])
        return mismatch
