"""Decides when a worker gossips. Read this module first.

In each batch the worker

1. adds the increments of the last exchange to its parameters, within their optimizer's step (`turns.py`),
2. copies the parameters to a snapshot, when all optimizers have stepped,
3. starts the exchange of that snapshot with its neighbours, on a thread of its own,

and goes on with the next batch while the exchange runs. What an exchange does is in `rounds.py`.

If the program loads other weights (`model/reloads.py`), swaps of snapshots from before that step are not added.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.gossip.exchange.passes import Passes
from lightning_decgan.gossip.exchange.report import GossipReport
from lightning_decgan.gossip.exchange.rounds import Exchange, Tamper
from lightning_decgan.gossip.exchange.turns import Turns
from lightning_decgan.gossip.model.memory import has_room_for_pending
from lightning_decgan.gossip.model.reloads import Reloads
from lightning_decgan.gossip.step import FinishedStep
from lightning_decgan.gossip.tensors.device import CPU, BatchTimer, has_streams
from lightning_decgan.gossip.tensors.fragments import Fragments, Span
from lightning_decgan.gossip.tensors.vector import FlatVector, Targets
from lightning_decgan.peers import PeerError
from lightning_decgan.peers.transport.waits import Wait, add_wait, waiting

_POLL_SECONDS = 0.001


@dataclass
class GossipTotals:
    """The totals of this worker's finished exchanges, with the fields of `GossipReport`; `steps` counts batches."""

    steps: int = 0
    rounds: int = 0
    swaps: int = 0
    bytes_sent: int = 0
    wait_seconds: float = 0.0
    exchange_seconds: float = 0.0
    late_steps: int = 0
    rejected: int = 0

    def add(self, report: GossipReport) -> None:
        """Add the report of one exchange to the totals."""
        for name in vars(self).keys() - {"steps"}:
            setattr(self, name, getattr(self, name) + getattr(report, name))


class Change(NamedTuple):
    """Where gossip has changed a worker's tensors, which a group's followers then need.

    Attributes:
        spans: the spans of the vector; None is all of it.
        names: the tensors that have changed within these spans; None is all.
        ends_exchange: whether the correction for sites has learned from these spans.
    """

    spans: list[Span] | None = None
    names: Collection[str] | None = None
    ends_exchange: bool = True


@dataclass
class _Batch:
    """What gossip has done in the batch that is in progress.

    Attributes:
        is_judged: whether the program's edits have been judged.
        has_waited: whether the exchange in flight has had its chance to arrive.
        has_arrived: whether that exchange is added in this batch.
        seconds: the time that gossip has taken within the optimizers' steps.
        is_reloaded: a boolean on a GPU that cancels the increments there, if the program has loaded other weights.
    """

    is_judged: bool = False
    has_waited: bool = False
    has_arrived: bool = False
    seconds: float = 0.0
    is_reloaded: Tensor | None = None


@dataclass
class _Arrival:
    """The tensors that have got the increments of the exchange in flight, and how long training has waited for it."""

    added: set[str] = field(default_factory=set)
    wait_seconds: float = 0.0


