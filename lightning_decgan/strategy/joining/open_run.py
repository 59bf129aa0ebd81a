"""Runs that workers join and leave while they go on. `decgan run` starts their workers, one process each.

For Lightning every worker begins alone. After its first batch, a worker that joins takes over what the others have
(`handover.py`) and goes on as one of them. How the sides of a split run find each other is in `reunion.py`.
"""

from __future__ import annotations

import fcntl
import functools
import itertools
import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from typing_extensions import override

from lightning_decgan.invitation import BAD_INPUT, OVER, STARTING, TOGETHER, Invitation, is_here
from lightning_decgan.lightning_api import LightningEnvironment
from lightning_decgan.peers import (
    GivenUp,
    Members,
    Mesh,
    PeerError,
    Peers,
    Place,
    WorkerLost,
    alone,
    enter,
    glance,
    meet,
)
from lightning_decgan.peers.members import LEFT, Card
from lightning_decgan.strategy import start
from lightning_decgan.strategy.joining import handover
from lightning_decgan.strategy.joining.reunion import Lookout, Move, answering, distinct, invitation_to
from lightning_decgan.strategy.launcher import end_after

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_log = logging.getLogger("lightning_decgan")
_T = TypeVar("_T")
_LOOK_SECONDS = 3.0
_NEWS_SECONDS = 10.0  # between two messages about a run that is looked for
_PROGRESS_SECONDS = 60.0  # between two lines about the training, where no progress bar is seen
_ALONE_SECONDS = 10.0  # after which a worker that has lost all others goes on without them, or twice as many
_JOIN_SECONDS = 60.0  # to look for others who were there a moment ago
_SIBLING_SECONDS = 60.0  # that the first batch of a run waits for the other workers of its machine
_PORT_SECONDS = 10.0  # for `decgan run` to close the port that it has held
_writer = ThreadPoolExecutor(1, "invitations")  # writes their file, so that no step waits for the disk


