"""`Connection`: all that a front end knows of the other workers, before, during and after a training.

A front end calls `connect`, and `begin_session` before each training or evaluation. For a training it then builds an
`Engine` on the connection. It sends no message itself: every protocol is a class of this package or of `peers/`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Literal, NoReturn

import torch

from lightning_decgan.engine.directory import Directory
from lightning_decgan.engine.transfers import Transfers
from lightning_decgan.gossip.metrics import metric_states
from lightning_decgan.gossip.metrics.site_metrics import SiteMetrics
from lightning_decgan.gossip.seeding.seeds import RandomNumbers
from lightning_decgan.gossip.settings import Settings
from lightning_decgan.gossip.sharing.policy import describe_error
from lightning_decgan.gossip.tensors.codebooks import keep_default_local
from lightning_decgan.gossip.workers.sites import Sites
from lightning_decgan.launch.exits import refuse
from lightning_decgan.peers.backend import make_default_group
from lightning_decgan.peers.errors import PeerError, WorkerLost, name_of_failure
from lightning_decgan.peers.rendezvous import meeting
from lightning_decgan.peers.rendezvous.elastic import ElasticLauncher, current_launcher, report_refusal
from lightning_decgan.peers.rendezvous.meeting import Peers
from lightning_decgan.peers.stop import Stop
from lightning_decgan.peers.transport.emulation import EmulatedLine
from lightning_decgan.peers.transport.place import Place
from lightning_decgan.utils.temporary import changed
from lightning_decgan.utils.terminal import show_log


class Connection:
    """One front end's use of this process's connections. `waits` are the two timeouts of `Settings.waits`.

    Attributes:
        world: the ranks that the program sees, and the point that it has reached.
        collectives: gathers and reduces values among those ranks.
        directory: who is present right now, and what each worker has published.
        transfers: sends files to other machines.
    """

    def __init__(self, peers: Peers, settings: Settings, waits: tuple[float, float]) -> None:
        self._peers = peers
        self._mesh = peers.mesh
        self._settings = settings
        self._waits = waits
        self.world = peers.world
        self.collectives = peers.collectives
        self.directory = Directory(peers)
        self.transfers = Transfers(peers.mesh)

    @property
    def worker(self) -> int:
        """This worker's ID. Unlike its rank, it stays the same when others are lost."""
        return self._mesh.worker

    @property
    def session(self) -> int:
        """The number of the current training or evaluation, or 0 before the first. All workers count alike."""
        return self._mesh.session

    @property
    def sites(self) -> Sites:
        """The grouping of the workers into sites, each of which has the same data on all its workers."""
        return Sites(self._peers, self._settings)

    @property
    def bytes_sent(self) -> int:
        """All that this process has sent to other workers, also through shared memory."""
        return self._mesh.bytes_sent + self._peers.swaps.memory.bytes_lent

    @property
    def line(self) -> EmulatedLine | None:
        """This worker's uplink, if the network is emulated."""
        return self._mesh.line

    # ---- sessions ----

    def begin_session(self) -> None:
        """Begin another training or evaluation. All workers must call this."""
        self._peers.begin_session()

    def begin_trainer_session(self, before_collective: Callable[[], object], on_rank_read: Callable[[], None]) -> None:
        """Begin a session for a call of a Trainer, and undo what an earlier Trainer or its failure has left.

        Args:
            before_collective: is called before each collective in which all workers wait for each other.
            on_rank_read: is called when the program reads its rank through `torch.distributed`.
        """
        self._mesh.members.timeout, self._mesh.world_timeout = self._waits
        self.world.meet_others()
        self._reset_losses()
        self.collectives.prepare = before_collective
        self.world.on_rank_read = on_rank_read
        self.begin_session()

    def end_trainer_session(self) -> None:
        """Move on to the program after a Trainer's call, whose collectives come after those of the last epoch."""
        self._reset_losses()
        self.world.enter_after_training()

    def _reset_losses(self) -> None:
        """Outside a training, only a run that others can join goes on without a lost worker."""
        self.collectives.outlive_losses = self._settings.plan.may_join

    def follow_torch_collectives(self) -> None:
        """Let only the root of a `reduce` wait, as scripts that call `init_process_group` expect."""
        self.collectives.only_root_waits = True

    def explain_different_calls(self, advice: str) -> None:
        """Append advice to the error that the workers have called different collectives."""
        self.collectives.advice = advice

    def expect_another_model(self) -> None:
        """Accept messages of any size again, because the next model of this session may be larger."""
        self._mesh.limits.model_bytes = math.inf

    # ---- agreements that take no collective ----

    def make_stop(self, topic: Literal["stop", "requeue"] = "stop") -> Stop:
        """Return an object that agrees with the other workers on where they all stop."""
        return Stop(self._peers, topic)

    def make_random_numbers(self, device: torch.device) -> RandomNumbers:
        """Return an object that decides which random numbers this worker draws in a training."""
        return RandomNumbers(self._peers, device)

    def preparing_data(self) -> AbstractContextManager[bool | None]:
        """Return a context that says whether this worker runs `prepare_data`, or None if Lightning decides that."""
        return current_launcher().preparing(self._peers)

    # ---- waits ----

    def without_deadline(self) -> AbstractContextManager[None]:
        """Return a context within which this worker waits for live workers as long as they take."""
        return changed(self._mesh, world_timeout=math.inf)

    def interrupted_by(self, check: Callable[[], None]) -> AbstractContextManager[None]:
        """Return a context within which long waits call `check`, which may raise."""
        return changed(self._mesh, interrupt=check)

    def decline_swaps(self) -> None:
        """Tell neighbours that ask for a swap not to wait for this worker, which trains no more."""
        self._peers.swaps.close()

    # ---- errors, and leaving ----

    def check_not_evicted(self) -> None:
        """Raise WorkerLost if the others have gone on without this worker."""
        if self.world.is_outside:
            raise WorkerLost(f"the others have evicted this worker: {self._mesh.members.own.reason}")

    def fail(self, error: BaseException) -> None:
        """Stop the others from waiting for this worker after an error, which the program may still catch.

        An error of its own code fails them too, but under `decgan run` this worker only leaves. A signal, or an error
        that another worker has caused, is not passed on.
        """
        self.decline_swaps()  # this process may wait for the others to exit while they wait for its next message
        if self._settings.plan.may_join and _is_own(error):
            self.name_failure(error)
            self.leave()
        elif self.world.size > 1:  # a single worker may still save a checkpoint
            self.fail_others(error)

    def fail_others(self, error: BaseException | None) -> None:
        """Raise an error of this worker's own code on all others, unless they can go on without it."""
        if error is not None and _is_own(error) and not self._settings.plan.may_join:
            self._mesh.fail(describe_error(error, self.sites.is_private))

    def name_failure(self, error: BaseException) -> None:
        """Let the others learn the type of this error when this worker leaves."""
        self._mesh.error_name = name_of_failure(error)

    def leave(self, at_once: bool = False) -> None:
        """Leave the run, as `Mesh.close` does. From now on collectives reach nobody."""
        self.world.begin_echoing()
        meeting.disconnect(at_once)

    def refuse_to_join(self, reason: str) -> NoReturn:
        """Tell the run why this worker cannot take part, log that, and exit."""
        report_refusal(self._mesh, reason)
        refuse(reason)

    def refuse_start(self, reason: str) -> NoReturn:
        """End this worker, because the workers do not fit together. `decgan run` must not start it again."""
        if self._mesh.members.is_open:
            refuse(reason)
        raise RuntimeError(reason)


