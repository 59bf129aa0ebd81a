"""Builds a worker's exchange with its neighbours, and replaces it when the tensors or the compression change."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.engine.costs import Recorder
from lightning_decgan.gossip import Exchange, FlatVector, Gossiper, Neighborhood
from lightning_decgan.gossip.compression import Auto, Compression
from lightning_decgan.gossip.correction.corrected import CorrectedExchange, CorrectedRounds
from lightning_decgan.gossip.correction.correction import Correction
from lightning_decgan.gossip.exchange.asynchronous import AsynchronousGossiper
from lightning_decgan.gossip.exchange.bandwidth_check import BandwidthCheck
from lightning_decgan.gossip.exchange.drift import Drift
from lightning_decgan.gossip.exchange.pauses import Pauses
from lightning_decgan.gossip.exchange.rounds import is_exact_on_device, uses_fragments
from lightning_decgan.gossip.joining.front_end import Training
from lightning_decgan.gossip.model.layout import Layout
from lightning_decgan.gossip.model.memory import (
    check_fits,
    check_fits_device,
    has_room_for_exact_swaps,
    whole_model_bytes,
)
from lightning_decgan.gossip.model.origin import Origin
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.profile import is_known
from lightning_decgan.gossip.optimizers.slow_momentum import suitable_groups
from lightning_decgan.gossip.progress.freshness import Freshness
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.tensors.device import has_streams
from lightning_decgan.gossip.workers.grouping import Sharers
from lightning_decgan.gossip.workers.roster import Roster
from lightning_decgan.peers.group import Group
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.topology import PowerTopology, Topology, merges_well
from lightning_decgan.topology.members import is_substitute

_log = logging.getLogger("lightning_decgan")


class Exchanges:
    """Keeps the `Gossiper` supplied with an exchange that fits the model and the network.

    Creating it raises a MemoryError if the machine or the device has no room for gossip.

    Attributes:
        layout: decides which tensors gossip.
        origin: the initial weights, from which compressed messages start.
        topology: the topology of the workers that begin the run.
        correction: the correction of the gradients for this worker's data, which learns from the exchanges.
        gossiper: runs the exchanges between the batches.
    """

    def __init__(
        self,
        training: Training,
        peers: Peers,
        settings: Settings,
        *,
        layout: Layout,
        group: Group,
        roster: Roster,
        freshness: Freshness,
        optimizers: Optimizers,
        correction: Correction,
        drift: Drift,
        recorder: Recorder,
    ) -> None:
        self._training = training
        self._peers = peers
        self._settings = settings
        self.layout = layout
        self._roster = roster
        self._freshness = freshness
        self._optimizers = optimizers
        self._group = group
        self._drift = drift
        self._recorder = recorder
        mesh = peers.mesh
        self.origin = Origin()
        self.correction = correction
        self.topology = settings.make_topology(mesh.place.workers)
        self._compression = settings.compression
        self._bandwidth_check: BandwidthCheck | None = None  # set while the run may still switch to `Auto`
        is_on_several_machines = len({row.endpoint.machine for row in mesh.view.rows.values()}) > 1
        is_on_several_machines |= settings.is_emulated
        self._needs_gpus = False  # whether the check applies only if all workers have GPUs
        vector = layout.follow()
        if settings.may_compress and settings.overlap and settings.outer is None:
            pauses = None
            if has_streams(vector.device):
                pauses = Pauses(vector.device, lambda: peers.swaps.memory.setups)
            if is_on_several_machines and settings.plan.in_rounds:
                self._bandwidth_check = BandwidthCheck(mesh, pauses)
            elif is_on_several_machines:  # such a run is not repeatable in any case
                self._compression = Auto()
            elif pauses is not None and settings.plan.in_rounds and mesh.place.workers > 1:
                self._bandwidth_check = BandwidthCheck(mesh, pauses)
                self._needs_gpus = True
                mesh.note(on_gpu=mesh.session)
        self._has_exact_buffers = self.may_use_auto
        vector = layout.follow(vector, self._has_exact_buffers)
        self._check_memory(vector, Sharers(), Sharers())  # before the buffers take it
        gossiper_class = Gossiper
        if not settings.plan.in_rounds:
            gossiper_class = AsynchronousGossiper
        self.gossiper = gossiper_class(
            vector, self._make_exchange(vector), settings.overlap, settings.gossip_every, settings.max_delay
        )

    @property
    def compression(self) -> Compression | None:
        """The compression that is in use now."""
        return self._compression

    @property
    def may_use_auto(self) -> bool:
        """Whether the compression is `Auto`, or may still be switched to it."""
        return self._group.is_leader and (isinstance(self._compression, Auto) or self._bandwidth_check is not None)

    def _check_memory(self, vector: FlatVector, on_machine: Sharers, on_device: Sharers) -> None:
        settings = self._settings
        optimizers = self._training.optimizers()
        if self._peers.mesh.place.workers > 1 or settings.plan.may_join:
            is_corrected = settings.corrects(has_sites=settings.data == "own")
            has_leads = bool(settings.slow_momentum) and not isinstance(settings.lr_scale, int | float)
            has_leads = has_leads and all(is_known(each) and suitable_groups(each) for each in optimizers)
            extras = {"is_corrected": is_corrected, "has_leads": has_leads}
            check_fits(vector, optimizers, **extras, **on_machine._asdict())
            has_fragments = uses_fragments(self._compression, settings.rounds, settings.outer)
            exact_swaps = self._count_exact_swaps(vector)
            check_fits_device(vector, optimizers, has_fragments, exact_swaps, **extras, **on_device._asdict())

    def _count_exact_swaps(self, vector: FlatVector) -> int:
        """Return how many exact swaps an exchange has as a rule, if the device does their arithmetic; otherwise 0."""
        settings = self._settings
        topology, rounds = self._merge_rounds()
        if not is_exact_on_device(vector, self._compression, rounds, settings.outer):
            return 0
        if settings.plan.in_rounds:
            swaps = max(map(topology.degree, topology.members))
        else:  # it may answer one neighbour, and begin with another
            swaps = min(max(self._peers.world.size - 1, 1), 2)
        may_correct = settings.corrects(has_sites=settings.data == "own" or settings.plan.may_join)
        return swaps if has_room_for_exact_swaps(vector, swaps, may_correct) else 0

    def follow_group(self, on_machine: Sharers, on_device: Sharers) -> None:
        """Adapt to the groups, which have just been formed. A follower's exchange is empty, as it never swaps.

        Raises a MemoryError if the workers that share this machine, or this device, do not fit on it together.
        """
        self._check_memory(self.gossiper.vector, on_machine, on_device)
        mesh = self._peers.mesh
        statuses = mesh.statuses(self._peers.world.present()).values()  # forming the groups has brought them up to date
        if self._needs_gpus and any(status.get("on_gpu") != mesh.session for status in statuses):
            self._bandwidth_check = None  # a worker on a CPU has none, and all must lay out their messages alike
            self._has_exact_buffers = False
            self.update_layout()
        if not self._group.is_leader:
            self._bandwidth_check = None
            self.origin.forget()
            self.gossiper.forget()
            self.gossiper.vector.free_device_memory()
            self.renew()
        self.gossiper.exchange.neighborhood.update()

    def accept_swaps(self) -> None:
        """Begin to accept the neighbours' swaps. Rounds are counted from 0 again."""
        self._peers.swaps.open(self._settings.plan.in_rounds)

    @contextmanager
    def settled(self) -> Iterator[None]:
        """Return a context in which no swap is applied at one end only. All workers must enter it."""
        may_swap_any_time = not self._settings.plan.in_rounds
        if may_swap_any_time:
            self._peers.swaps.close()
        self.gossiper.settle()
        yield
        if may_swap_any_time:
            self.accept_swaps()

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's gossip state for a checkpoint."""
        state = self.gossiper.state_dict() | {"optimizers": self._optimizers.state_dict()}
        if self._followers:
            state["followers"] = self._followers
        return state

    @property
    def _followers(self) -> list[int]:
        return [worker for worker, leader in self._roster.leaders.items() if worker != leader]

    def resume(self, state: Mapping[str, Any], common: Mapping[str, Any] | None = None) -> None:
        """Resume the gossip from the result of `state_dict`; all workers must call this.

        Args:
            state: this worker's saved gossip state.
            common: model weights that all workers have, such as the checkpoint's average. With `compression="auto"`,
                two neighbours send differences from a shared reference, and a new reference starts at these weights.
        """
        # The tensors that gossiped when the checkpoint was written must do so again, or its state would not fit.
        self.layout.resume(state.get("names"))
        self._follow_layout(has_exact_buffers="buffers" in state["exchange"], with_codebooks="codebooks" in state)
        # A learning rate search may have advanced the round counter.
        self.accept_swaps()
        self.assign_codebook_restarts()
        if self.may_use_auto and common is not None:
            self.origin.take(self.gossiper.vector, common)
        mismatch = ""
        if state.get("followers", []) != self._followers:  # a follower's exchange tells nothing
            mismatch = "other groups of devices"
        elif self._bandwidth_check is not None and state["exchange"].get("is_auto"):
            self._switch_to_auto()
        mismatch = self.gossiper.load_state_dict(state, mismatch)
        if "optimizers" in state and not mismatch:
            self._optimizers.load_state_dict(state["optimizers"])
        # After this collective all workers continue with the same exchange number.
        mismatch = max(self._peers.collectives.gather_values("resuming", mismatch).values())
        if mismatch and self._peers.world.is_first:
            _log.warning(
                "the checkpoint was written with %s, so the exchange of parameters between workers starts afresh."
                " The weights, the optimizers and the step count are resumed as usual",
                mismatch,
            )

    def see_step(self, optimizer: Optimizer) -> None:
        """Note the parameters that an optimizer is about to train. Those that are new are still the same everywhere."""
        new = {*self.layout.trained.see_optimizers([optimizer])}
        if new and self.may_use_auto:
            named = self._training.modules()[0].named_parameters()
            self.origin.expect({name: parameter for name, parameter in named if parameter in new})

    def see_batch(self) -> None:
        """Note the parameters that this worker has trained in the batch that is ending, or has heard of."""
        self.layout.trained.see_batch(self.gossiper.totals.steps + 1)
        for trained in self.gossiper.take_heard():
            self.layout.trained.add_encoded(trained)

    def update_layout(self) -> bool:
        """Replace the exchange if other tensors gossip now, as after a layer was unfrozen; returns whether they do."""
        return self._follow_layout(self._has_exact_buffers)

    def _follow_layout(self, has_exact_buffers: bool, with_codebooks: bool = True) -> bool:
        old = self.gossiper.vector
        vector = self.layout.follow(old, has_exact_buffers, with_codebooks)
        if vector is old:
            return False
        self.gossiper.finish()  # the next outer step must start from the parameters with these increments applied
        staying = {*vector.layout}
        self.gossiper.add_pending(
            [name for name, line in zip(old.names, old.layout, strict=True) if line not in staying]
        )
        if self.may_use_auto:  # when a change by hand is found, the workers' values differ already
            tensors = vector.all_tensors()
            self.origin.expect({name: torch.zeros_like(tensors[name]) for name in self.layout.by_hand})
        self.gossiper.use(vector, self._make_exchange(vector))
        return True

    def follow_run(self) -> None:
        """Begin the exchange anew after a join. The run's initial weights show which parameters it trains."""
        if self.origin.tensors:
            self.layout.trained.add_names(self.origin.tensors)
            self.origin.expect(self.origin.tensors)
        self.renew()

    def update_compression(self) -> None:
        """Switch to `Auto` if any worker has found that exact messages hold the training up."""
        check = self._bandwidth_check
        if check is None:
            return
        gossiper = self.gossiper
        exchange = self.gossiper.exchange
        neighbors = exchange.neighborhood.weights(gossiper.number * exchange.rounds)
        if check.is_too_slow(neighbors, exchange.rounds * gossiper.vector.size_bytes, gossiper.step_seconds):
            if self._peers.world.is_first:
                check.tell_user()
            self._switch_to_auto()

    def timing(self, ends_step: bool = True) -> AbstractContextManager[None]:
        """Return a context manager for the gossip of a step, which measures what exact messages cost a GPU."""
        if self._bandwidth_check is None:
            return nullcontext()
        step_seconds = self.gossiper.step_seconds if ends_step else 0.0
        return self._bandwidth_check.timing(self.gossiper.exchange.neighborhood.workers, step_seconds, ends_step)

    def check_topology(self) -> None:
        """Warn once if the topology does not exist for the present groups, so that another has taken its place."""
        present = self.gossiper.exchange.neighborhood.topology
        if is_substitute(present) and present.workers > 1 and self._group.has_first:
            detail = (
                f"the topology {self.topology.name} does not exist for the {present.workers} machines or workers that"
                " gossip now. They use a ring, with what is left of its edges. The default topology fits any number"
            )
            self._drift.events.add_once("topology", self.gossiper.totals.steps, None, detail)

    def renew(self) -> None:
        """Replace the exchange with one that has no links yet."""
        vector = self.gossiper.vector
        self.gossiper.use(vector, self._make_exchange(vector))

    def assign_codebook_restarts(self) -> None:
        """Tell the codebooks whether this worker gossips for rank 0, as only that worker restarts unused codes."""
        for codebook in self.layout.codebooks.values():
            codebook.follow(self._group.is_leader and self._group.has_first)

    def references(self) -> dict[str, dict[str, Tensor]] | None:
        """Return the weights that the others may know too, or None if the compression asks for an exact mean."""
        if not isinstance(self._compression, Auto):
            return None
        self.gossiper.wait()  # an exchange in flight moves the point
        return {"origin": self.origin.tensors, "point": self.gossiper.exchange.only_point()}

    def _switch_to_auto(self) -> None:
        self.gossiper.finish()
        self.gossiper.vector.free_device_memory()
        self._compression = Auto()
        self._bandwidth_check = None
        self.renew()

    def _merge_rounds(self) -> tuple[Topology, int]:
        """Return the topology and the rounds of an exchange. Where it pays, t rounds become one round of W^t."""
        rounds = self._settings.rounds
        if self._settings.plan.in_rounds and merges_well(self.topology, rounds):
            return PowerTopology(self.topology, rounds), 1
        return self.topology, rounds

    def _make_exchange(self, vector: FlatVector) -> Exchange:
        """Create the object that sends the tensors in `vector` to the neighbours and averages them with theirs.

        It uses the current compression, and is synchronous or asynchronous as the mode of the run requires.
        """
        settings = self._settings
        roster = self._roster
        worker = self._peers.mesh.worker
        self._peers.mesh.limits.model_bytes = whole_model_bytes(self._training.modules(), vector)
        memory = self._peers.swaps.memory
        memory.free()  # the new messages have another size
        memory.pin = vector.host_memory.pin if has_streams(vector.device) else None
        topology, rounds = self._merge_rounds()
        if self.may_use_auto:
            self.origin.follow(vector)
        arguments: dict[str, Any] = {
            "vector": vector,
            "neighborhood": Neighborhood(worker, topology, roster.everybody),
            "messenger": self._peers.swaps,
            "rounds": rounds,
            "compression": self._compression,
            "outer": settings.outer,
            "seed": settings.seed,
            "drift": self._drift,
            "origin": self.origin,
            "count_swap": self._recorder.count_swap,
            "momentum": self._optimizers.momentum,
            "has_device_room": self._count_exact_swaps(vector) > 0,
            "trained": self.layout.trained.encode({*vector.names}),
        }
        if not self._group.is_leader:  # with fragments it has no buffers
            arguments |= {"compression": Auto(), "rounds": 1, "outer": None}
        if settings.plan.in_rounds:
            return CorrectedRounds(self.correction, **arguments)
        fast = Neighborhood(worker, topology, roster.fast)
        return CorrectedExchange(
            self.correction, lambda: roster.weighting, fast, freshness=self._freshness, **arguments
        )