class OpenRun(LightningEnvironment):
    """Finds, begins or joins such a run. Lightning is told that there is one worker, or two if this one joins.

    Args:
        invitations: to the run, by any of its workers.
        seconds: to look for the run.
        may_begin: begin it if nobody answers and an address is this machine's.
        file: where to keep the invitations of those who take part, for workers that this machine starts again.

    Raises:
        TimeoutError, PeerError: there is no such run, or it does not take this worker; the message says why.

    Attributes:
        ended: how many trainings of this script have ended.
        lookout: looks for other sides of the run; None until this worker has taken part.
        move: to others whom this worker should join after its batch.
    """

    def __init__(self, invitations: Sequence[Invitation], seconds: float, may_begin: bool, file: Path) -> None:
        super().__init__()
        # Now, or a step would wait for them: the topology needs the first when two workers cannot reach each other, and
        # Lightning the second when a checkpoint, or a copy for a newcomer, is made for the first time.
        import networkx  # noqa: F401
        import omegaconf  # noqa: F401

        # Ctrl-C and signals come through the parent, which may have been killed while this process imported torch. A
        # worker of `decgan run` leads its session, unlike a process that the script has started.
        parent = os.getppid()
        if os.getsid(0) == os.getpid():
            parent = int(os.environ.get("DECGAN_PARENT", parent))
        threading.Thread(target=end_after, args=(parent,), name="parent", daemon=True).start()
        self._invitations, self._file = list(invitations), file
        self._known_to_all = invitations[0]  # as `decgan run` has printed it
        self._announced: Invitation | None = invitations[0]  # where users were last told to join
        self.lookout: Lookout | None = None
        self.move: Move | None = None
        self._told = time.monotonic()  # when the log last said how far the training is
        self._own: Invitation | None = None  # to this worker, for others
        self._run = ""
        self._unchecked: Mapping[str, Any] = {}  # what this worker trains, until it is compared with the others
        are_all_here = all(map(_is_here, invitations))
        # Where to begin the run, if need be; never where other machines have taken part: it may have ended meanwhile.
        self._here = invitations[0] if may_begin and are_all_here else None
        self._is_free_here = self._begins = False
        self._waits_until = math.inf  # for the other workers of this machine
        self.ended = 0
        # Others take part, and know this place. If they are behind routers, only they can call: `join` waits for that.
        self._is_first_machine = _is_here(invitations[0])
        self._is_known_here = self._is_first_machine and not are_all_here
        self._seconds = 0.0 if self._is_known_here else seconds
        if may_begin:
            _take_port(invitations[0].port, file)
        try:
            self._ask(glance, self._seconds)
            if not self._is_known_here:  # it was there: if it does not come back by then, it has ended
                self._seconds = _JOIN_SECONDS
        except TimeoutError:
            if self._is_known_here and not file.with_name(OVER).exists():
                return
            # Somebody listens, but is slow; or the others of this machine have ended while this one started.
            if not self._is_free_here or file.with_name(OVER).exists():
                raise
            self._begins = True
            if invitations[0].address != os.environ.get("DECGAN_ADDRESS"):  # it was told to join others
                here = invitations[0].address
                _log.warning("nobody answers at %s, an address of this machine: a run begins here", here)

    @classmethod
    @functools.cache
    def of_this_process(cls) -> OpenRun | None:
        """The run that `decgan run` has started this process for, if any."""
        if "DECGAN_INVITATIONS" not in os.environ:
            return None
        if logging.lastResort is not None:  # prints where the script has set up no log, and would not say when
            logging.lastResort.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%Y-%m-%d %H:%M:%S%z"))
        file = Path(os.environ["DECGAN_INVITATIONS"])
        invitations = _read(file)
        try:
            return cls(invitations, float(os.environ["DECGAN_WAIT"]), "DECGAN_MAY_BEGIN" in os.environ, file)
        except (TimeoutError, PeerError) as error:
            # This machine has taken part: others may come back.
            if len(invitations) > 1 and not file.with_name(TOGETHER).exists():
                raise
            _end(str(error))

    def __deepcopy__(self, memo: dict[int, Any]) -> OpenRun:
        return self  # a process takes part in one run, whatever trainers it copies

    @override
    def world_size(self) -> int:
        return 1 if self._begins else 2

    @override
    def global_rank(self) -> int:
        return self.world_size() - 1

    @override
    def local_rank(self) -> int:
        return 0

    @contextmanager
    def turn_to_prepare_data(self) -> Iterator[None]:
        """Within the block no other worker of this machine prepares data: the next one will find it."""
        with self._file.with_name("preparing").open("w") as lock:
            with suppress(OSError):  # some file servers have no such lock
                fcntl.flock(lock, fcntl.LOCK_EX)  # until the file is closed, also by the end of this process
            yield

    def begin(self, timeout: timedelta, patience: timedelta) -> Peers:
        """The peers to begin with: nobody, until others come or this worker joins them."""
        if not start.is_connected() and not self._begins:
            return alone(worker=1)
        place, waits = Place.of(self._known_to_all, 0), (timeout.total_seconds(), patience.total_seconds())
        return start.stay_connected(lambda: meet(place, *waits))

    def check(self, own: Mapping[str, Any]) -> None:
        """Compare this worker with those of the run; if it does not train the same thing, say what differs, and end."""
        try:
            about = self._ask(glance, _ALONE_SECONDS if self.lookout else self._seconds)["about"]
        except TimeoutError:
            if self.lookout is None and not self._is_known_here:
                raise
            about = {}  # it has taken part before: `join` finds the others, or goes on alone
        self._unchecked = own
        self._compare(about)

    def _compare(self, about: Mapping[str, dict[str, Any]]) -> None:
        own, its = self._unchecked, next((its for its in about.values() if its.get("description")), None)
        if its is not None:
            differences = start.explain_differences({"the run": its["description"], "this worker": own["description"]})
            differences = differences or start.explain_other_code(its["code"], own["code"])
            if differences:
                _end(differences)
            self._unchecked = {}

    def note_end(self, is_over: bool) -> None:
        """Tell `decgan run` whether training has come to its end: nobody is started again then."""
        if is_over:
            self.ended += 1
            self._file.with_name(OVER).touch()
        else:
            self._file.with_name(OVER).unlink(missing_ok=True)

    def join(
        self, trainer: Trainer, timeout: timedelta, patience: timedelta, own_progress: bytes = b""
    ) -> tuple[Peers, dict[str, Any]]:
        """Become a worker of the run; returns its peers and how far the training is.

        Whoever comes from the other side of a split keeps its weights, unless it is far behind: gossip brings them
        together. Whoever finds nobody any more goes on alone, from its own progress, and can be joined.
        """
        move, self.move = self.move, None
        other_side = [] if move is None else [move.to]  # its own side may answer sooner
        self._invitations = [*other_side, *self._invitations]

        def call(place: Place, seconds: float) -> Peers:
            # New workers may call this machine where they were told to, though it has another contact itself.
            address = os.environ.get("DECGAN_ADDRESS", "")
            # The machine's first worker begins the run again if nobody listens at that port.
            has_port = self.lookout is not None or os.environ.get("LOCAL_RANK", "0") == "0"
            place = replace(place, own_port=self._known_to_all.port if has_port else 0, own_address=address)
            return enter(place, timeout.total_seconds(), patience.total_seconds(), seconds)

        until = time.monotonic() + patience.total_seconds()
        while True:
            # All may have left for each other's side of a split. Then one begins before the others, who find it.
            alone_after = _ALONE_SECONDS * (1 + os.getpid() % 100 / 100)
            try:
                peers = self._ask(call, alone_after if self.lookout else max(self._seconds, _JOIN_SECONDS), other_side)
            except TimeoutError:
                is_over = self._file.with_name(OVER).exists()
                if self.lookout is None and not is_over and time.monotonic() < until and self._sees_workers():
                    continue  # whoever answers enters the run itself, and lets others in once it takes part
                if self.lookout is None or not own_progress or is_over:
                    raise
                return start.stay_connected(lambda: self._go_on_alone(timeout, patience)), handover.load(own_progress)
            try:
                if move is None or not move.keeps_weights:
                    copy = peers.entrance.get_copy(handover.frozen_weights(trainer))
                    if self._unchecked:  # whoever sends a copy has begun, and says what it trains
                        self._compare(peers.mesh.ask_everybody()["about"])
                    handover.take_over(trainer, handover.load(copy))
                progress = handover.load(peers.entrance.take_part())
                return start.stay_connected(lambda: peers), progress  # noqa: B023  # called at once
            except (WorkerLost, GivenUp) as error:  # its contact is gone, or took this worker for gone
                peers.mesh.close()
                there = map(self._to, peers.mesh.members.cards.values())
                self._invitations = distinct([*self._invitations, *_read(self._file), *there])
                if time.monotonic() > until:
                    raise TimeoutError(f"this worker could not join the run within {patience}: {error}") from error
                _log.warning("joining the run again: %s", error)
            except BaseException as error:
                if isinstance(error, PeerError):  # the training has ended: nobody is to be started again for it
                    self.note_end(True)
                peers.mesh.close()
                raise

    def _sees_workers(self) -> bool:
        """Whether somebody answers who knows workers of the run, even if it is not one of them yet."""
        with suppress(TimeoutError, PeerError):
            return bool(Members.from_json(self._ask(glance, 0.0)["members"]).workers)
        return False

    def _go_on_alone(self, timeout: timedelta, patience: timedelta) -> Peers:
        _log.warning("no other worker of the run can be reached: this one goes on alone")
        place = Place.of(self._own or replace(self._known_to_all, address="127.0.0.1"), 0)
        waits = timeout.total_seconds(), patience.total_seconds()
        try:
            peers = meet(place, *waits)
        except PeerError:  # another worker of this machine, which looks for the run as well, listens at that port
            peers = meet(replace(place, own_port=0), *waits)
        members = peers.mesh.members
        peers.mesh.publish(replace(members, number=members.number + 1, run=self._run))  # a side of the same run
        return peers

    def is_complete(self, workers: int) -> bool:
        """Whether all are there with whom this machine begins the run; after a minute all go on without the rest."""
        file, now = self._file.with_name(TOGETHER), time.monotonic()
        self._waits_until = min(self._waits_until, now + _SIBLING_SECONDS)
        with suppress(FileNotFoundError):  # another worker has waited, or this machine has joined a run
            if (together := file.stat().st_size) > workers and now < self._waits_until:
                if now - self._told > _NEWS_SECONDS and "DECGAN_MAY_BEGIN" in os.environ:  # one worker of a machine
                    self._told = now
                    _log.warning("training waits a minute at most for %d workers; so far: %d", together, workers)
                return False
            file.unlink()
        return True

    def follow(self, mesh: Mesh) -> None:
        """Remember how to reach those who take part, and look for those who were lost."""
        members = mesh.members
        self._own, self._run = self._to(members.cards[mesh.worker]), members.run
        others = [self._to(members.cards[worker]) for worker in members.workers if worker != mesh.worker]
        left = {self._to(members.cards[worker]) for worker, reason in members.gone.items() if reason == LEFT}
        # Those who were lost as well: this machine may be cut off, and have to find its way back.
        lost = (known for known in self._invitations if known not in left)
        away = distinct([*others, *lost])
        self._invitations = away or [self._known_to_all]
        if self._is_first_machine and len({members.cards[worker].machine for worker in members.workers}) == 1:
            # Whoever was lost looks here, and finds a run that begins anew.
            away = [replace(self._known_to_all, address="127.0.0.1"), *distinct(others)]
        # For workers of this machine, which find this one too. If all others have left, they may begin the run anew.
        known = distinct([self._known_to_all, self._own, *away]) if away else [self._own or self._known_to_all]
        _writer.submit(_write, self._file, known)
        there = [self._to(members.cards[worker]) for worker in members.workers]
        if self._announced not in there:  # whoever was there has left
            self._announced = next(filter(None, there), None)
            if self._announced and mesh.worker == members.workers[0]:
                where = replace(self._announced, key="KEY")  # logs can be read by people who should not know it
                _log.warning("others can join from now on by: decgan run --join %s ...", where)
        if self.lookout is None or self.lookout.mesh is not mesh:
            self.lookout = Lookout(mesh, self._known_to_all)
            threading.Thread(target=self._watch, args=(self.lookout,), name="look", daemon=True).start()

    def _watch(self, lookout: Lookout) -> None:
        """Look for other sides of the run. In a thread, as a look at a machine that is gone takes seconds."""
        while self.lookout is lookout and self.move is None:
            time.sleep(_LOOK_SECONDS)
            self._tell_progress(lookout.mesh)
            try:
                move = lookout.look_around(self._invitations)
            except RuntimeError as error:
                if "interpreter shutdown" in str(error):  # Python is ending, and starts no threads any more
                    return
                raise
            if move and self.lookout is lookout:
                self.move, lookout.mesh.about = move, dict  # nobody should come here any more
                return

    def _tell_progress(self, mesh: Mesh) -> None:
        """Log now and then how far the training is: the bar is the first worker's, and logs of containers lack it."""
        has_bar = mesh.worker == mesh.members.workers[0] and os.isatty(1)  # scripts replace sys.stdout by less
        is_due = time.monotonic() - self._told > _PROGRESS_SECONDS and os.environ.get("LOCAL_RANK") == "0"
        if is_due and not has_bar and (steps := mesh.about().get("steps")):
            self._told = time.monotonic()
            _log.warning("step %d, workers: %d", steps, len(mesh.members.workers))

    def _to(self, card: Card) -> Invitation | None:
        return invitation_to(card, self._known_to_all.key)

    def _ask(self, call: Callable[[Place, float], _T], seconds: float, preferred: Sequence[Invitation] = ()) -> _T:
        """Call one after the other of those who may answer, the preferred ones first.

        Raises:
            TimeoutError: none did; at once if nobody listens at any address and this worker may begin the run.
            PeerError: all who answered refuse this worker.
        """
        told = time.monotonic()
        until = told + seconds
        while True:
            errors, is_final = dict[Invitation, TimeoutError | PeerError](), True
            # A call to a machine that is gone takes seconds. So silent ones come last, and only while there is time.
            silent = (
                each for each in distinct(self._invitations) if not (errors and seconds and time.monotonic() > until)
            )
            for invitation in itertools.chain(preferred, answering(self._invitations), silent):
                if invitation in errors:
                    continue
                try:
                    return call(Place.of(invitation), min(seconds, 1.0))
                except (TimeoutError, PeerError) as error:
                    errors[invitation] = error
                    is_final &= self._is_final(invitation, error)
                    if invitation == self._here:
                        self._is_free_here = _is_free(invitation, error)
            first, *_ = errors.values()
            if time.monotonic() > until or is_final or self._file.with_name(OVER).exists():
                if self.lookout is not None and isinstance(first, PeerError) and not isinstance(first, GivenUp):
                    # It has taken part, so it knows the key: a stranger answers where the others were.
                    raise TimeoutError(str(first)) from first
                raise first
            if time.monotonic() - told > _NEWS_SECONDS and "DECGAN_MAY_BEGIN" in os.environ:  # one worker of a machine
                told = time.monotonic()
                _log.warning("%s (looking for %.0f s more)", first, until - told)

    def _is_final(self, invitation: Invitation, error: TimeoutError | PeerError) -> bool:
        may_begin = self._here is not None and self.lookout is None  # not if it knows the others: they may come back
        is_refused = isinstance(error, PeerError) and not isinstance(error, GivenUp)
        return is_refused or (may_begin and _is_free(invitation, error))


