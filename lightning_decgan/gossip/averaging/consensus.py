"""The consensus model: the average of all workers, and which workers count in it for each tensor."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import Module, Parameter

from lightning_decgan.gossip.averaging.quantized import QuantizedAverage, References
from lightning_decgan.gossip.averaging.stored_mean import StoredMean
from lightning_decgan.gossip.averaging.weighing import Lag, Report, Weighing
from lightning_decgan.gossip.averaging.zeros import common_zeros, describe_zeros
from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.model.inventory import Inventory, is_mask_or_spectral_vector
from lightning_decgan.launch.activity import Activity
from lightning_decgan.malloc import release_freed_memory
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.protocols.all_reduce import Weights, squared_norm
from lightning_decgan.peers.protocols.averages import average
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.utils.checksum import checksum
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

WORTH_ASKING_BYTES = 1 << 20
"""Below this size, tensors are averaged even if all workers have the same values."""

_STRIDE = 7  # a tensor's distance from its mean is estimated from every 7th element
_LONG_SECONDS = 2.5  # a line is slow if the exact numbers of one worker take longer than this
_GRACE_SECONDS = 60.0  # the longest break of such a line that a mean survives


class BufferBroadcasts(Protocol):
    """Sends all workers the buffers that must agree, and whose mean would be of no use, such as a queue."""

    def has_news(self) -> bool:
        """Whether this worker has any to send."""

    def make_equal(self) -> None:
        """Send them. All workers must call this."""


class Consensus(StoredMean):
    """Computes the average of the workers' parameters and floating-point buffers.

    The workers first compare their reports in one collective. From those all derive the same weights for each tensor,
    and then average all tensors together.

    Integer buffers are not averaged, and neither are buffers whose shapes differ between workers. A parameter that
    does not gossip, such as a moving average, comes from the workers that have updated it with the least `Lag`, and the
    others keep that result. So does a buffer, except that workers count without having updated it, unless only the
    first has. A worker whose trained parameters are not finite is left out.

    A group first averages what differs between its members. Its leader then sends for all, and passes the result on.
    So a mean crosses each line once.

    Args:
        modules: returns the model, followed by the moving averages of it that callbacks swap in.
        kept_buffers: gets these modules, and returns the ids of the buffers that must not be sent.
        broadcasts: makes buffers equal before they are averaged.

    Attributes:
        distance: `sqrt(mean_i |x_i - x_mean|^2)` over parameters when the average was last taken, or `None`.
        relative_distance: the same divided by `|x_mean|`, or `None`.
        is_for_good: whether the worker has no more use for its own weights, as the training ends. On a slow line the
            average then replaces them in `settle`, which saves a copy of the model.
    """

    def __init__(
        self,
        modules: Callable[[], list[Module]],
        kept_buffers: Callable[..., Collection[int]] = lambda *_: (),
        broadcasts: BufferBroadcasts | None = None,
    ) -> None:
        super().__init__(Inventory(modules, kept_buffers))
        self.distance: float | None = None
        self.relative_distance: float | None = None
        self.is_for_good = False
        self._broadcasts = broadcasts

    # In inference mode the averages could not be written to outside of Lightning's evaluation.
    @torch.inference_mode(False)
    @torch.no_grad()
    def take(
        self,
        collectives: Collectives,
        mass: float = 1.0,
        lag: Lag = Lag.NONE,
        bytes_a_second: float = math.inf,
        references: References | None = None,
        group: Group | None = None,
        pending: Mapping[str, Tensor] | None = None,
    ) -> bool:
        """Compute the average without applying it. All workers must call this, and then `settle`.

        Args:
            collectives: the collective operations among all workers.
            mass: this worker's weight in the average.
            lag: how many steps this worker has missed.
            bytes_a_second: the bandwidth of its line.
            references: allows a rounded mean if any worker's line is slow; see `quantized.py`.
            group: this worker's group, if it has one.
            pending: increments that count as a part of this worker's parameters, by the names of these.

        Returns:
            Whether the average is new. If no worker's model has changed since the last one, that is kept.
        """
        tensors = self.inventory.tensors()
        is_finite = all(map(_is_finite, filter(self.inventory.is_trained, tensors.values())))
        own_report = Report(
            {}, mass, lag, bytes_a_second=bytes_a_second, may_round=references is not None, is_finite=is_finite
        )
        group = group or Group(collectives)
        if group.size > 1 and not collectives.is_alone:
            own_report = own_report._replace(group=group.workers)
        if group.is_leader and not collectives.is_alone:
            parameters = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, Parameter)}
            own_report = own_report._replace(zeros=describe_zeros(parameters))
        has_news = self._broadcasts is not None and not collectives.is_alone and self._broadcasts.has_news()
        left_out, reports = self._compare(tensors, collectives, own_report._replace(has_news=has_news))
        if self._broadcasts is not None and any(report.has_news for report in reports.values()):
            self._broadcasts.make_equal()
            left_out, reports = self._compare(tensors, collectives, own_report)
        last_means = {report.last_mean for report in reports.values()}
        if len(last_means) == 1 and None not in last_means and self._left_out is not None:
            return False
        self.forget()  # free the last average first, or two more copies of the model would be in memory
        live = {name: tensor for name, tensor in tensors.items() if name not in left_out}
        weighing = Weighing(reports, live, {name for name in live if is_mask_or_spectral_vector(name, tensors)})
        if group.workers not in weighing.groups.values():
            group = Group(collectives)
        of_group = weighing.means_within(group)
        increments = {name: each for name, each in (pending or {}).items() if name in live}
        own: dict[str, Tensor] = {}
        result = None
        with changed(collectives.mesh.members, grace_seconds=_grace_seconds(live, weighing.leaders)):
            if group.is_leader:
                has_followers = len(weighing.leaders) < len(reports)
                with collectives.only_among([*weighing.leaders]) if has_followers else nullcontext():
                    with _adding_weights(increments, live) as sums:
                        own, means = self._average(collectives, live | of_group | sums, weighing, references)
                    described = [report.zeros or {} for report in weighing.leaders.values()]
                    for name, mask in common_zeros(live, described, collectives).items():
                        means[name].masked_fill_(mask, 0)
                result = means, len(own) < len(live), self.distance, self.relative_distance
            means, is_rounded, self.distance, self.relative_distance = group.share("a mean", result)
        self._replaces_own = self.is_for_good and is_rounded
        for name in own.keys() & {*of_group, *increments}:  # other values have stood in for these
            own[name].copy_(live[name])
        for name, weights in weighing.local.items():
            if weights.get(collectives.mesh.worker) == 0:
                live[name].copy_(means[name])
                own.pop(name, None)
        self._store(live, own, means, left_out)
        return True

    def _average(
        self, collectives: Collectives, live: dict[str, Tensor], weighing: Weighing, references: References | None
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return copies of the tensors whose mean is exact, and the means of all. Set the distances."""
        reports, weights, gossiped = weighing.leaders, weighing.of_leaders, live.keys() - weighing.local.keys()
        bytes_a_second = min(report.bytes_a_second for report in reports.values())
        exact_bytes = sum(tensor.nbytes for tensor in live.values())
        is_slow = exact_bytes > _LONG_SECONDS * bytes_a_second and not collectives.is_alone
        if is_slow:
            release_freed_memory()  # a worker's memory is at its peak during a mean
        quantized = QuantizedAverage(collectives, live, weights, gossiped)
        may_round = all(report.may_round and report.is_finite for report in reports.values())
        if is_slow and may_round and references is not None:
            quantized.plan(references, self.is_for_good)
        # The distance is measured on the parameters in which all workers have a weight. They must come first.
        rest = [name for name in live if name not in quantized.means]
        counted = {name for name in rest if isinstance(live[name], Parameter) and _all_count(weights[name])}
        rest.sort(key=lambda name: name not in counted)
        total_bytes = sum(live[name].nbytes for name in rest) + quantized.size_bytes
        what = "averaging the models of all workers"
        is_long = is_slow and total_bytes > _LONG_SECONDS * bytes_a_second
        is_speaker = collectives.mesh.is_speaker
        if is_long and is_speaker:
            _log.info("%s: %.1f MB, about %.0f s", what, total_bytes / 1e6, total_bytes / bytes_a_second)
        with Activity(what, total_bytes, is_shown=is_speaker):
            quantized.send(bytes_a_second)
            tensors, their_weights = [live[name] for name in rest], [weights[name] for name in rest]
            exact = average(collectives, tensors, len(counted), their_weights, bytes_a_second)
        if is_long:
            collectives.gather_values("the end of a mean", None)  # the last piece may still be on its way to some
        if is_long and is_speaker:
            _log.info("%s: done", what)
        rounded_norms = (math.sqrt(squared_norm(mean)) for name, mean in quantized.means.items() if name in gossiped)
        distance, norm = math.hypot(quantized.distance, exact.distance), math.hypot(*rounded_norms, exact.norm)
        self.distance, self.relative_distance = distance, distance / norm if norm else 0.0
        return dict(zip(rest, exact.own, strict=True)), quantized.means | dict(zip(rest, exact.means, strict=True))

    def _compare(
        self, tensors: dict[str, Tensor], collectives: Collectives, report: Report
    ) -> tuple[dict[str, str], dict[int, Report]]:
        """Return the checksums of the tensors to leave out of the average, and all workers' reports.

        A large frozen network that is the same on all workers need not be sent, and a single worker's large model need
        not be copied. A buffer whose shape differs between workers cannot be averaged. This worker's `report` is
        completed here.
        """
        inventory, local = self.inventory, self.inventory.local()
        untrained = {name: each for name, each in tensors.items() if name in local or not inventory.is_trained(each)}
        own_summaries: dict[str, list[Any]] = {
            name: [[*tensor.shape], str(tensor.dtype), checksum(tensor)] for name, tensor in untrained.items()
        }
        # All workers leave out a buffer that one of them does not list.
        listed = {name: summary for name, summary in own_summaries.items() if name not in local}
        not_gossiped, updated = [*inventory.not_gossiped().keys() - local], [*inventory.updated().keys() - local]
        has_last_mean = self._means and not self.is_applied and self.is_recent()
        last_mean = digest_lines([*map(checksum, self._means)]) if has_last_mean else None
        report = report._replace(summaries=listed, not_gossiped=not_gossiped, updated=updated, last_mean=last_mean)
        gathered = collectives.gather_values("a comparison of buffers", report)
        listings = zip(gathered, map(Report._make, gathered.values()), strict=True)
        reports = {
            worker: each._replace(not_gossiped={*each.not_gossiped}, updated={*each.updated})
            for worker, each in listings
        }
        if len(reports) == 1 and sum(tensor.nbytes for tensor in tensors.values()) > WORTH_ASKING_BYTES:
            return {name: checksum(tensor) for name, tensor in tensors.items()}, reports
        summaries_by_worker = [each.summaries for each in reports.values()]
        common = (tensor for name, tensor in untrained.items() if all(name in each for each in summaries_by_worker))
        is_large = sum(tensor.nbytes for tensor in common) > WORTH_ASKING_BYTES
        left_out = {}
        for name, own_summary in own_summaries.items():
            shape, dtype, own_checksum = own_summary
            summaries = [by_name.get(name) for by_name in summaries_by_worker]
            is_same = all(summary == own_summary for summary in summaries)
            is_not_worth_sending = is_large and is_same and not is_mask_or_spectral_vector(name, tensors)
            is_buffer = not isinstance(tensors[name], Parameter)
            has_other_shapes = any(not summary or summary[:2] != [shape, dtype] for summary in summaries)
            if is_not_worth_sending or (is_buffer and has_other_shapes):
                left_out[name] = own_checksum
        return left_out, reports

    def distances(self) -> dict[str, float]:
        """Return how far each weight matrix was from its mean, relative to the larger of the two norms."""
        distances = {}
        for name, whole_own, whole_mean in zip(self._live, self._own, self._means, strict=True):
            own, mean = whole_own.reshape(-1)[::_STRIDE].cpu(), whole_mean.reshape(-1)[::_STRIDE]
            if whole_own.ndim > 1 and len(own) > 1 and (squared_distance := squared_norm(own - mean)) > 0:
                distances[name] = (squared_distance / max(squared_norm(own), squared_norm(mean))) ** 0.5
        return distances


