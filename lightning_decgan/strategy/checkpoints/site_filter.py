"""Takes a Lightning checkpoint apart for the list in `gossip/sharing/policy.py`, and completes it where it arrives.

The receiver puts its own hyperparameters, buffers and other state in the place of what has stayed at the sender's site.
So hooks find all their entries, and a file that was sent loads like any other. A site that resumes takes that state
from its own checkpoint (`own_state.py`).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from lightning_decgan.compat.lightning_api import PACKAGE, ModelCheckpoint
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import STAYS, Limit, SharingPolicy, completed, is_incomplete
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import epoch_lengths, site_paths
from lightning_decgan.strategy.checkpoints.format import (
    MANIFEST_KEY,
    add_manifest,
    manifest_for_others,
    with_plain_settings,
)
from lightning_decgan.strategy.checkpoints.own_state import SITES_KEY
from lightning_decgan.strategy.data.own_data import FOR_OTHER_SITES
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection.hooks import is_library
from lightning_decgan.utils.local_state import without_local_state

_log = logging.getLogger("lightning_decgan")

HYPERPARAMETER_KEYS = ("hyper_parameters", "hparams_name", "hparams_type")
"""The keys under which Lightning saves a module's hyperparameters."""

# These entries hold the Trainer's counters, and the state of optimizers and schedulers.
_OF_THE_TRAINER = (
    *("epoch", "global_step", "pytorch-lightning_version", "loops"),
    *("optimizer_states", "lr_schedulers", internals.REST_KEY, epoch_lengths.KEY, SITES_KEY),
)
_BY_NAME = "callbacks_by_name"  # replaces "callbacks" between sites, as a `state_key` may quote a callback's arguments
_STAYED = "decgan_stayed"  # lists the undeclared state that a checkpoint has been sent without
_DATAMODULE, _LOADERS = "trainer.datamodule", "the state of the loaders"


def for_others(checkpoint: Mapping[str, Any], run: Run) -> dict[str, Any]:
    """Return the part of a checkpoint that other workers may get."""
    sharing, stayed = run.sharing.fixed(), set[str]()
    sent = _select(checkpoint, run, sharing, stayed)
    leave_out_local_state(sent)
    if sharing.limit() is Limit.LIKE_DDP:  # with `data="own"` the user has said that each site has its own state
        sent[_STAYED] = sorted(stayed)
        if manifest := manifest_for_others(checkpoint):
            sent[MANIFEST_KEY] = manifest
    return sent


def lacking_in(received: Mapping[str, Any], own: Mapping[str, Any]) -> list[str]:
    """Return the undeclared state that another worker's `for_others` has left out, and that `own` cannot replace.

    This machine's own checkpoint must be of the same step, except for the state of this machine's data.
    """
    if own.get("global_step") == received.get("global_step") and own:
        return []
    names = (name for name in received.get(_STAYED, ()) if not own or name not in (_DATAMODULE, _LOADERS))
    return [name or "an entry that on_save_checkpoint adds" for name in names]


def leave_out_local_state(checkpoint: dict[str, Any]) -> None:
    """Take out of a checkpoint what its optimizers learn anew on each machine. Their own state does not change."""
    if isinstance(states := checkpoint.get("optimizer_states"), list):
        checkpoint["optimizer_states"] = [*map(without_local_state, states)]


def from_other(checkpoint: dict[str, Any], run: Run) -> dict[str, Any]:
    """Return the result of another worker's `for_others`, completed with this worker's own state and paths."""
    callbacks = run.sharing.declarations.callbacks
    if _BY_NAME in checkpoint:
        named = checkpoint.pop(_BY_NAME).items()
        checkpoint["callbacks"] = {callbacks[name].state_key: state for name, state in named if name in callbacks}
    manifest = None if checkpoint.pop(_STAYED, None) is None else checkpoint.pop(MANIFEST_KEY, None)
    # The sender may have other declarations.
    checkpoint = _select(checkpoint, run, run.sharing.fixed(Limit.NONE), set())
    read = run.take_own_checkpoint()
    saved = read() if run.sites.is_private or is_incomplete(checkpoint) else {}
    states, saved_states = checkpoint.get("callbacks", {}), saved.get("callbacks", {})
    for callback in callbacks.values():
        if (key := callback.state_key) in states:
            states[key] = callback_state_from_other(callback, states[key], run, saved_states.get(key))
    if (datamodule := type(run.trainer.datamodule).__qualname__) in saved:
        checkpoint.setdefault(datamodule, saved[datamodule])
    for name, loop in saved.get("loops", {}).items():
        if name in checkpoint.get("loops", {}) and not checkpoint["loops"][name].get("state_dict"):
            checkpoint["loops"][name]["state_dict"] = loop.get("state_dict", {})  # the state of the loaders
    if is_incomplete(checkpoint):
        with run.world.solo():  # hooks that save a checkpoint may have collectives
            own = saved or _own_entries(run)
        never_own = (*_OF_THE_TRAINER, "callbacks", MANIFEST_KEY)
        completed(checkpoint, {key: value for key, value in own.items() if key not in never_own})
    if manifest is not None:
        add_manifest(checkpoint, manifest)
    return checkpoint