def _take_port(port: int, file: Path) -> None:
    """Ask `decgan run` to close the port that it has held while this process started, and wait until it has."""
    with suppress(OSError):
        file.with_name(STARTING).unlink()
        with socket.create_connection(("127.0.0.1", port), _PORT_SECONDS) as call:
            call.recv(1)  # nobody answers; the call is reset when the port is closed


def _is_free(invitation: Invitation, error: Exception) -> bool:
    """Whether nobody listens at an address of this machine, as far as it can know.

    A router may not let it call itself by the address that others use.
    """
    return isinstance(error.__cause__, ConnectionRefusedError) or not is_here(invitation.address)


def _end(reason: str) -> NoReturn:
    """End this process, which `decgan run` would start again after any other error."""
    _log.error("%s", reason)
    raise SystemExit(BAD_INPUT)


def _is_here(invitation: Invitation) -> bool:
    """Whether others reach this machine there, as far as it or its user knows."""
    return invitation.address == os.environ.get("DECGAN_ADDRESS") or is_here(invitation.address)


def _read(file: Path) -> list[Invitation]:
    """The invitations in a file; none if there is no such file."""
    return [Invitation.parse(line) for line in file.read_text().splitlines()] if file.exists() else []


def _write(file: Path, invitations: Sequence[Invitation]) -> None:
    # Not by `files.replaced`: if the private folder is gone, that would make one where other users can read the key.
    unfinished = file.with_suffix(f".{os.getpid()}")
    with suppress(OSError):  # the disk is full, say: workers that are started again find the older ones
        unfinished.write_text("".join(f"{invitation}\n" for invitation in invitations))
        unfinished.replace(file)
