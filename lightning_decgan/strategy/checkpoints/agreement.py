"""Lets the workers agree on a checkpoint's name, and on whether it holds their mean (`evaluation/means.py`).

Callbacks may name a file after a metric that differs between workers; the first worker's name is then used.
"""

from __future__ import annotations

import os
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lightning_decgan.peers import WorkerLost
from lightning_decgan.strategy.evaluation import means
from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run, Stage


@dataclass
class Agreement:
    """What the workers have agreed on for a checkpoint that they save together.

    Attributes:
        name: the file name that this worker uses.
        mark: a random token that tells the shards from those of an older checkpoint of the same name.
        has_mean: whether the file gets the mean of all workers, or the first worker's own model.
        is_stale: whether the weights lack training that the step counts, so that nothing is saved.
        average: the averaged state dict that Lightning was given for this checkpoint.
    """

    name: str
    mark: str
    has_mean: bool = True
    is_stale: bool = False
    average: dict[str, Any] | None = None


def is_catching_up(run: Run) -> bool:
    """Whether this worker has joined with weights that are older than its step, and gossip has yet to replace them."""
    return run.engine is not None and run.stage is Stage.TRAINING and run.engine.is_catching_up


def _make_offer(run: Run, evaluations: Evaluations, path: str | Path) -> list[Any]:
    engine = run.engine
    if engine and engine.consensus.is_applied and not run.trainer.state.finished and engine.consensus.is_changed():
        engine.consensus.restore()
    is_recent = not engine or engine.consensus.is_recent()
    name = "" if run.sites.has_own_data else os.path.basename(path)
    return [name, uuid.uuid4().hex[:16], is_recent, evaluations.vote(), is_catching_up(run)]


def agree(run: Run, evaluations: Evaluations, path: str | Path) -> Agreement | None:
    """Agree with the others on the checkpoint's name and model. Return None if this worker saves alone."""
    engine, trainer, world = run.engine, run.trainer, run.world
    # The workers cannot meet after an interrupt, so the first one saves its own state.
    if trainer.interrupted and world.size > 1:
        world.begin_echoing()
    if run.collectives.is_alone:
        return None
    try:
        offers = run.gather_values(_make_offer(run, evaluations, path), "save_checkpoint")
    except WorkerLost:
        if not trainer.state.finished:
            raise
        # Many scripts save on the main worker only. The other workers have then reached the end of the script.
        world.begin_echoing()
        world.refresh()  # if the first worker is gone, the next one writes
        return None
    names, tokens, are_recent, votes, are_catching_up = zip(*offers, strict=True)
    name = names[0] if all(names) else os.path.basename(path)  # sites do not tell theirs
    is_evaluating = bool(engine and engine.consensus.is_applied)
    has_mean = True
    if engine and not all(are_recent):  # the model may have changed on only one worker
        engine.consensus.restore()
        engine.consensus.forget()
        has_mean = means.is_taken(votes)
        if has_mean:
            evaluations.means.take(is_evaluated=evaluations.model == "consensus")
        if has_mean and is_evaluating:
            engine.consensus.apply()
    # This is asked again, as the last worker with fresh weights may have been lost during the mean.
    is_stale = any(are_catching_up) and all(run.gather_values(is_catching_up(run), "save_checkpoint"))
    return Agreement(name, tokens[0], has_mean, is_stale)