def callback_state_for_others(
    callback: Any, state: Any, run: Run, sharing: SharingPolicy, stayed: set[str] | None = None
) -> Any:
    """Return the part of a callback's state that other workers may get. `stayed` is as for `SharingPolicy.select`."""
    name = next(name for name, known in sharing.declarations.callbacks.items() if known is callback)
    if not isinstance(state, Mapping):
        whole = sharing.select({name: state}, stayed=stayed)
        return whole.get(name, whole)
    if isinstance(callback, ModelCheckpoint) and sharing.is_private():
        state = site_paths.public_state(run, state)
    return sharing.select(state, name, _keys_of_lightning(callback), stayed)


def callback_state_from_other(callback: Any, state: Any, run: Run, saved: Any = None) -> Any:
    """Return another worker's callback state, completed with this worker's paths and its own or `saved` state."""
    if isinstance(callback, ModelCheckpoint):
        state = site_paths.own_state(run, state, callback)
    if not is_incomplete(state):
        return state
    if saved is not None:
        return completed(state, saved) if isinstance(saved, Mapping) else saved
    try:
        with run.world.solo():
            own = callback.state_dict()
    except Exception as error:  # it may need a batch first
        _log.warning("%s keeps its own state, which it cannot save yet: %r", type(callback).__name__, error)
        return {}
    return completed(state, own) if own and isinstance(own, Mapping) else {}


def _select(checkpoint: Mapping[str, Any], run: Run, sharing: SharingPolicy, stayed: set[str]) -> dict[str, Any]:
    entries = dict(checkpoint)
    is_private = sharing.is_private()
    sent = {"state_dict": sharing.select(entries.pop("state_dict"), stayed=stayed)} if "state_dict" in entries else {}
    if (states := entries.pop("callbacks", None)) is not None:
        selected = sent[_BY_NAME if is_private else "callbacks"] = {} if is_private else {**states}
        for name, callback in sharing.declarations.callbacks.items():
            if (key := callback.state_key) in states:
                state = callback_state_for_others(callback, states[key], run, sharing, stayed)
                selected[name if is_private else key] = state
    if is_private:
        sent |= _take_out_data(entries, run, sharing, stayed)
    trusted = (*_OF_THE_TRAINER, type(run.trainer.precision_plugin).__qualname__)
    return {**sharing.select(entries, trusted=trusted, stayed=stayed), **sent}


def _take_out_data(entries: dict[str, Any], run: Run, sharing: SharingPolicy, stayed: set[str]) -> dict[str, Any]:
    """Remove the hyperparameters and the state of the DataModule and its loaders; return what is sent instead."""
    replacements = entries.pop(FOR_OTHER_SITES, {})
    sent = {key: value for key, value in replacements.items() if value is not None}
    sent |= {STAYS: True} if len(sent) < len(replacements) else {}
    datamodule = type(run.trainer.datamodule).__qualname__  # Lightning saves its state under the name of its class
    if entries.get(datamodule) and not is_library(type(run.trainer.datamodule).state_dict.__module__):
        declared = {sharing.declarations.of(f"{_DATAMODULE}.{key}") for key in entries[datamodule]}
        if declared == {Declared.SHARED}:
            sent[datamodule] = entries[datamodule]
        elif declared != {Declared.OWN}:
            stayed.add(_DATAMODULE)
    for key in [*entries]:
        if key in (datamodule, MANIFEST_KEY, *replacements) or str(key).startswith("datamodule_"):
            del entries[key]
    if hyperparameters := {key: entries.pop(key) for key in HYPERPARAMETER_KEYS if key in entries}:
        sent |= hyperparameters if sharing.declarations.of("hparams") is Declared.SHARED else {STAYS: True}
        if sharing.limit() is Limit.OWN_DATA:
            sharing.name_in_log(["hparams"])
    if "loops" in entries:
        if any(loop.get("state_dict") for loop in entries["loops"].values()):
            stayed.add(_LOADERS)
        entries["loops"] = {name: {**loop, "state_dict": {}} for name, loop in entries["loops"].items()}
    return sent


def _keys_of_lightning(callback: Any) -> set[str]:
    """Return the keys that Lightning's own code writes into a callback's state, except for a copy of the model."""
    base: Any = next(cls for cls in type(callback).__mro__ if cls.__module__.startswith(f"{PACKAGE}."))
    return {*base.state_dict(callback)} - {"average_model_state"}


def _own_entries(run: Run) -> dict[str, Any]:
    """Return this worker's present state as a checkpoint."""
    try:
        return with_plain_settings(internals.dump_checkpoint(run.trainer))
    except Exception as error:  # a hook may need a batch first
        _log.warning(
            "a checkpoint lacks the entries that have stayed at another site, and this worker cannot save its own yet"
            " (%r). If on_load_checkpoint needs one, name it by --shared-attribute on every machine",
            error,
        )
        return {"state_dict": run.module.state_dict()}
