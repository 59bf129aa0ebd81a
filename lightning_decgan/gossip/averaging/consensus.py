"""The consensus model: the average of all workers, which can temporarily replace a worker's own weights."""

from __future__ import annotations

import enum
import itertools
import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module, Parameter
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_decgan.gossip.averaging.quantized import QuantizedAverage, References, Weights
from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.model.inventory import Inventory, is_mask_or_spectral_vector
from lightning_decgan.gossip.tensors.views import as_real, memory_of
from lightning_decgan.malloc import release_freed_memory
from lightning_decgan.peers.protocols.averages import (
    MOST_PIECE_BYTES,
    WORTH_ASKING_BYTES,
    average,
    copy_from_first,
    squared_norm,
)
from lightning_decgan.peers.protocols.checksum import checksum
from lightning_decgan.peers.protocols.collectives import Collectives
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_STRIDE = 7  # a tensor's distance from its mean is estimated from every 7th element
_LONG_SECONDS = 2.5  # a line is slow if the exact numbers of one worker take longer than this
_PIECE_SECONDS, _LEAST_PIECE_BYTES = 1.5, 1 << 16  # the size of one collective on such a line
_GRACE_SECONDS = 60.0  # the longest break of such a line that a mean survives


class Lag(enum.IntEnum):
    """How many updates a worker's tensors that do not gossip, such as a moving average, have missed."""

    NONE = 0
    #: It has skipped steps since the last mean, but trains every step now.
    PAST = 1
    #: It skips steps all the time.
    STEADY = 2
    STALE = 3


class _Report(NamedTuple):
    """What a worker tells the others before a mean.

    Attributes:
        summaries: the shape, dtype and checksum of each untrained tensor that it may send.
        not_gossiped: the names of the tensors that it may send and that do not gossip.
        updated: those of them that it has `Inventory.updated`.
        last_mean: a checksum of its last mean, or None if its model has changed since then.
    """

    summaries: dict[str, list[Any]]
    mass: float = 1.0
    lag: int = Lag.NONE
    not_gossiped: Collection[str] = ()
    updated: Collection[str] = ()
    last_mean: str | None = None
    bytes_a_second: float = math.inf
    may_round: bool = False


