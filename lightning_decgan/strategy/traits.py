"""Collects the traits of a program that lead to collectives, so that all workers act on the same ones.

A script may give a callback to one rank alone. If each worker went by its own callbacks, that one would wait in a
collective to which the others never come. So the workers compare their traits when a call of the Trainer begins, and
what one of them has counts for all. A worker that joins later gets the run's traits.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.strategy.introspection.hooks import STEP_HOOKS, has_hook


class Traits(NamedTuple):
    """The traits of one worker's program, or of all workers' programs together.

    Attributes:
        has_epoch_end_hook: whether the user has written `on_train_epoch_end`.
        needs_every_step: false only if the module declares that steps may be skipped, and no hook runs in them.
        monitored: the tokens of the logged values that a callback or a scheduler monitors.
    """

    has_epoch_end_hook: bool = False
    needs_every_step: bool = True
    monitored: Sequence[str] = ()


def own_traits(trainer: Any) -> Traits:
    """Return the traits of this worker's program."""
    may_skip = getattr(trainer.lightning_module, "may_skip_steps", False) and not has_hook(trainer, *STEP_HOOKS)
    tokens = sorted(map(token_for, monitored_names(trainer)))
    return Traits(has_hook(trainer, "on_train_epoch_end"), not may_skip, tokens)


def combined(of_workers: Iterable[Sequence[Any]]) -> Traits:
    """Return the traits that any of the workers has."""
    have_hook, need_steps, monitored = zip(*of_workers, strict=True)
    return Traits(any(have_hook), any(need_steps), sorted(set().union(*monitored)))


def monitored_names(trainer: Any) -> set[str]:
    """Return the names of the logged values that this worker's callbacks and schedulers monitor now."""
    monitors = [getattr(owner, "monitor", None) for owner in (*trainer.callbacks, *trainer.lr_scheduler_configs)]
    lists = [monitor if isinstance(monitor, list | tuple | set | dict) else [monitor] for monitor in monitors]
    return {name for names in lists for name in names if isinstance(name, str)}
