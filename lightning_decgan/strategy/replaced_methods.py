"""Routes methods of Lightning to the parts of the strategy. `compat/patches.py` says what each is for.

A handler gets Lightning's original method as its first argument, and decides whether and how to run it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch

from lightning_decgan.compat.patches import patch
from lightning_decgan.strategy.base_strategy import WorkerStrategy
from lightning_decgan.strategy.checkpoints.saving import Checkpoints
from lightning_decgan.strategy.fit import Fit
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.internals import batches_done, stop_and_save_callbacks
from lightning_decgan.strategy.outputs.metric_sync import Logs


class Parts(Protocol):
    """The parts of the strategy. `fit` exists only during a call of that name."""

    run: Run
    checkpoints: Checkpoints
    logs: Logs
    fit: Fit | None


Route = Callable[[Parts, Any], Callable[..., Any] | None]
"""Gets the strategy and the object whose method is called, and returns the handler; None leaves it to Lightning."""

# These are functions of this module, because a patched Trainer must stay picklable.


def _advance(strategy: Parts, _: Any) -> Callable[..., None] | None:
    return strategy.fit.loop.advance if strategy.fit else None


def _after_batch(strategy: Parts, _: Any) -> Callable[..., None] | None:
    return strategy.fit.loop.after_batch if strategy.fit else None


def _begin_epoch(strategy: Parts, _: Any) -> Callable[..., None] | None:
    return strategy.fit.loop.begin_epoch if strategy.fit else None


def _end_epoch(strategy: Parts, _: Any) -> Callable[..., None] | None:
    return strategy.fit.loop.end_epoch if strategy.fit else None


def _clip_gradients(strategy: Parts, _: Any) -> Callable[..., None] | None:
    return strategy.fit.loop.clip_gradients if strategy.fit else None


def _run_batch_end_hook(strategy: Parts, callback: Any) -> Callable[..., None] | None:
    return partial(strategy.fit.loop.run_batch_end_hook, callback) if strategy.fit else None


def _save(strategy: Parts, _: Any) -> Callable[..., None]:
    return strategy.checkpoints.save


def _resume(strategy: Parts, _: Any) -> Callable[..., None]:
    return strategy.checkpoints.resume


def _log(strategy: Parts, _: Any) -> Callable[..., None]:
    return strategy.logs.log


def _log_metrics(strategy: Parts, _: Any) -> Callable[..., None]:
    return strategy.logs.log_metrics


def _make_loaders(strategy: Parts, _: Any) -> Callable[..., Any]:
    return strategy.run.make_loaders


def _profile(strategy: Parts, _: Any) -> Callable[..., Any] | None:
    run = strategy.run
    # In rounds only a checkpoint needs to know who reads an epoch's length, and an epoch's first step shows that.
    is_first_step = batches_done(run.trainer) <= run.trainer.accumulate_grad_batches
    is_watched = run.settings.plan.may_miss_batches or is_first_step
    return partial(run.accesses.profile, run.trainer) if is_watched else None


def install(trainer: Any) -> None:
    """Replace Lightning's methods on this Trainer's objects. It is safe to call this more than once."""
    fit_loop, epoch_loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
    _replace(epoch_loop, "advance", trainer, _advance)
    _replace(epoch_loop, "on_advance_end", trainer, _after_batch)
    _replace(fit_loop, "on_advance_start", trainer, _begin_epoch)
    _replace(fit_loop, "on_advance_end", trainer, _end_epoch)
    _replace(trainer, "save_checkpoint", trainer, _save)
    _replace(trainer._checkpoint_connector, "resume_start", trainer, _resume)
    _replace(trainer.precision_plugin, "clip_gradients", trainer, _clip_gradients)
    _replace(trainer.profiler, "profile", trainer, _profile)
    _replace(trainer._logger_connector, "log_metrics", trainer, _log_metrics)
    for loop in (epoch_loop, epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
        _replace(loop._results, "log", trainer, _log)
    for loop in (fit_loop, epoch_loop.val_loop):
        _replace(loop._data_source, "dataloader", trainer, _make_loaders)
    for callback in stop_and_save_callbacks(trainer):
        _replace(callback, "on_train_batch_end", None, _run_batch_end_hook)


def _replace(owner: Any, name: str, trainer: Any, route: Route) -> None:
    """Route the method `name` of one object to a part of the strategy.

    Args:
        owner: the object whose method is replaced.
        name: the name of the method.
        trainer: the Trainer whose strategy handles the call; None for a callback's hook, which is passed its Trainer.
        route: finds the handler.
    """
    if not hasattr(owner, name):
        raise RuntimeError(
            f"this version of Lightning has no {type(owner).__name__}.{name}; install one that lightning_decgan"
            " supports (see its pyproject.toml)"
        )
    # The user may have wrapped the method on this object, before this patch or after that of an earlier run.
    installed = vars(owner).setdefault("_gossip_patches", {})
    if (earlier := installed.get(name)) is not None:
        if vars(owner).get(name) is earlier:
            return
        earlier.route = None
    kind = _UncompiledPatch if name == "log" else _Patch
    installed[name] = kind(owner, name, trainer, route, vars(owner).get(name))
    patch(owner, **{name: installed[name]})


@dataclass(eq=False, repr=False)
class _Patch:
    """Calls a handler with the original method, or that method alone if the strategy lacks the handler just now.

    The attributes are those of `_replace`. `wrapper` is what the user has put in place of the class's method.
    """

    owner: Any
    name: str
    trainer: Any
    route: Route | None
    wrapper: Callable[..., Any] | None

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        original = self.wrapper or getattr(type(self.owner), self.name).__get__(self.owner)
        # A callback gets its Trainer as an argument, because it may have moved to another Trainer since it was patched.
        trainer = self.trainer or kwargs.get("trainer") or next(each for each in args if hasattr(each, "strategy"))
        is_routed = isinstance(trainer.strategy, WorkerStrategy)  # a search for the batch size has another strategy
        handler = self.route(trainer.strategy, self.owner) if self.route and is_routed else None
        if handler is None:
            return original(*args, **kwargs)
        return handler(original, *args, **kwargs)


class _UncompiledPatch(_Patch):
    """A patch that `torch.compile` does not trace, just as it does not trace Lightning's own `log`."""

    __call__ = torch.compiler.disable(_Patch.__call__)
