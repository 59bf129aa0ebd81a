"""Corrects the gradients of sites that have their own data, so that they learn what pooled data would teach.

A site's gradient is everybody's plus a bias. The bias drives neighbours apart between their swaps, so their difference
measures it. Worker i, whose data has the share w_i in the training, keeps a correction H_i:

    before its optimizer steps    gradient -= H_i / w_i
    after a swap with worker j    H_i += gain (x_j - x_i) / (R_i + R_j)

R_i is how far one unit of H_i moves the worker's weights until the next swap of the same weights can take effect:

    R_i = response (steps between two swaps of a block + steps of delay) / w_i

A message carries R for each of its blocks; `optimizers/response.py` has the response. So slow lines, late answers and
high learning rates all make the correction learn more slowly, which keeps it stable.

The response assumes a flat loss. But where sites differ much, each site's own loss holds its weights back, so they
move less, and the correction would lag behind the bias. With optimizers like Adam, R is therefore up to two times
smaller in blocks whose correction is large beside the gradients' noise.

A parameter that has a gradient in every k-th step gets k times its correction, so every worker subtracts its H once a
step on average. After a long pause it is no longer corrected, because gossip then averages it between its steps anyway.

Both ends add opposite amounts, so the H of all workers add up to zero; `ledger.py` keeps that true when workers leave.
Training can then rest only where all workers agree and the sum of w_i gradient_i is zero: at the pooled optimum.
Weights that no worker trains keep a correction of zero (`untrained.py`). The correction is never sent. Only a run with
rounds saves it, to resume bit for bit; in other runs a worker that joins or resumes starts at zero.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from lightning_decgan.gossip.correction import untrained
from lightning_decgan.gossip.correction.ledger import Ledger, Stamp
from lightning_decgan.gossip.correction.untrained import TrainedWeights
from lightning_decgan.gossip.exchange.link import Link
from lightning_decgan.gossip.optimizers.damping import Damping
from lightning_decgan.gossip.optimizers.probe import held, with_inner
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.gossip.optimizers.response import GroupStep, Piece, Response
from lightning_decgan.gossip.tensors.device import CPU, bundles, has_streams, move
from lightning_decgan.gossip.tensors.fragments import BLOCK, Blocks, Buffer, Fragments, Span
from lightning_decgan.gossip.tensors.spans import Table, plan_for
from lightning_decgan.gossip.tensors.vector import FlatVector

_GAIN = 0.9  # without delay, 1 would remove a bias in one swap, and 2 would be unstable
_DELAY_WEIGHT, _MOMENTUM_WEIGHT = 2.0, 0.5  # how much a step of delay counts in R, and a step of momentum's lag
_LEAST_SHARE = 0.5  # if a worker's share falls below this fraction of what it was, H / w is worse than no correction
_LONGEST_PAUSE_STEPS = 64  # without a gradient
_DEVICE_NUMBERS = 1 << 25  # in a bundle on a GPU


@dataclass
class CorrectionOffer:
    """This worker's part in a swap.

    Attributes:
        responses: R for each block, or None if the swap teaches nothing.
        is_untrained: for each weight of the blocks, whether it has had neither a gradient nor a correction here.
    """

    neighbor: int
    step: int
    stamp: Stamp
    span: Span
    responses: Tensor | None = None
    is_untrained: Tensor | None = None
    is_posted: bool = False

    def post(self) -> Tensor | None:
        """Return the bytes to append to the message, if any. Call this on the gossip thread."""
        self.is_posted = True
        if self.responses is None or self.is_untrained is None:
            return None
        self.responses, self.is_untrained = move(self.responses, CPU), move(self.is_untrained, CPU)
        return torch.cat([self.responses.view(-1).view(torch.uint8), untrained.encode(self.is_untrained)])


class _Answer(NamedTuple):
    """A finished swap. If it has a `change`, that is a fragment and a factor for each block, to be added to H."""

    offer: CorrectionOffer
    stamp: Stamp
    change: tuple[Tensor, Tensor] | None


@dataclass(slots=True)
class _Entry:
    """A parameter with its index in the vector, and the number of the bundle that `torch._foreach_` takes it in."""

    parameter: Tensor
    index: int
    bundle: int
    response: Response


type _Due = list[tuple[float, list[_Entry]]]
"""Multiples of H, each with some parameters of one bundle whose gradients lose it."""


def _dense_gradients(entries: Iterable[_Entry]) -> list[Tensor]:
    gradients: list[Any] = [entry.parameter.grad for entry in entries]
    return [gradient.to_dense() if gradient.is_sparse else gradient for gradient in gradients]


class Correction:
    """One worker's correction. `see_answer` runs on the gossip thread, all else on the training thread.

    Args:
        optimizers: returns the optimizers, whose state a resumed correction reads.
        damping: lowers the learning rates if the correction cannot keep the sites together.

    Attributes:
        ledger: counts the swaps that the correction holds.
        share: w, or 0 while nothing is corrected, as in a run on shared data. Then this class takes no time or memory.
        values: H in blocks, on the parameters' device; None while it is zero.
    """

    def __init__(self, optimizers: Callable[[], Iterable[Optimizer]] = list, damping: Damping | None = None) -> None:
        self.damping = damping or Damping()
        self._optimizers = optimizers
        self.ledger = Ledger()
        self.share = self._largest_share = 0.0
        self.values: Tensor | None = None
        self._views: dict[int, Tensor] = {}  # each parameter's part of the values, by its index
        self._tensors: tuple[Tensor, ...] = ()
        self._generation = 0  # the generation to which the values belong
        self._steps = 0  # the batches that this worker has trained among other sites
        self._responses: dict[Tensor, Response] = {}
        self._irregular = set[Tensor]()  # the parameters that have made a long pause
        self._corrected = set[int]()  # the ids of the parameters whose present gradient has been corrected
        self.follow(FlatVector([]))

    def follow(self, vector: FlatVector) -> None:
        """Start from zero, for the tensors of this vector."""
        self._vector, self._blocks, self._table = vector, Blocks(vector), Table.of(vector.tensors)
        self.begin_anew()
        self._follow_tensors()

    def _follow_tensors(self) -> None:
        before, self._tensors = self._tensors, self._vector.tensors
        if self._trained is not None:
            for index, (old, new) in enumerate(zip(before, self._tensors, strict=True)):
                if old is not new:
                    self._trained.load(index, None)
        self._responses = {tensor: self._responses.get(tensor) or Response() for tensor in self._tensors}
        self._bundles = bundles(range(len(self._tensors)), self._tensors.__getitem__, device_numbers=_DEVICE_NUMBERS)
        self._entries = {
            id(tensor): _Entry(tensor, index, number, self._responses[tensor])
            for number, bundle in enumerate(self._bundles)
            for index in bundle
            if (tensor := self._tensors[index]).numel()
        }
        self._make_views()

    def begin_anew(self) -> None:
        """Start from zero, and forget the swaps that are open."""
        self._offer_steps: dict[int, int] = {}  # by neighbour: when the last swap began,
        self._delay_steps: dict[int, int] = {}  # and how long the last answer took
        self._answers: list[_Answer] = []
        self._trained: TrainedWeights | None = None
        self.ledger.start_again()
        self._follow_ledger()
        self.values, self._views = None, {}  # a follower's ledger does not know of its values

    def _follow_ledger(self) -> None:
        if self._generation != self.ledger.generation:
            self._generation, self.values, self._views = self.ledger.generation, None, {}
            self._largest_share = self.share

    def end_batch(self, share: float, members: Container[int]) -> None:
        """Count a batch that this worker has trained, and set its share and the present workers for the next one."""
        if not (share or self.share):
            return
        self.share, self._largest_share = share, max(self._largest_share, share)
        self._steps += 1
        self._corrected.clear()  # a gradient scaler may have skipped the step
        if self._tensors is not self._vector.tensors:  # the program may have replaced a parameter
            self._follow_tensors()
        for response in self._responses.values():
            response.end_batch()
        if share < _LEAST_SHARE * self._largest_share:
            self.ledger.start_again()
        self.ledger.check_partners(members, self._steps)
        self._follow_ledger()

    # ---- gradients ----

    @torch.no_grad()
    def subtract(self, optimizer: Optimizer, loss_scale: Tensor | None = None) -> _Due:
        """Correct those gradients of an optimizer that have not been corrected yet, and return what they have lost.

        Args:
            optimizer: the optimizer that is about to step.
            loss_scale: the factor that a gradient scaler has yet to remove from the gradients, if any.
        """
        due = self._due(held([optimizer]))
        for _, entries in due:
            gradients = _dense_gradients(entries)
            Response.see_gradients([entry.response for entry in entries], gradients, loss_scale)
            # Only an optimizer with a divisor magnifies a tiny gradient.
            pairs = zip(entries, gradients, strict=True)
            if divided := [(entry.index, gradient) for entry, gradient in pairs if entry.response.has_divisor]:
                self._made_trained().see(*zip(*divided, strict=True))
            self._corrected.update([id(entry.parameter) for entry in entries])
        self._add_to_gradients(due, -1, loss_scale)
        return due

    def _due(self, parameters: Iterable[Tensor]) -> _Due:
        """Return the multiples of H that the gradients of these parameters have yet to lose."""
        found = defaultdict[tuple[float, int], list[_Entry]](list)
        for key in dict.fromkeys(map(id, parameters)):
            entry = self._entries.get(key)
            if entry is not None and key not in self._corrected and entry.parameter.grad is not None:
                found[entry.response.sign / entry.response.frequency / self.share, entry.bundle].append(entry)
        return [(multiple, entries) for (multiple, _), entries in found.items()]

    def _made_trained(self) -> TrainedWeights:
        self._trained = self._trained or TrainedWeights(self._tensors, self._bundles)
        return self._trained

    @torch.no_grad()
    def lend(self, parameters: Iterable[Tensor]) -> Callable[[], None]:
        """Correct gradients while the program clips them, and return what takes that back until the step.

        If sites clipped their own gradients, one that clips more often would count less.
        """
        due = self._due(parameters) if self.share else []
        self._add_to_gradients(due, -1)
        return partial(self._add_to_gradients, due, 1)

    def apply(self, optimizer: Optimizer, is_look_ahead: bool = False) -> list[Callable[[], None]]:
        """Correct the gradients for a step whose learning rates are set; returns what to call after the step.

        An extragradient's look-ahead is taken back, so it does not count in the response.
        """
        if not self.share:
            return []
        if torch.compiler.is_compiling():
            return [*map(torch.compiler.disable, torch.compiler.disable(self.apply)(optimizer, is_look_ahead))]
        measured = [] if is_look_ahead else self._see_step(optimizer)
        loss_scale = getattr(optimizer, "grad_scale", None)  # a fused optimizer unscales the gradients itself
        restore = partial(self._restore, optimizer, self.subtract(optimizer, loss_scale))
        ends = [end for entry, rate in measured for end in entry.response.measure_step(entry.parameter, rate)]
        return [*ends, restore]

    @torch.no_grad()
    def _restore(self, optimizer: Optimizer, due: _Due) -> None:
        """Give the program its own gradients back, since it may log them or add to them."""
        self._add_to_gradients(due, 1)
        self._corrected.difference_update(map(id, held([optimizer])))

    def _see_step(self, optimizer: Optimizer) -> list[tuple[_Entry, float | None]]:
        """Follow the responses, and return those whose steps must be measured, each with its learning rate."""
        if isinstance(optimizer, LBFGS):  # it computes further gradients within its step
            return []
        if all(parameter.grad is None for parameter in held([optimizer])):
            return []
        inner = {*map(id, held(with_inner(optimizer)[1:]))}  # an inner optimizer's step is seen by itself
        states, measured, paused = getattr(optimizer, "state", {}), [], set[Tensor]()
        for group, profile in zip(optimizer.param_groups, profiles(optimizer), strict=True):
            step = GroupStep(group, profile)
            keys = [key for key in map(id, group["params"]) if key not in inner]
            for entry in filter(None, map(self._entries.get, keys)):
                parameter, response = entry.parameter, entry.response
                if parameter.grad is not None or self._learns(parameter):
                    response.see_step(parameter, states.get(parameter, {}), step)
                    if response.is_measured:
                        measured.append((entry, step.rate))
                if response.idle_steps > _LONGEST_PAUSE_STEPS and parameter not in self._irregular:
                    paused.add(parameter)
        if paused:  # the other workers may subtract their part meanwhile, so the parts would not cancel
            self._irregular |= paused
            self.ledger.start_again(is_forced=True)
            self._follow_ledger()
        return measured

    def _add_to_gradients(self, due: _Due, sign: int, loss_scale: Tensor | None = None) -> None:
        for multiple, entries in due if self._views else ():
            present = [entry for entry in entries if entry.parameter.grad is not None]
            if not present:
                continue
            gradients, views = _dense_gradients(present), [self._views[entry.index] for entry in present]
            if loss_scale is None:
                torch._foreach_add_(gradients, views, alpha=sign * multiple)
            else:
                scaled = torch._foreach_mul(views, sign * multiple)
                torch._foreach_mul_(scaled, loss_scale.reshape(()))
                torch._foreach_add_(gradients, scaled)
            for entry, gradient in zip(present, gradients, strict=True):
                own = entry.parameter.grad
                if own is not None and own.is_sparse:  # it gains the rows that have a correction
                    entry.parameter.grad = gradient.to_sparse(own.sparse_dim())

    def _learns(self, tensor: Tensor) -> bool:
        return self._responses[tensor].is_known and tensor not in self._irregular

    # ---- swaps ----

    @torch.no_grad()
    def offer(self, link: Link, stake: float) -> CorrectionOffer:
        """Compute R for the next message on a link. `stake` is a fraction of the worker's mass; 0 learns nothing."""
        neighbor = link.neighbor
        span = link.next_span if link.auto else Span(0, self._blocks.count)
        offer = CorrectionOffer(neighbor, self._steps, self.ledger.stamp(neighbor, link.is_pending), span)
        interval_steps = self._steps - self._offer_steps.get(neighbor, self._steps)
        self._offer_steps[neighbor] = self._steps
        if not (stake and span.blocks and interval_steps):
            return offer
        part = span.blocks / self._blocks.count if link.auto else min(link.message_bytes / self._vector.size_bytes, 1)
        steps = interval_steps / part + _DELAY_WEIGHT * self._delay_steps.get(neighbor, 1)
        device = self._vector.device
        responses = torch.full((span.blocks, 1), math.inf, dtype=torch.bfloat16, device=device)
        learning = []
        for piece in plan_for(self._table, span).pieces:
            if self._learns(tensor := self._tensors[piece.index]):
                response = self._responses[tensor]
                factor = (steps + _MOMENTUM_WEIGHT * response.lag_steps) / (self.share * stake)
                learning.append(Piece(response, piece.elements, piece.rows, factor))
        Response.write_blocks(learning, self._biases(span).view(-1), responses.view(-1))
        readable = device if has_streams(device) else CPU  # for the gossip thread
        offer.responses, offer.is_untrained = responses.to(readable), self._untrained(span).to(readable)
        return offer

    def _untrained(self, span: Span) -> Tensor:
        """Return which weights no worker trains, as far as this one knows, `(blocks, 256)`."""
        if self._trained is None:
            return torch.zeros(span.blocks, BLOCK, dtype=torch.bool, device=self._vector.device)
        is_trained = torch.cat(self._parts(self._trained.blocks, span))
        if self.values is not None:  # a weight has a correction only if some worker trains it
            is_trained.logical_or_(torch.cat([part.bool() for part in self._parts(self.values, span)]))
        return is_trained.logical_not_()

    def _biases(self, span: Span) -> Tensor:
        """Return the mean magnitude of what is subtracted from the gradients in each block, `(blocks, 1)`."""
        if self.values is None:
            return torch.zeros(span.blocks, 1, device=self._vector.device)
        parts = self._parts(self.values, span)
        sums = torch.cat([torch.linalg.vector_norm(part, 1, dim=1, keepdim=True) for part in parts])
        return sums.float().div_(BLOCK * self.share)

    def _parts(self, values: Tensor, span: Span) -> tuple[Tensor, Tensor]:
        """Return views of a span's blocks before and after it wraps around."""
        before_wrap = values[span.first :][: span.blocks]
        return before_wrap, values[: span.blocks - len(before_wrap)]

    def see_answer(
        self, offer: CorrectionOffer, stamp: Stamp, appendix: Tensor, increments: Buffer, weight: float
    ) -> None:
        """Keep what `learn` needs of an accepted swap, whose `increments` are `weight * (x_j - x_i)`."""
        change = None
        with suppress(ValueError):  # if only this end ignores a damaged message, the ledger notices it
            change = self._change(offer, appendix, increments, weight)
        self._answers.append(_Answer(offer, stamp, change))

    def _change(
        self, offer: CorrectionOffer, appendix: Tensor, increments: Buffer, weight: float
    ) -> tuple[Tensor, Tensor] | None:
        if offer.responses is None or offer.is_untrained is None or len(appendix) < offer.responses.nbytes:
            return None
        if isinstance(increments, Fragments):
            values = dict(increments.parts).get(offer.span)
        else:
            values = self._blocks.read(increments.views, offer.span)
        if values is None:  # the two codecs disagreed
            return None
        responses, mask = appendix.tensor_split([offer.responses.nbytes])
        if (is_untrained := untrained.at_both_ends(offer.is_untrained, mask)) is not None:
            values = values.masked_fill(move(is_untrained, values.device), 0)
        theirs = responses.clone().view(torch.bfloat16)[:, None]  # the copy is aligned
        both = offer.responses.to(values.dtype) + theirs.to(values.dtype)
        return values, move(torch.where(both > 0, _GAIN / weight / both, 0.0), values.device)

    def learn(self) -> None:
        """Add the swaps of the exchange that has just finished."""
        for offer, stamp, change in self._answers:
            self._delay_steps[offer.neighbor] = max(self._steps - offer.step, 1)
            may_count = self.ledger.compare(offer.neighbor, offer.stamp, stamp)
            self._follow_ledger()
            if may_count and change is not None and self.share:
                self.ledger.count(offer.neighbor, offer.stamp, stamp, self._steps)
                self._add(offer.span, *change)
        self._answers = []
        self.damping.settle()

    def _add(self, span: Span, values: Tensor, factors: Tensor) -> None:
        values, factors = values.to(self._vector.device), factors.to(self._vector.device)
        before_wrap, after_wrap = self._parts(self._made_values(), span)
        count = len(before_wrap)
        before_wrap.addcmul_(values[:count], factors[:count])
        if len(after_wrap):
            after_wrap.addcmul_(values[count:], factors[count:])

    @torch.inference_mode(False)  # an exchange may be finished for a validation
    def _made_values(self) -> Tensor:
        if self.values is None:
            self.values = torch.zeros(self._blocks.count, BLOCK, dtype=self._blocks.dtype, device=self._vector.device)
            self._make_views()
        return self.values

    def _make_views(self) -> None:
        self._views = {}
        if self.values is not None:
            for index, elements, flat in self._blocks.pieces(Span(0, self._blocks.count), self.values):
                tensor, part = self._tensors[index], flat[elements]
                part = torch.view_as_complex(part.view(-1, 2)) if tensor.is_complex() else part
                self._views[index] = part.view(tensor.shape)

    # ---- in a group, whose followers get the values from their leader ----

    @property
    def generation(self) -> int | None:
        """The generation of the values, or None while they are zero."""
        return None if self.values is None else self._generation

    def follow_leader(self, generation: int | None) -> None:
        """Start from zero if the leader, whose `generation` is given, has done so."""
        if generation != self.generation:
            self.values, self._views = None, {}
        if generation is not None:
            self.ledger.generation = self._generation = generation
            self._made_values()

    def in_spans(self, spans: Iterable[Span]) -> list[Tensor]:
        """Return views of the values in these spans."""
        return [] if self.values is None else [part for span in spans for part in self._parts(self.values, span)]

    # ---- checkpoints ----

    def state_dict(self) -> dict[str, Any]:
        """Return the state on the CPU, with the swaps that `learn` has yet to add; empty if nothing is corrected."""
        if not self.share:
            return {}
        answers = []
        for offer, stamp, change in self._answers:
            tensors = change and [part.to(CPU) for part in change]
            answers.append([offer.neighbor, offer.step, [*offer.stamp], [*offer.span], [*stamp], tensors])
        return {
            "values": None if self.values is None else self.values.to(CPU),
            "ledger": self.ledger.state_dict(),
            "shares": [self.share, self._largest_share],
            "steps": self._steps,
            "by_neighbor": [{**self._offer_steps}, {**self._delay_steps}],
            "responses": [
                self._responses[tensor].state_dict() | {"has_gradient": self._trained and self._trained.save(index)}
                for index, tensor in enumerate(self._tensors)
            ],
            "irregular": [index for index, tensor in enumerate(self._tensors) if tensor in self._irregular],
            "answers": answers,
            "damping": asdict(self.damping),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a `state_dict` that is not empty, for the same vector."""
        self.ledger.load_state_dict(state["ledger"])
        self._generation, self._steps = self.ledger.generation, state["steps"]
        self.share, self._largest_share = state["shares"]
        vars(self.damping).update(state.get("damping", {}))
        self._offer_steps, self._delay_steps = map(dict, state["by_neighbor"])
        self.values = None if state["values"] is None else state["values"].to(self._vector.device, copy=True)
        self._make_views()
        self._trained = None
        for index, (tensor, saved) in enumerate(zip(self._tensors, map(dict, state["responses"]), strict=True)):
            if (has_gradient := saved.pop("has_gradient", None)) is not None:
                self._made_trained().load(index, has_gradient)
            self._responses[tensor].load_state_dict(saved, tensor, self._optimizers())
        self._irregular = {self._tensors[index] for index in state["irregular"]}
        self._answers = [
            _Answer(CorrectionOffer(neighbor, step, Stamp(*own), Span(*span)), Stamp(*theirs), change)
            for neighbor, step, own, span, theirs, change in state["answers"]
        ]