class Consensus:
    """The average of the workers' parameters and floating-point buffers.

    Integer buffers are not averaged, and neither are buffers whose shapes differ between workers. A parameter that
    does not gossip, such as a moving average, comes from the workers that have updated it with the least `Lag`, and the
    others keep that result. So does a buffer, except that workers count without having updated it, unless only the
    first has.

    Args:
        modules: returns the model, followed by the moving averages of it that callbacks swap in.
        kept_buffers: gets these modules, and returns the ids of the buffers that must not be sent.

    Attributes:
        distance: `sqrt(mean_i |x_i - x_mean|^2)` over parameters when the average was last taken, or `None`.
        relative_distance: the same divided by `|x_mean|`, or `None`.
        inventory: says what each of the modules' tensors is.
        is_applied: whether the model holds the average now.
        is_for_good: whether the worker has no more use for its own weights, as the training ends. On a slow line the
            average then replaces them in `settle`, which saves a copy of the model.
    """

    def __init__(
        self, modules: Callable[[], list[Module]], kept_buffers: Callable[..., Collection[int]] = lambda *_: ()
    ) -> None:
        self.inventory = Inventory(modules, kept_buffers)
        self.distance: float | None = None
        self.relative_distance: float | None = None
        self.is_for_good = False
        self.forget()

    def forget(self) -> None:
        """Discard the last average. Call this before the model changes."""
        self.is_applied = False
        self._left_out: dict[str, str] | None = None  # the checksums of tensors that need not or cannot be averaged
        self._live: dict[str, Tensor] = {}  # the other tensors of the model
        self._own: list[Tensor] = []  # this worker's values of them, from when the average was taken
        self._means: list[Tensor] = []
        self._replaces_own = False  # whether `settle` has yet to do so

    @property
    def trained(self) -> set[int]:
        """See `Inventory.trained`."""
        return self.inventory.trained

    @trained.setter
    def trained(self, ids: set[int]) -> None:
        self.inventory.trained = ids

    @property
    def gossiped(self) -> set[int]:
        """See `Inventory.gossiped`."""
        return self.inventory.gossiped

    @gossiped.setter
    def gossiped(self, ids: set[int]) -> None:
        self.inventory.gossiped = ids

    def watch(self) -> None:
        """See `Inventory.watch`."""
        self.inventory.watch()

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
    ) -> bool:
        """Compute the average without applying it. All workers must call this, and then `settle`.

        Args:
            collectives: the collective operations among all workers.
            mass: this worker's weight in the average.
            lag: how many steps this worker has missed.
            bytes_a_second: the bandwidth of its line.
            references: allows a rounded mean if any worker's line is slow; see `quantized.py`.

        Returns:
            Whether the average is new. If no worker's model has changed since the last one, that is kept.
        """
        tensors = self.inventory.tensors()
        own_report = _Report({}, mass, lag, bytes_a_second=bytes_a_second, may_round=references is not None)
        left_out, reports = self._compare(tensors, collectives, own_report)
        last_means = {report.last_mean for report in reports.values()}
        if len(last_means) == 1 and None not in last_means and self._left_out is not None:
            return False
        self.forget()  # free the last average first, or two more copies of the model would be in memory
        live = {name: tensor for name, tensor in tensors.items() if name not in left_out}
        # A worker that has missed steps may not know yet that a tensor has begun to gossip.
        gossiped = {name for name in live if any(name not in report.not_gossiped for report in reports.values())}
        masses = {worker: report.mass for worker, report in reports.items()}
        weights = {name: masses if name in gossiped else _weigh_local(name, live[name], reports) for name in live}
        # Averaging different pruning masks would prune less, and the vectors of a spectral norm may have either sign.
        # So these tensors are copied from the first worker.
        from_first = {name: _copy(each) for name, each in live.items() if is_mask_or_spectral_vector(name, tensors)}
        if from_first:
            copy_from_first(collectives, [*from_first.values()])
        references = references if all(report.may_round for report in reports.values()) else None
        slowest = min(report.bytes_a_second for report in reports.values())
        own, means = self._average(collectives, live, gossiped, weights, slowest, references)
        means |= from_first
        self._replaces_own = self.is_for_good and len(own) < len(live)
        for name, tensor in live.items():
            if weights[name].get(collectives.mesh.worker) == 0:
                tensor.copy_(means[name])
                own.pop(name, None)
            if name not in own:
                own[name] = tensor.detach() if self._replaces_own else _copy(tensor)
        self._left_out, self._live = left_out, live
        self._own, self._means = [own[name] for name in live], [means[name] for name in live]
        return True

    def settle(self) -> None:
        """Finish an average, after the caller has compared it with this worker's values or corrected it."""
        if self._replaces_own:
            self._own, self._replaces_own = self._means, False
            self._fill(self._means)
        self.inventory.watch()

    def _average(
        self,
        collectives: Collectives,
        live: dict[str, Tensor],
        gossiped: Collection[str],
        weights: Mapping[str, Weights],
        bytes_a_second: float,
        references: References | None,
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return copies of the tensors whose mean is exact, and the means of all. Set the distances."""
        exact_bytes = sum(tensor.nbytes for tensor in live.values())
        is_slow = exact_bytes > _LONG_SECONDS * bytes_a_second and not collectives.is_alone
        piece_bytes = MOST_PIECE_BYTES
        if is_slow:
            release_freed_memory()  # a worker's memory is at its peak during a mean
            piece_bytes = int(min(max(_PIECE_SECONDS * bytes_a_second, _LEAST_PIECE_BYTES), MOST_PIECE_BYTES))
        quantized = QuantizedAverage(collectives, live, weights, gossiped)
        own, means = dict[str, Tensor](), quantized.means
        # One machine may relay the numbers of all others, and their heartbeats then wait in its queue.
        relayed_bytes = exact_bytes * (len(collectives.mesh.view.workers) - 1)
        needs_grace = is_slow or relayed_bytes > _LONG_SECONDS * bytes_a_second
        with changed(collectives.mesh.members, grace_seconds=_GRACE_SECONDS if needs_grace else 0.0):
            if is_slow and references is not None:
                quantized.plan(references)
            total_bytes = exact_bytes - sum(mean.nbytes for mean in means.values()) + quantized.size_bytes
            what = "averaging the models of all workers"
            is_long = is_slow and total_bytes > _LONG_SECONDS * bytes_a_second
            if is_long:
                _log.info("%s: %.1f MB, about %.0f s", what, total_bytes / 1e6, total_bytes / bytes_a_second)
            with collectives.metered(what, total_bytes):
                quantized.send(piece_bytes)
                distance = quantized.distance
                norm = math.sqrt(sum(squared_norm(means[name]) for name in means if name in gossiped))
                while rest := [name for name in live if name not in means]:  # tensors of the same weights go together
                    its_weights = weights[rest[0]]
                    names = [name for name in rest if weights[name] == its_weights]
                    counted = (
                        sum(isinstance(live[name], Parameter) for name in names) if all(its_weights.values()) else 0
                    )
                    weight = its_weights.get(collectives.mesh.worker, 1.0)
                    tensors = [live[name] for name in names]
                    exact = average(collectives, tensors, counted, self.inventory.is_trained, weight, piece_bytes)
                    own.update(zip(names, exact.own, strict=True))
                    means.update(zip(names, exact.means, strict=True))
                    distance, norm = math.hypot(distance, exact.distance), math.hypot(norm, exact.norm)
            if is_long:
                collectives.gather_values("the end of a mean", None)  # the last piece may still be on its way to some
                _log.info("%s: done", what)
        self.distance, self.relative_distance = distance, distance / norm if norm else 0.0
        return own, means

    @property
    def means(self) -> dict[Tensor, Tensor]:
        """The last average of each tensor that has one."""
        return dict(zip(self._live.values(), self._means, strict=True))

    def _compare(
        self, tensors: dict[str, Tensor], collectives: Collectives, report: _Report
    ) -> tuple[dict[str, str], dict[int, _Report]]:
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
        listings = zip(gathered, map(_Report._make, gathered.values()), strict=True)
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

    def apply(self) -> None:
        """Give the model the last average."""
        self._fill(self._means)
        self.is_applied = True

    def restore(self) -> None:
        """Put the worker's own values back into the model, except in tensors that user code changed after `apply`."""
        if self.is_applied:
            self._fill(self._own_values())
            self.is_applied = False

    def is_changed(self) -> bool:
        """Whether user code has changed this worker's parameters since `apply`.

        The check needs no communication, because such code is assumed to make the same change on every worker.
        """
        return any(isinstance(live, Parameter) and not _are_same(live, mean) for live, mean, _ in self._values())

    def follow(self) -> None:
        """Look up the model's tensors again after a move to another device; drop the average if it does not fit."""
        tensors = self.inventory.tensors()
        if all(name in tensors and tensors[name].shape == live.shape for name, live in self._live.items()):
            self._live = {name: tensors[name] for name in self._live}
        else:
            self.forget()

    def set_aside(self) -> AbstractContextManager[object]:
        """Return a context manager within which an average that the model does not hold is not `is_recent`."""
        return changed(self, _left_out=None)

    def own_values(self) -> AbstractContextManager[None]:
        """Return a context manager within which the model holds this worker's own values."""
        # After a fit the user may have loaded other weights, which are then the worker's own.
        return self._temporarily_holding(self._own_values() if self.is_applied and not self.is_changed() else [])

    def state_dict(self, module: Module) -> dict[str, Any]:
        """Return the module's state dict with the last average in place of this worker's values.

        Further training does not change the averaged tensors. The other tensors may share memory with the module.
        """
        values = module.state_dict()
        known = {memory_of(tensor) for tensor in self.inventory.tensors().values()}
        tensors = {name: value for name, value in values.items() if _is_dense(value)}
        if any(value.is_floating_point() and memory_of(value) not in known for value in tensors.values()):
            with self.averages():  # `state_dict()` derives new tensors from the weights, so load the averages first
                return tree_map_only(Tensor, lambda value: value.detach().clone(), module.state_dict())
        means = {}
        for live, mean, _ in self._values():
            if self.is_applied and not _are_same(live, mean):  # user code has changed it since `apply`
                means[memory_of(live)] = _copy(live)
            else:
                # All means share one storage, which torch.save would write as a whole. DLPack gives each its own.
                means[memory_of(live)] = torch.from_dlpack(mean)
        values.update({name: means.get(memory_of(value), value) for name, value in tensors.items()})
        return values  # the same dict object, because torch stores the versions of layers in an attribute of it

    def averages(self, content: Any = None) -> AbstractContextManager[None]:
        """Return a context manager within which the model holds the last average.

        It does nothing if `content` is given and contains none of the averaged tensors.
        """
        addresses = {tensor.data_ptr() for tensor in self._live.values()}
        tensors = (leaf for leaf in tree_leaves(content) if _is_dense(leaf))
        is_needed = content is None or any(tensor.data_ptr() in addresses for tensor in tensors)
        return self._temporarily_holding(self._means if is_needed and not self.is_applied else [])

    @contextmanager
    def _temporarily_holding(self, values: list[Tensor]) -> Iterator[None]:
        """Give the model these values within the block; an empty list changes nothing."""
        before = [*itertools.starmap(_copy_or_reuse, self._values())] if values else []
        self._fill(values)
        try:
            yield
        finally:
            self._fill(before)

    def _own_values(self) -> list[Tensor]:
        """Return this worker's own value of each tensor, or the current one if user code has changed the average."""
        return [own if _are_same(live, mean) else live for live, mean, own in self._values()]

    def _values(self) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Return triples of a tensor of the model, its average, and this worker's own value of it."""
        return zip(self._live.values(), self._means, self._own, strict=True)

    def is_recent(self) -> bool:
        """Whether the last average is still valid: the model holds it, or the values that it was computed from."""
        if self.is_applied or self._left_out is None:
            return self.is_applied
        tensors = self.inventory.tensors()
        return (
            tensors.keys() == self._live.keys() | self._left_out.keys()
            and all(tensors[name] is live for name, live in self._live.items())
            and all(_are_same(live, own) for live, _, own in self._values())
            and all(checksum(tensors[name]) == before for name, before in self._left_out.items())
        )

    @torch.no_grad()
    def _fill(self, values: list[Tensor]) -> None:
        pairs = [
            (live, value) for live, value in zip(self._live.values(), values, strict=False) if live.shape == value.shape
        ]
        if pairs:
            torch._foreach_copy_([live for live, _ in pairs], [value for _, value in pairs])


def _weigh_local(name: str, tensor: Tensor, reports: Mapping[int, _Report]) -> Weights:
    """Return each worker's weight in the mean of a tensor that does not gossip."""
    updating = [worker for worker, report in reports.items() if name in report.updated]
    if not updating or not (isinstance(tensor, Parameter) or updating == [min(reports)]):
        updating = [*reports]
    least_lag = min(reports[worker].lag for worker in updating)
    return {worker: float(worker in updating and report.lag == least_lag) for worker, report in reports.items()}


def _is_dense(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout == torch.strided


def _copy(tensor: Tensor) -> Tensor:
    return tensor.detach().to("cpu", copy=True)


def _copy_or_reuse(live: Tensor, *copies: Tensor) -> Tensor:
    """Return a copy of `live`. To save memory, reuse one of `copies` if it has the same values."""
    same = [copy for copy in copies if _are_same(live, copy)]
    return same[0] if same else _copy(live)


def _bits(tensor: Tensor) -> Tensor:
    """View a tensor's memory as integers."""
    real = as_real(tensor)
    return real.view({1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[real.itemsize])


def _are_same(live: Tensor, kept: Tensor) -> bool:
    """Whether a tensor of the model has the same bits as a copy in main memory, so that NaN equals NaN."""
    if live.is_cpu:
        return np.array_equal(_bits(live).numpy(), _bits(kept).numpy())  # four times as fast as torch.equal
    return torch.equal(_bits(live), _bits(kept).to(live.device))