@contextmanager
def _adding_weights(increments: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> Iterator[dict[str, Tensor]]:
    """Yield the sums of some weights and their increments. To save a copy, they take the memory of the increments."""
    for name, increment in increments.items():
        increment.add_(weights[name].to(increment.device))
    try:
        yield {name: Parameter(each, requires_grad=False) for name, each in increments.items()}
    finally:
        for name, increment in increments.items():
            increment.sub_(weights[name].to(increment.device))


def _grace_seconds(live: Mapping[str, Tensor], reports: Mapping[int, Report]) -> float:
    """Return how long a worker may be silent in any case during a mean.

    One machine may relay the numbers of all others, and their heartbeats then wait in its queue.
    """
    relayed_bytes = sum(tensor.nbytes for tensor in live.values()) * max(len(reports) - 1, 1)
    is_slow = relayed_bytes > _LONG_SECONDS * min(report.bytes_a_second for report in reports.values())
    return _GRACE_SECONDS if is_slow else 0.0


def _all_count(weights: Weights) -> bool:
    return weights is not None and all(weights.values())


def _is_finite(tensor: Tensor) -> bool:
    # The norm is a one-pass test, but it overflows for large values. `isfinite` decides those cases.
    return math.isfinite(squared_norm(tensor)) or bool(tensor.isfinite().all())
