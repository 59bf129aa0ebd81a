"""Refuses a hand-written loop whose workers have not all loaded the same checkpoint.

Machines share no disk, and many scripts resume only if they find a file. So before its first step each worker tells the
others what it starts from. This is a message and not a collective, because workers that start differently may make
different calls. Only a worker that has something to lose waits for the others' messages.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, NoReturn
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.averaging.edits import fingerprints
from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.optimizers.probe import held

_log = logging.getLogger("lightning_decgan")

_WAIT_SECONDS = 30.0  # a message that takes longer is compared when it arrives
_NEAR = 0.9  # at their own pace workers save at slightly different steps, whose ratio is at least this
_ADVICE = (
    "If the script resumes when it finds a checkpoint, copy the first machine's checkpoint to every machine, and load"
    " it on every rank. If it initializes weights, do that before the network is wrapped or set up"
)


class _Start(NamedTuple):
    """What a worker starts from.

    Attributes:
        weights: a hash of the weights, or "" if they have been trained before they could be hashed.
        is_changed: whether the program has changed the weights since all workers had the same.
        optimizers: the steps that each optimizer has taken, by the position of its first parameter.
    """

    session: int
    progress: int
    weights: str
    is_changed: bool
    optimizers: dict[str, int]


class SameStart:
    """Compares this worker's progress, weights and optimizers with those of the workers that begin with it.

    Args:
        connection: the other workers.
        may_skip: whether workers train at their own pace.
        counts_steps: whether optimizers must have taken equally many steps. If not, all or none must be fresh.
    """

    def __init__(self, connection: Connection, may_skip: bool, counts_steps: bool) -> None:
        self._connection, self._may_skip, self._counts_steps = connection, may_skip, counts_steps
        peers = self._peers = connection._peers
        self._is_needed = not peers.world.is_outside and len(peers.world.workers) > 1
        self._common: dict[Tensor, str] = {}  # each parameter's hash from when all workers had the same
        self._described = WeakSet[Optimizer]()
        self._own: _Start | None = None
        self._heard: dict[int, _Start] = {}
        self._has_warned = False

    def add(self, parameters: Iterable[Tensor]) -> None:
        """Include parameters that are the same on all workers at this moment."""
        if self._is_needed and self._own is None:
            self._common |= {each: digest_weights([each]) for each in parameters}

    def tell(
        self, optimizers: Sequence[Optimizer], progress: int = 0, has_trained: bool = False, waits: bool = False
    ) -> None:
        """Describe this worker's start to the others, and `check` theirs. Later calls only add new optimizers.

        Args:
            optimizers: optimizers that have not stepped in this training yet, or have been described before.
            progress: the step count that the loop has loaded.
            has_trained: whether the weights may have been updated already.
            waits: whether to wait for the others even if nothing was loaded, because all are known to be here.
        """
        if not self._is_needed:
            return
        mesh, is_first_call = self._peers.mesh, self._own is None
        new = [optimizer for optimizer in optimizers if optimizer not in self._described]
        if self._own is None:
            digests = [] if has_trained else [digest_weights([parameter]) for parameter in self._common]
            is_changed = not has_trained and digests != [*self._common.values()]
            self._own = _Start(mesh.session, progress, digest_lines(digests) if digests else "", is_changed, {})
        elif not new:
            self.check()
            return
        self._described.update(new)
        own = self._own = self._own._replace(optimizers=self._describe(new) | self._own.optimizers)
        mesh.send_all("start", own)
        if is_first_call and (waits or own.progress or own.is_changed or any(own.optimizers.values())):
            with mesh.changed:
                mesh.changed.wait_for(self._has_heard_all, _WAIT_SECONDS)
        self._receive()
        self._compare(own)
        self._peers.collectives.explain_loss = self.check

    def check(self) -> None:
        """End this worker if a message has arrived from one that starts differently."""
        if self._own is not None and self._receive():
            self._compare(self._own)

    def _describe(self, optimizers: Sequence[Optimizer]) -> dict[str, int]:
        positions = {parameter: position for position, parameter in enumerate(self._common)}
        return {
            str(min(own)): max(map(_steps_in, getattr(optimizer, "state", {}).values()), default=0)
            for optimizer in optimizers
            if (own := [positions[parameter] for parameter in held([optimizer]) if parameter in positions])
        }

    def _receive(self) -> bool:
        """Read the messages that have arrived, and return whether there were any."""
        mesh = self._peers.mesh
        inbox = mesh.inbox["start"]
        has_news = bool(inbox)
        while inbox:
            message = inbox.popleft()
            if (start := _Start(*message.head)).session == mesh.session:
                self._heard[message.worker] = start
        return has_news

    def _has_heard_all(self) -> bool:
        self._receive()
        mesh, world, collectives, _ = self._peers
        return {*world.present()} <= {mesh.worker, *self._heard, *collectives.awaited}

    def _compare(self, own: _Start) -> None:
        here, label = self._peers.mesh.worker, self._peers.mesh.label
        for there, other in sorted(self._heard.items()):
            counts = [("the progress is", own.progress, other.progress, _NEAR if self._may_skip else 1.0)]
            counts += [
                ("an optimizer is", own.optimizers[key], other.optimizers[key], float(self._counts_steps))
                for key in sorted(own.optimizers.keys() & other.optimizers.keys())
            ]
            for what, mine, theirs, least_ratio in counts:
                if bool(mine) != bool(theirs) or min(mine, theirs) < least_ratio * max(mine, theirs):
                    finding = f"{what} at step {mine} on {label(here)}, and at step {theirs} on {label(there)}"
                    refuse_start(self._connection, finding)
            if not (own.weights and other.weights) or own.weights == other.weights or own.progress:
                continue  # workers that resume their progress may each have weights of their own
            if own.is_changed != other.is_changed:
                loader, rest = (here, there) if own.is_changed else (there, here)
                refuse_start(self._connection, f"{label(loader)} has loaded other weights, and {label(rest)} has not")
            if not self._has_warned:  # a layer may initialize itself from its first batch, which gossip evens out
                self._has_warned = True
                _log.warning("%s begin with different weights, which get mixed. %s", label(here, there), _ADVICE)


def refuse_start(connection: Connection, finding: str) -> NoReturn:
    """End this worker, and say how the workers' starts differ and what to do."""
    connection.refuse_start(f"the workers do not start from the same state: {finding}. {_ADVICE}")


def digest_weights(parameters: Iterable[Tensor]) -> str:
    """Return a hash of a sample of each parameter."""
    return digest_lines([str(fingerprints({"": parameter})) for parameter in parameters])


def _steps_in(state: Any) -> int:
    """Return the step count in an optimizer's state for one parameter; 1 if it has a state without a count."""
    if not isinstance(state, dict):
        return 0
    step = state.get("step")
    is_number = step.numel() == 1 if isinstance(step, Tensor) else isinstance(step, int | float)
    return int(state["step"]) if is_number else int(bool(state))
