"""Keeps the members of a group (`peers/group.py`) at the same weights.

They have the same gradients (`gradients.py`), so their optimizers take the same steps. Only the leader gossips. It then
broadcasts the parts that gossip has changed, of the weights, of the optimizers' copies of them, and of the correction.
What gossips without an optimizer, such as a codebook, is the leader's, as under DDP it is that of rank 0.

A program can still part the members: by a step that only some take, by noise in its optimizer, or by resuming each from
its own state. So they compare a sample of their weights now and then, and take their mean if it differs.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.utils._pytree import tree_leaves

from lightning_decgan.engine.exchanges import Exchanges
from lightning_decgan.engine.gradients import Gradients
from lightning_decgan.gossip.exchange.gossiper import Change
from lightning_decgan.gossip.optimizers.optimizer_state import load_state
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.progress.freshness import Freshness
from lightning_decgan.gossip.tensors.spans import Span, Table, plan_for
from lightning_decgan.gossip.tensors.views import as_real, sample
from lightning_decgan.peers.group import NEXT_BATCH, Group
from lightning_decgan.utils.checksum import checksum

_log = logging.getLogger("lightning_decgan")

END_OF_STEP = "the end of a step"
"""The meeting of a group that follows its optimizers' steps."""

_COMPARED_STEPS = 16  # the weights are compared after this many steps, because reading them waits for a GPU
_SAMPLED = 32  # about this many numbers of each tensor are compared
_USUAL_REPAIRS = 8  # after this many, the log says that the program keeps parting the members


