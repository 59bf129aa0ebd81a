"""Everything that a worker publishes about itself in its row of the membership table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, TypedDict

ROUTINE = frozenset({"speed", "share", "trained", "distance", "figures", "furthest", "rates"})
"""The entries that change with every step. In a large run with relays, some of them arrive seconds late."""


class Status(TypedDict, total=False):
    """A worker's status. Heartbeats repeat it, so the others learn of an entry even if a message is lost.

    An entry is missing until the worker has written it. All values travel as JSON, so a tuple arrives as a list.
    A "session" is the number of a `fit`, `test` or similar call (`Mesh.session`).
    """

    # ---- the start of a run: meeting.py, elastic.py, switchboard.py, dispatcher.py ----
    #: The names of the workers that begin the run together. Only the first worker lists them, and only at the start.
    founders: Sequence[int]
    #: How many workers have begun the run.
    began_with: int
    #: How many workers this one waits for, in order to begin a run with them.
    gathers: int
    #: The rank that `decgan run` has given the worker's script.
    planned_rank: int
    #: An ID of the `decgan run` command that has started this worker, and the worker's local rank.
    sibling: Sequence[Any]
    #: What a restarted worker could begin the run again from, and whether it has found that it cannot (election.py).
    bid: Sequence[int]
    has_given_up: bool
    #: The flags of `decgan run` that apply to the whole run.
    options: dict[str, Any]
    #: A hash of the script's file.
    script: str
    #: Whether other machines see this worker under another address than its own.
    is_behind_router: bool

    # ---- what the worker trains: engine/parts.py, gossip/workers/sites.py, strategy/loop/loaders.py ----
    #: A hash of the model's description and the settings.
    work: str
    #: The fields of `gossip.workers.sites.Data`, which describe the worker's training data.
    data: Sequence[Any]
    #: A hash of the worker's first batch, which shows if workers do not split their data.
    first_batch: str
    #: A short checksum of the buffers that would stay at a site, as the training began (`engine/broadcasts.py`).
    buffers: str
    #: A short checksum of each random generator's seed, which shows if workers draw alike (`gossip/seeding/seeds.py`).
    seeds: dict[str, list[Any]]
    #: Whether it runs a Fabric loop that reads its step from the strategy. Nobody can join any other.
    reads_progress: bool
    #: With `decgan train`, the name of its site in the table of classes.
    site_name: str
    #: The names of the workers that average their gradients with this one, itself included and their leader first.
    #: Only the leader swaps. Missing or None for a worker that is alone.
    group: Sequence[int] | None

    # ---- its speed: gossip/workers/roster.py ----
    #: The seconds and the samples of one of its steps.
    speed: Sequence[float]
    #: The fraction of the run's recent steps that it has trained.
    share: float
    #: The number of samples that it has trained on.
    trained: float
    #: The last session in which it has trained on a GPU. Only the workers of a run on one machine say so.
    on_gpu: int
    #: Whether it is so slow that it swaps only with one fast worker.
    slow: bool
    #: Why it skips steps: it is slower, or it is new and does not know its speed yet. Empty if it skips none.
    skips: Literal["", "slower", "new"]
    #: For `decgan status`: the first worker, the samples and the weight of its site. None if all have the same data.
    site: Sequence[Any] | None
    #: For `decgan status`: how far its parameters are from its neighbours', relative to their norm, and whether that is
    #: "small", "large", or large but too "early" to judge.
    distance: Sequence[Any]

    # ---- for the user: engine/costs.py ----
    #: The fields of `Figures`: what it has trained and sent, and how long it has waited.
    figures: Sequence[Any]

    # ---- its progress: gossip/progress/, gossip/joining/entry.py, engine/epoch_ends.py, strategy/loop/ ----
    #: The session, the furthest batch record (`BatchRecord`) that the worker knows of, and how often it has joined.
    furthest: Sequence[Any]
    #: The session, the epoch and the number of its last batch, and its learning rates after that batch.
    rates: Sequence[Any]
    #: The session, and the last step that the others may begin before they must wait for it. None if they need not.
    limit: Sequence[int] | None
    #: Whether it has joined, and waits for the run to reach its first batch.
    is_waiting: bool
    #: The session, the epoch, the last batch that it has fetched from a stream, and whether the stream ends there.
    fetched: Sequence[Any]
    #: As `fetched`, but for the last batch that it has begun, where `on_train_batch_start` may end the epoch.
    begun: Sequence[Any]
    #: As `fetched`, for a loader with a length, and whether it has ended because that length has shrunk.
    shrunk: Sequence[Any]
    #: The session, and the plan of an epoch whose share it will finish in time (`engine/promises.py`).
    promise: Sequence[int]

    # ---- its group: gossip/workers/grouping.py, peers/group.py ----
    #: The session, and the fields of the `GroupOffer` by which the workers of a machine choose their groups.
    offer: Sequence[Any]
    #: The last session for which it has published its `group`.
    formed: int
    #: The last session in which it has left its group.
    ungrouped: int

    # ---- the end: stop.py, engine/core.py, mesh.py ----
    #: Which request to stop it answers, and the first moment of the program at which it can stop.
    stop: Sequence[Any]
    #: The same for a request to save and to have a SLURM job requeued.
    requeue: Sequence[Any]
    #: A token for its SLURM job, if it can have that requeued.
    job: str
    #: The last session whose training it has finished.
    over: int
    #: Whether it has finished, and only stays to relay the messages of other workers.
    is_closing: bool
