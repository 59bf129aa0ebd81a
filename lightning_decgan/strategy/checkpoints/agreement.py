"""Lets the workers agree on a checkpoint's name, on its model, and on who writes it.

The writer is the first worker. But if the workers decide not to average their models (`means.py`), the file holds the
writer's own model, so the writer is then the first one that has kept up with the run's steps and moving averages.
Callbacks may name a file after a metric that differs between workers; the first worker's name is then used.

A `ModelCheckpoint` asks all workers whether a name is taken, and saves next. Their offers travel with that question.
"""

from __future__ import annotations

import os
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from lightning_decgan.peers import WorkerLost
from lightning_decgan.peers.protocols.world import Participants
from lightning_decgan.strategy.checkpoints.format import is_plain
from lightning_decgan.strategy.evaluation import means
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run


@dataclass
class Agreement:
    """What the workers have agreed on for a checkpoint that they save together.

    Attributes:
        name: the file name that this worker uses.
        mark: a random token that tells the shards from those of an older checkpoint of the same name.
        writer: the worker that writes the file, if it is still there by then.
        has_mean: whether the file gets the mean of all workers, or the writer's own model.
        average: the averaged state dict that Lightning was given for this checkpoint.
    """

    name: str
    mark: str
    writer: int
    has_mean: bool = True
    average: dict[str, Any] | None = None


class Inquiry(NamedTuple):
    """Whether the first worker has a file at `path`, and all workers' offers for saving there.

    The offers hold at the point of the program that `when` names, until the next collective.
    """

    path: str
    exists: bool
    offers: list[Any]
    when: tuple[Any, ...]


def inquire(run: Run, evaluations: Evaluations, path: str | Path, exists: bool) -> Inquiry:
    """Tell the others whether this worker has found a file, and what it offers. All workers must call this."""
    answers = run.gather_values([exists, _make_offer(run, evaluations, path, is_users_call=False)], "file_exists")
    return Inquiry(str(path), any(found for found, _ in answers), [offer for _, offer in answers], _now(run))


def _now(run: Run) -> tuple[Any, ...]:
    return run.peers.mesh.session, run.peers.world.moment, run.peers.collectives.count


def _make_offer(run: Run, evaluations: Evaluations, path: str | Path, is_users_call: bool) -> list[Any]:
    engine = run.engine
    if engine and engine.consensus.is_applied and not run.trainer.state.finished and engine.consensus.is_changed():
        engine.consensus.restore()
    is_recent = not engine or engine.consensus.is_recent()
    skips = bool(engine and (engine.roster.skips or engine.freshness.is_stale))
    name = "" if run.sites.is_private else os.path.basename(path)
    # The user's next line may read the file on the first worker, and the user's plugin may write on no other.
    needs_first = is_users_call or not is_plain(run.trainer.strategy.checkpoint_io)
    return [name, uuid.uuid4().hex[:16], run.worker, skips, is_recent, evaluations.means.vote(), needs_first]


def agree(
    run: Run, evaluations: Evaluations, path: str | Path, is_users_call: bool, inquiry: Inquiry | None = None
) -> Agreement | None:
    """Agree with the others on the checkpoint's name, model and writer. Return None if this worker saves alone."""
    engine, trainer, world = run.engine, run.trainer, run.peers.world
    # The workers cannot meet after an interrupt, so the first one saves its own state.
    if trainer.interrupted and world.size > 1:
        world.participants = Participants.ECHO
    if run.peers.collectives.is_alone:
        return None
    keeps_seen_model = is_users_call and evaluations.see_users_checkpoint()
    try:
        if inquiry and not is_users_call and (inquiry.path, inquiry.when) == (str(path), _now(run)):
            offers = inquiry.offers
        else:
            offers = run.gather_values(_make_offer(run, evaluations, path, is_users_call), "save_checkpoint")
    except WorkerLost:
        if not trainer.state.finished:
            raise
        # Many scripts save on the main worker only. The other workers have then reached the end of the script.
        world.participants = Participants.ECHO
        world.refresh()  # if the first worker is gone, the next one writes
        return None
    names, tokens, workers, do_skip, are_recent, votes, (needs_first, *_) = zip(*offers, strict=True)
    name = names[0] if all(names) else os.path.basename(path)  # sites do not tell theirs
    if keeps_seen_model:
        return Agreement(name, tokens[0], workers[0], has_mean=False)
    is_evaluating = bool(engine and engine.consensus.is_applied)
    if engine and not all(are_recent):  # the model may have changed on only one worker
        engine.consensus.restore()
        engine.consensus.forget()
        *_, writer = min(zip(means.are_behind(votes), do_skip, workers, strict=True))
        takes_mean = means.is_taken(votes) or (needs_first and means.is_first_outdated(votes))
        if not takes_mean:
            return Agreement(name, tokens[0], workers[0] if needs_first else writer, has_mean=False)
        evaluations.means.take(is_evaluated=evaluations.model == "consensus")
        if is_evaluating:
            engine.consensus.apply()
    return Agreement(name, tokens[0], writer=workers[0])