class Gossiper:
    """Exchanges snapshots of a worker's parameters between its batches.

    Batch k computes its gradient at the parameters Z_k, and the optimizer turns it into the update u_k. X_k are the
    parameters that are sent after that batch. An exchange of t gossip rounds averages them with the neighbours', which
    multiplies the stacked parameters of all workers t times by the mixing matrix W. So `X_k = W^t X_{k-1} - u_k`.
    `overlap` decides whether the gradient is computed after that averaging or before it:

        overlap=False    Z_k = W^t X_{k-1} - u_{k-1}    the step waits for its exchange, as in Liu et al. (2020)
        overlap=True     Z_k =     X_{k-1} - u_{k-1}    the exchange runs during the next batch

    The term u_{k-1} is there only with optimistic optimizers (`optim/optimistic.py`), which look ahead by repeating
    their last update before they compute a gradient.

    At most one exchange is in flight. With `max_delay > 0` a step does not wait for one that is late; the next exchange
    then starts later. (If it started earlier, training would diverge: see docs/how-it-works.md.)

    Args:
        vector: the parameters.
        exchange: swaps snapshots of the parameters with the neighbours, and computes the increments.
        overlap: whether the exchange runs during the next batch.
        every: the number of batches from one exchange to the next. On a GPU, `Auto` may choose a multiple of it.
        max_delay: by how many steps an exchange may be late before a step waits for it; `None`: steps never wait.

    Example: one worker has nobody to gossip with.
        >>> import torch
        >>> from lightning_decgan.gossip import Neighborhood
        >>> from lightning_decgan.topology import Ring
        >>> weight = torch.ones(3)
        >>> vector = FlatVector([("weight", weight)])
        >>> gossiper = Gossiper(vector, Exchange(vector, Neighborhood(0, Ring(1))))
        >>> gossiper.step(), weight
        (None, tensor([1., 1., 1.]))
    """

    def __init__(
        self,
        vector: FlatVector,
        exchange: Exchange,
        overlap: bool = True,
        every: int = 1,
        max_delay: int | None = 0,
    ) -> None:
        self.vector = vector
        self.exchange = exchange
        self.overlap = overlap
        self.every = every
        self.max_delay = max_delay
        self.number = 0  # the number of the next exchange, which is the same at both ends of a swap
        self.may_be_late = max_delay != 0  # whether some workers may have added an exchange that others have not
        self.totals = GossipTotals()
        self.last_report: GossipReport | None = None
        self.tamper: Tamper | None = None
        self._changes: list[Change] = []  # since `take_changes`
        self._heard: set[str] = set()  # since `take_heard`
        self.reloads = Reloads(lambda: self.vector.tensors)
        self._has_jumped = False  # whether the weights were replaced since `begin_batch`, and not trained
        self.passes = Passes()
        self.step_offset = 0  # the steps that other workers have counted and this one has not
        self.emulated_step_seconds = 0.0  # on an emulated network, messages are sized for steps of this length
        self._turns = Turns()
        self._batch = _Batch()
        self._arrival = _Arrival()
        self._judged_step = 0  # the step of the last `Reloads.end_step`, with that offset
        self._reload_step = 0  # the first step after the last reload, likewise
        self._is_outdated = False  # whether a reload was found since the last exchange began
        self._is_due = False  # whether an exchange should start as soon as none is in flight
        self._started_step = 0  # the step at which the last snapshot was taken
        self._timer = BatchTimer(vector.device)
        self._in_flight: Future[GossipReport] | None = None
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="gossip")
        # The exchange computes on one core, or it would wait for cores that are busy with training. torch's thread
        # count is per thread, but a thread first copies the value that was last set anywhere. So let the gossip thread
        # copy it, then set it to 1 there, and restore the old value for threads that start later.
        threads = torch.get_num_threads()
        self._thread.submit(torch.get_num_threads).result()
        self._thread.submit(torch.set_num_threads, 1).result()
        torch.set_num_threads(threads)
        self._thread.submit(_let_training_go_first).result()
        if vector.device.type == "cuda":  # a new thread defaults to the first GPU, and would allocate memory there
            self._thread.submit(torch.cuda.set_device, vector.device).result()

    @property
    def step_seconds(self) -> float:
        """The duration of a step without gossip; during the first step, the time that it has taken so far."""
        return self._timer.seconds or self._timer.seconds_so_far()

    @property
    def interval_steps(self) -> int:
        """The number of batches from one exchange to the next at present."""
        return max(self.every, self.exchange.budget.interval_steps)

    @property
    def swap_steps(self) -> float:
        """About how many steps lie between two swaps of a weight with the same neighbour."""
        links = math.ceil(math.log2(max(self.exchange.neighborhood.topology.workers, 2)))
        return links * self.passes.steps

    @property
    def held_up_seconds(self) -> float:
        """How long this worker has waited for slower neighbours, which make its exchanges late."""
        return self.totals.wait_seconds

    def begin(self, may_be_late: bool) -> None:
        """Start timing the first batch. With `may_be_late`, workers may add an exchange at different steps."""
        self.may_be_late |= may_be_late
        self._timer.begin_batch()

    def begin_batch(self, is_stale: bool) -> bool:
        """Return whether the weights have been replaced since the last batch. Gossip goes on replacing stale ones."""
        has_jumped, self._has_jumped = self._has_jumped, is_stale
        return has_jumped

    def move_to(self, steps: int) -> None:
        """Set the number of steps without gossiping, as after a skip, a join or a resume."""
        self.totals.steps = steps

    def use(self, vector: FlatVector, exchange: Exchange) -> None:
        """Go on with another exchange, which may be for other tensors. No exchange may be in flight."""
        if vector is not self.vector:
            self._changes = [Change()]
        self.vector, self.exchange = vector, exchange
        self._batch.is_reloaded = None  # it was meant for the increments of the old exchange

    @contextmanager
    def overwriting(self) -> Iterator[None]:
        """Return a context in which the caller replaces all tensors. That counts as a change, and not as a reload."""
        with self.reloads.updating():
            yield
        self._changes.append(Change())

    def take_changes(self) -> list[Change]:
        """Return where gossip has changed the tensors since the last call."""
        changes, self._changes = self._changes, []
        return changes

    def take_heard(self) -> set[str]:
        """Return what neighbours that gossip other parameters have said since the last call about which they train."""
        heard, self._heard = self._heard, set()
        return heard

    @property
    def has_increments(self) -> bool:
        """Whether an optimizer's step may get increments."""
        return self._in_flight is not None or bool(self.vector.pending.values)

    @property
    def _adds_at_once(self) -> bool:
        """Whether an exchange may be added right after the batch whose snapshot it has sent."""
        return not self.overlap

    def add_in_step(self, optimizer: object, stepping: Iterable[Tensor], by_hand: Collection[str] = ()) -> None:
        """Add the increments of the parameters whose turn it is. Call this within each optimizer's step.

        Args:
            optimizer: the optimizer.
            stepping: its parameters that have a gradient.
            by_hand: the names of the parameters that no optimizer holds. Their turn is the last step of a batch.
        """
        began, had_waited = time.perf_counter(), self._batch.has_waited
        names = {*self._turns.see_step(optimizer, self._named(stepping), self.reloads.start)}
        if self._turns.is_last_step:
            names.update(by_hand)
        with self._waiting(), self.reloads.updating():
            self._look_for_reload()
            batch = self._batch
            if self._turns.is_last_step:
                self._wait_once()
            elif self._in_flight is not None and not batch.has_waited:
                batch.has_arrived = self._arrives_early(self._in_flight)
            if batch.has_arrived and self._in_flight is not None:
                self._add_early(names - self._arrival.added)
            self._add_pending(names, self._targets_in_step)
        if batch.has_waited and not had_waited:
            self._timer.begin_batch()
        batch.seconds += time.perf_counter() - began

    def watch_edits(self, stepped: Iterable[Tensor]) -> None:
        """Note the parameters right after their step, if an exchange may be added before their next one."""
        if self._adds_at_once and not self.exchange.neighborhood.is_alone():
            self._turns.look_for_edits(self._named(stepped))

    def _named(self, tensors: Iterable[Tensor]) -> dict[str, Tensor]:
        ids = {*map(id, tensors)}
        return {
            name: each for name, each in zip(self.vector.names, self.vector.tensors, strict=True) if id(each) in ids
        }

    def _waiting(self) -> AbstractContextManager[None]:
        """Count the block as a wait on a CPU. A GPU may compute meanwhile, so only `_count_wait` knows what is lost."""
        return waiting(Wait.GOSSIP) if self.vector.device == CPU else nullcontext()

    def step(self) -> None:
        """Finish the last exchange, and start the next one if it is due. Call this after each batch.

        Raises:
            PeerError: this worker has been evicted, or another worker has failed.
        """
        began = time.perf_counter() - self._batch.seconds
        if self._batch.has_waited:
            self._timer.carry_over()
        self.reloads.end_all_updates()
        self._turns.find_edits(self.vector.all_tensors())
        if self._turns.has_repeats:
            end = self.reloads.sample()
            self._turns.look_for_trials(end, dict(zip(self.vector.names, self.reloads.places, strict=True)))
        is_alone = self.exchange.neighborhood.is_alone()
        with self._waiting():
            self._look_for_reload()
            self._wait_once()
            self.totals.steps += 1
            if not is_alone:
                self.passes.count_step()
            if self._batch.has_arrived or is_alone:
                self._finish(self._turns.waits)
            self._add_pending([name for name in self.vector.pending.values if not self._turns.waits(name)])
            if is_alone:
                self.exchange.begin_anew()
                self.reloads.forget()
            elif self._in_flight is None:
                self._start_next(began)
        # A batch has no steps if a gradient scaler has skipped them, or if the program accumulates gradients by hand.
        if not self._turns.has_steps and not has_room_for_pending(self.vector):
            self.vector.pending.move_to_host()
        self._turns.end_batch()
        self._batch = _Batch()
        self._timer.begin_batch()

    def step_while_idle(self) -> None:
        """Gossip as after a batch, although none was trained. So no step is counted."""
        steps = self.totals.steps
        self.step()
        self.totals.steps = steps
        self._has_jumped = True

    def _start_next(self, began: float) -> None:
        """Start an exchange if one is due. Gossip has held up the training since `began`, by `perf_counter`."""
        if self._is_due:
            self.start()
        if not self.overlap:
            self._finish_at_once()  # so that the next gradient is taken at the mixed weights

    def _finish_at_once(self) -> None:
        """Add the exchange that has just begun, except to parameters that the program has edited after their steps."""
        self._finish(lambda name: name in self._turns.edited and self._turns.waits(name))

    def _look_for_reload(self) -> None:
        """Judge the program's edits, once in a batch. A GPU acts on the result at once, and the host a step later."""
        if self._batch.is_judged or self.exchange.neighborhood.is_alone():
            return
        self._batch.is_judged = True
        self._take_reload()
        self._judged_step = self.totals.steps + 1 + self.step_offset
        self._reload_step = min(self._reload_step, self._judged_step)  # a loop may set its count back
        with self.reloads.updating():
            is_reload = self.reloads.end_step()
        if not has_streams(self.vector.device):
            self._take_reload()
        elif is_reload is not None:
            self._batch.is_reloaded = is_reload
            self.vector.pending.cancel_if(is_reload)

    def has_seen_reload(self) -> bool:
        """Whether a reload since the last exchange began is known. This does not wait for a GPU to find out."""
        if self._is_outdated or has_streams(self.vector.device):
            return self._is_outdated
        with self.reloads.updating():
            return self.reloads.is_reloaded_now()

    def _take_reload(self) -> None:
        if self.reloads.take_result():
            self._reload_step = self._judged_step
            self._is_outdated = self._has_jumped = True
            self.drop_pending()

    def _wait_once(self) -> None:
        """Decide once in a batch whether the exchange in flight is added in it. This ends the time of the batch."""
        if self._batch.has_waited:
            return
        self._batch.has_waited = True
        self._timer.end_batch()
        step = self.totals.steps + 1
        if not self.exchange.neighborhood.is_alone():
            self._is_due |= self._is_exchange_due(step)
        self._batch.has_arrived = self._in_flight is not None and self._arrives_in_time(self._in_flight, step)

    def _is_exchange_due(self, step: int) -> bool:
        return step % self.interval_steps == 0

    def _arrives_early(self, exchange: Future[GossipReport]) -> bool:
        """Whether the exchange is added from a step on that is not the last of its batch.

        The equations need that. But where a pass over the model takes many steps, one more does not matter, and the
        line should have the whole batch for a message.
        """
        if not (isinstance(self.exchange.increments, Fragments) and self.passes.steps > 2 * self.interval_steps):
            self._wait_once()
        return self._batch.has_arrived

    def _arrives_in_time(self, exchange: Future[GossipReport], step: int) -> bool:
        """Whether an exchange has ended, or is so late that this step must wait for it."""
        if self._wait_while_free(exchange):
            return True
        if self.max_delay is None:
            return False
        # An exchange that spans several steps may be as late, in proportion, as one that takes a single step.
        allowed_delay = max(self.max_delay, self.exchange.allowed_delay) + self.interval_steps - self.every
        return step > self._started_step + allowed_delay

    def _wait_while_free(self, exchange: Future[GossipReport]) -> bool:
        """Wait for an exchange as long as the device has work to do; returns whether the exchange has ended."""
        while not exchange.done() and self._timer.is_waiting_free:
            wait([exchange], _POLL_SECONDS)
        return exchange.done()

    def start(self) -> None:
        """Take a snapshot and start its exchange; no other exchange may be in flight."""
        self._start(has_snapshot=True)

    def _start(self, has_snapshot: bool) -> None:
        """Start an exchange on the gossip thread.

        An exchange consists of swaps, in each of which this worker and one neighbour send each other a message. Without
        a snapshot it sends nothing, and only collects the answers to messages that were sent earlier.
        """
        if self._is_outdated:
            self.exchange.forget_old_weights()
            self._is_outdated = False
        if has_snapshot:
            self.reloads.see_snapshot()
            self._is_due = False
            self._started_step = self.totals.steps
        step = FinishedStep(
            number=self.totals.steps + self.step_offset,
            oldest_number=self._reload_step,
            seconds=self.emulated_step_seconds or self._timer.seconds,
            spare_seconds=self._timer.spare_seconds,
            every=self.every,
            may_span=self.overlap,
        )
        self.exchange.prepare(self.number, has_snapshot, step)
        self._in_flight = self._thread.submit(self.exchange.run, self.number, self.totals.steps, self.tamper)
        self.number += 1

    def wait(self) -> GossipReport | None:
        """Wait for the exchange in flight, if any. Its increments are added at the next step."""
        if self._in_flight is None:
            return None
        return self._in_flight.result()

    def pause(self) -> int:
        """Wait for the exchange in flight before a collective; returns the number of the next exchange."""
        self.exchange.budget.see_collective()
        self.wait()
        return self.number

    def go_on(self, number: int) -> None:
        """Set the number of the next exchange after a collective; `number` is the highest among all workers."""
        self.number = number

    def settle(self) -> None:
        """Before an average, finish the exchange in flight if a neighbour may already have applied its half."""
        if self.may_be_late:
            self.finish()

    def finish(self) -> None:
        """Wait for the exchange in flight, if any, and add its increments or keep them for their parameters' turn."""
        if self._in_flight is None:
            return
        with self.reloads.updating():
            if not self._batch.is_judged:
                self._take_reload()
            self._finish(self._turns.waits, is_dropped=not self._batch.is_judged and self.reloads.is_reloaded_now())
        if not self._turns.has_steps:
            self.vector.pending.move_to_host()

    def pending(self) -> Mapping[str, Tensor]:
        """Return the pending increments by name, having dropped them if the program has loaded other weights."""
        if self.vector.pending.values:
            self._take_reload()
            with self.reloads.updating():
                if self.reloads.is_reloaded_now():
                    self.drop_pending()
        return self.vector.pending.values

    def drop_pending(self) -> None:
        """Discard the pending increments, because the parameters are replaced."""
        self.vector.pending.values.clear()

    def add_pending(self, names: Collection[str] | None = None) -> None:
        """Add the pending increments of some tensors, by default of all, because no further step will train them."""
        pending = self.pending()
        self._add_pending([*pending] if names is None else names)

    def _add_pending(self, names: Collection[str], targets: Callable[[set[str]], Targets] | None = None) -> None:
        vector = self.vector
        if due := vector.pending.values.keys() & names:
            with self.reloads.updating():
                vector.pending.add_to((targets or vector.targets)(due), vector.names, due)
            self._changes.append(Change(None, due, ends_exchange=False))

    def _targets_in_step(self, names: set[str]) -> Targets:
        """Return targets whose change autograd does not see, as it may not see the optimizer's: a graph may be open."""
        weights, *copies = self.vector.targets(names)
        return [[None if each is None else each.data for each in weights], *copies]

    def _add_early(self, names: set[str]) -> None:
        """Wait for the exchange in flight, and add its increments to these tensors only."""
        started = time.perf_counter()
        self.wait()
        if self._is_outdated:
            self.exchange.drop_increments()
        if names and self.exchange.has_increments:
            self.exchange.add_early(self._targets_in_step(names), unless=self._batch.is_reloaded)
            self._changes.append(Change(self._spans(), names, ends_exchange=False))
        self._arrival.added |= names
        self._count_wait(started)

    def _finish(self, must_wait: Callable[[str], bool], is_dropped: bool = False) -> None:
        """End the exchange in flight. The increments that have not been added yet are added, or become pending."""
        started = time.perf_counter()
        report = self.wait()
        if report is None:
            return
        self._in_flight = None
        exchange, vector, spans = self.exchange, self.vector, self._spans()
        rest = self._reached(spans) - self._arrival.added
        has_work = bool(rest) or vector.exact is not None
        if is_dropped or self._is_outdated or (rest and self._arrival.added and self.has_seen_reload()):
            exchange.drop_increments()
        waiting_names = {*filter(must_wait, rest)} if exchange.has_increments else set()
        direct = rest - waiting_names
        targets = vector.targets(direct) if direct else []
        if waiting_names:
            tensors = vector.all_tensors()
            vector.pending.make_room({name: tensors[name] for name in waiting_names})
            targets.append([vector.pending.values[name] if name in waiting_names else None for name in vector.names])
        if spans is None:
            self.passes.count_swap(min(report.swaps, 1))
        else:
            self.passes.count_swap(sum(span.blocks for span in spans) / max(exchange.increments.blocks.count, 1))
        with self.reloads.updating() if has_work else nullcontext():
            exchange.add_increments(targets, unless=self._batch.is_reloaded)
        self._changes.append(Change(spans, direct))
        self._heard |= exchange.take_heard()
        self._count_wait(started)
        late_steps = max(0, self.totals.steps - report.step - 1)
        self.last_report = replace(report, wait_seconds=self._arrival.wait_seconds, late_steps=late_steps)
        self.totals.add(self.last_report)
        self._arrival = _Arrival()

    def _spans(self) -> list[Span] | None:
        """Return where the finished exchange has increments; None is everywhere."""
        increments = self.exchange.increments
        return [span for span, _ in increments.parts] if isinstance(increments, Fragments) else None

    def _reached(self, spans: list[Span] | None) -> set[str]:
        """Return the names of the tensors in these spans."""
        if spans is None:
            return {*self.vector.names}
        return {
            self.vector.names[index] for span in spans for index in self.exchange.increments.blocks.indices_in(span)
        }

    def _count_wait(self, started: float) -> None:
        if not self._timer.is_computing:  # waiting has cost nothing if the device is still busy with the batch
            seconds = time.perf_counter() - started
            self._arrival.wait_seconds += seconds
            add_wait(Wait.GOSSIP, seconds)

    def forget(self) -> None:
        """Discard the exchange in flight, because the parameters are about to be replaced.

        The state that is kept for each neighbour, such as that of the compression, is reset too. Connections stay open.
        """
        with suppress(PeerError):
            self.wait()  # the exchange still uses the buffers
        self._in_flight = None
        self._arrival = _Arrival()
        self.drop_pending()
        self.exchange.begin_anew()
        self.reloads.forget()
        self._reload_step = 0
        self._is_outdated = False
        self._has_jumped = True

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint, including the increments in flight, which are not copied."""
        report = self.wait()
        self._take_reload()
        state: dict[str, Any] = {
            "reloads": self.reloads.state_dict() | {"is_outdated": self._is_outdated},
            "number": self.number,
            "totals": vars(self.totals).copy(),
            "tag": self.exchange.tag,
            "names": [*self.vector.all_tensors()],
            "report": None,
            "increments": None,
            "exchange": self.exchange.state_dict(),
            "is_due": self._is_due,
            "passes": vars(self.passes).copy(),
            "has_jumped": self._has_jumped,
            "turns": self._turns.state_dict(),
            "added": sorted(self._arrival.added),
            "pending": self.vector.pending.state_dict(),
            "codebooks": {name: codebook.state_dict() for name, codebook in self.vector.codebooks.items()},
        }
        if report is not None:
            state["report"] = vars(report).copy()
            state["increments"] = self.exchange.increments.save()
        return state

    def load_state_dict(self, state: Mapping[str, Any], mismatch: str = "") -> str:
        """Restore `state_dict`. The increments that were in flight are added at the next step.

        If the caller knows of a `mismatch` that all workers have, only the counters are restored.

        Returns:
            "" if the whole state fits; otherwise the mismatch, such as "another topology", whose part starts afresh.
        """
        self.forget()
        self.totals = GossipTotals(**state["totals"])
        self._is_due = state["is_due"]
        self.passes, self._has_jumped = Passes(**state.get("passes", {})), state.get("has_jumped", False)
        self.number = state["number"]
        if mismatch or state["tag"] != self.exchange.tag:  # all workers drop their increments, whose sum is zero
            return mismatch or "another set of exchanged tensors"
        mismatch = self.exchange.load_state_dict(state["exchange"])
        if "turns" in state:
            self._turns.load_state_dict(state["turns"])
            self._arrival.added = {*state["added"]}
            self.vector.pending.load_state_dict(state["pending"])
        if "reloads" in state:
            self.reloads.load_state_dict(state["reloads"], self.vector.device)
            self._is_outdated = state["reloads"]["is_outdated"]
        for name, codebook in self.vector.codebooks.items():
            codebook.load_state_dict(state["codebooks"][name])
        if state["report"] is not None:
            self.exchange.load_increments(state["increments"])
            self._in_flight = Future()
            self._in_flight.set_result(GossipReport(**state["report"]))
        elif self._is_due:  # it was saved just before an exchange began
            self.start()
        return mismatch

    def close(self) -> None:
        """Let the exchange in flight end, because neighbours need its other half."""
        with suppress(PeerError, TimeoutError):
            self.wait()
        self._thread.shutdown()
        self.exchange.close()
        with suppress(RuntimeError):  # a GPU that has failed must not hide the error that has ended the training
            self.vector.pending.move_to_host()
        self.reloads.release()


def _let_training_go_first() -> None:
    """Keep this thread from preempting others when it wakes; it still gets its fair share of CPU time. Linux only."""
    with suppress(OSError):  # a sandbox may forbid it
        # Otherwise the user has chosen a scheduling policy.
        if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