class Replicas:
    """One member's part in keeping its group's weights equal. All members must make the same calls.

    Attributes:
        scaler: the program's gradient scaler, if it is known. A member that has missed a step gets its state too.
    """

    def __init__(
        self, group: Group, gradients: Gradients, exchanges: Exchanges, optimizers: Optimizers, freshness: Freshness
    ) -> None:
        self._group = group
        self._gradients = gradients
        self._optimizers = optimizers
        self._freshness = freshness
        self._gossiper = exchanges.gossiper
        self._correction = exchanges.correction
        self._parameters = exchanges.layout.trained
        self._told_changes = 0  # the changes of the trained parameters that the other members know
        self.scaler: Any = None
        self._steps = 0
        self._repairs = 0
        self._were_apart = False
        self._has_shared_update = False  # in this batch

    def begin_anew(self) -> None:
        """Compare the members before the next batch, as they may have loaded different states."""
        self._steps = 0

    def compare(self) -> None:
        """Compare the members' weights if that is due, and make them equal. Call this after `broadcast`."""
        if self._group.size > 1 and (self._were_apart or self._steps % _COMPARED_STEPS == 0):
            digests = self._group.gather("a comparison of weights", self._digest())
            self._were_apart = len(set(digests)) > 1
            if self._were_apart:
                self._repair([True] * self._group.size, with_optimizers=not self._steps)

    def end_step[T](self, value: T) -> T:
        """Wait until all members have stepped, mend those that have missed a step, and return the leader's `value`."""
        self._steps += 1
        trained = ""
        if self._group.size > 1 and self._parameters.changes != self._told_changes:
            trained = self._parameters.encode(self._parameters.names())
        reports: list[tuple[int, str, T]]
        reports = self._group.gather(END_OF_STEP, lambda: (self._gradients.missed_steps, trained, value))
        for text in {text for _, text, _ in reports if text}:  # all members must lay out their tensors alike
            self._parameters.add_encoded(text)
        self._told_changes = self._parameters.changes
        missed = [steps for steps, _, _ in reports]
        self._gradients.end_step()
        if any(missed):
            self._repair([steps == min(missed) for steps in missed], with_optimizers=True)
        *_, leaders_value = reports[0]
        return leaders_value

    def after_update(self) -> None:
        """Give the followers the increments that the leader has added within an optimizer's step."""
        self._has_shared_update = True
        self.broadcast("the gossip within a step", None)

    def after_gossip(self, is_urgent: bool) -> None:
        """Give the followers what gossip has changed at the end of a batch.

        If they have got the increments of the parameters that step, the rest waits for the broadcast before the next
        batch, which saves a meeting. Buffers do not wait, and neither does anything that `is_urgent` on all members.
        """
        has_shared_update, self._has_shared_update = self._has_shared_update, False
        if self._group.size == 1 or is_urgent or not has_shared_update or self._untrained():
            self.broadcast("the gossip after a step", None, with_buffers=True)

    def broadcast[T](self, what: str, value: T, with_buffers: bool = False) -> T:
        """Give the followers what the leader's gossip has changed, and return the leader's `value`."""
        group = self._group
        gossiper = self._gossiper
        correction = self._correction
        changed = gossiper.take_changes()
        if group.size == 1:
            return value
        own = (
            value,
            [*map(self._encode, changed)],
            correction.generation,
            correction.damping.factor,
            vars(self._freshness),
        )
        meet = group.decide
        if what == NEXT_BATCH:  # the other answers about that batch come along
            meet = group.ask
        value, encoded, generation, damping, freshness = meet(what, lambda: own)
        if not group.is_leader:
            vars(self._freshness).update(freshness)
            correction.follow_leader(generation)
            correction.damping.factor = damping
        tensors = []
        if with_buffers:
            tensors += self._untrained()
        for spans, bits, ends_exchange in encoded:
            table = Table.of(gossiper.vector.tensors)
            spans = [Span(0, table.first_blocks[-1])] if spans is None else [*map(Span._make, spans)]
            tensors += self._elements(table, spans, int(bits, 16))
            if ends_exchange:
                tensors += correction.in_spans(spans)
        group.broadcast(tensors)
        return value

    def _encode(self, change: Change) -> tuple[list[Span] | None, str, bool]:
        """Return a change with a bit mask in place of its names. In the mask -1, all bits are set."""
        bits = -1
        if change.names is not None:
            names = {*change.names}
            bits = sum(1 << index for index, name in enumerate(self._gossiper.vector.names) if name in names)
        return change.spans, hex(bits), change.ends_exchange

    def _elements(self, table: Table, spans: Iterable[Span], bits: int) -> Iterator[Tensor]:
        """Yield views of the parameters in a bit mask, and of their copies, that cover these spans."""
        vector = self._gossiper.vector
        for span in spans if bits else ():
            for piece in plan_for(table, span).pieces:
                parameter = vector.tensors[piece.index]
                if not (bits >> piece.index & 1 and isinstance(parameter, Parameter)):
                    continue
                its_copies = [copies[parameter] for copies in vector.copies if parameter in copies]
                for tensor in (parameter, *its_copies):
                    if piece.shape is None and tensor.is_contiguous():  # only a part of it has changed
                        yield as_real(tensor.data).view(-1)[piece.elements]
                    else:
                        yield tensor

    def _untrained(self) -> list[Tensor]:
        vector = self._gossiper.vector
        pairs = vector.all_tensors().items()
        buffers = [
            tensor for name, tensor in pairs if not isinstance(tensor, Parameter) and name not in vector.codebooks
        ]
        return [*buffers, *(tensor for codebook in vector.codebooks.values() for tensor in codebook.tensors)]

    def _trained(self) -> list[Tensor]:
        return [
            tensor.data for tensor in self._gossiper.vector.tensors if isinstance(tensor, Parameter) and tensor.numel()
        ]

    def _digest(self) -> str:
        """Return a hash of a sample of the weights. Before the first step it covers the optimizers' state too."""
        states = []
        if not self._steps:
            states = tree_leaves([list(optimizer.state.values()) for optimizer in self._optimizers.given])
        moments = (each for each in states if type(each) is Tensor and each.layout == torch.strided and each.numel())
        by_kind = defaultdict[tuple[torch.device, torch.dtype], list[Tensor]](list)
        for tensor in (*self._trained(), *moments):
            by_kind[tensor.device, tensor.dtype].append(sample(tensor, _SAMPLED))
        with torch.autocast("cpu", enabled=False):  # it refuses to join the other kind of half precision
            return "".join(checksum(torch.cat(samples)) for samples in by_kind.values())

    def _repair(self, count: list[bool], with_optimizers: bool) -> None:
        """Give all members the mean weights of those that `count`, and perhaps the optimizers' state of the first."""
        group = self._group
        source = count.index(True)
        copies = [copy for copies in self._gossiper.vector.copies for copy in copies.values()]
        with self._gossiper.reloads.updating():
            group.average([*self._trained(), *copies], count[group.rank], sum(count))
        if with_optimizers:
            self._copy_optimizers(source)
        self._repairs += 1
        if self._repairs == _USUAL_REPAIRS and group.is_leader:
            _log.warning(
                "the workers of this machine keep getting different weights, as when they have unequal numbers of"
                " batches or their optimizer draws random numbers. They are made equal again each time, which slows the"
                " steps. With group_devices=False (--no-group-devices) each gossips by itself"
            )

    def _copy_optimizers(self, source: int) -> None:
        """Give all members the state that the optimizers and the gradient scaler have on the member `source`."""
        owners = [*self._optimizers.given, *self._optimizers.found]
        if self.scaler is not None:
            owners.append(self.scaler)
        what = "a copy of the optimizers"
        if self._group.rank == source:
            self._group.share(what, [owner.state_dict() for owner in owners], source)
            return
        states: list[dict[str, Any]] = self._group.share(what, None, source, self._trained()[0].device)
        for owner, state in zip(owners, states, strict=False):
            if owner is self.scaler:
                owner.load_state_dict(state)
            else:
                load_state(owner, state)