def _is_own(error: BaseException) -> bool:
    """Whether an error comes from this worker's own code, and not from a signal or from another worker."""
    return isinstance(error, Exception) and not isinstance(error, PeerError)


def connect(
    settings: Settings,
    workers: int,
    find_place: Callable[[], Place],
    check_workers: Callable[[], None] = lambda: None,
) -> Connection:
    """Connect to the other workers. A process connects only once, and its later trainings reuse the connections.

    Afterwards `torch.distributed` works over these connections.

    Args:
        settings: the gossip settings. Under `decgan run` the run's options override them in place.
        workers: the number of workers that a launcher with a fixed world size has started.
        find_place: returns the rendezvous point of those workers.
        check_workers: called during the rendezvous; raises an error if one of the workers has exited.
    """
    show_log()
    waits = settings.waits  # the run's options do not change these
    if isinstance(run := current_launcher(), ElasticLauncher):
        peers = meeting.stay_connected(lambda: run.connect(*waits, settings.min_workers))
        settings.override(run.options)
    elif workers == 1:
        peers = meeting.alone()
    else:
        peers = meeting.stay_connected(lambda: meeting.meet(find_place(), *waits, check_workers))
    sites = Sites(peers, settings)
    sites.publish_setting()
    SiteMetrics.follow(peers, settings)
    if "torchmetrics" in sys.modules:  # the import takes seconds
        metric_states.patch_torchmetrics()
    peers.collectives.is_between_sites = lambda: sites.has_own_data or sites.are_several
    make_default_group(peers)  # each time, as the user's code may have destroyed it
    keep_default_local()
    return Connection(peers, settings, waits)
