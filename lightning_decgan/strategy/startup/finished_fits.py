"""Lets a machine join a script's second or later `fit` under `decgan run`.

The machine runs the script from the top, and so comes to fits that the run has finished. The script may go on to test,
save or build on their models. So each machine keeps the result of every `fit`, and the late one loads it instead of
training. A result is the copy that a joining worker would get, with the checkpoints that the script may open. Nobody
knows yet who will ask, so without `data="shared"` it holds only what may leave a machine.
"""

from __future__ import annotations

import logging
import math
import os
import pickle
from contextlib import suppress
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_decgan.engine.fit_results import FitResults
from lightning_decgan.gossip.joining.unsaved import find_unsaved, load_unsaved
from lightning_decgan.gossip.sharing.policy import Limit, SharingPolicy, is_single_number
from lightning_decgan.peers.protocols import results
from lightning_decgan.peers.protocols.objects import pack
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import sending, site_filter
from lightning_decgan.strategy.checkpoints.best_model import PATHS, redirect, savers_of
from lightning_decgan.strategy.checkpoints.format import is_plain, save_and_wait
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.utils.files import replaced
from lightning_decgan.utils.temporary import changed

_log = logging.getLogger("lightning_decgan")

_MAPPED_BYTES, _MOST_MAPPINGS = 1 << 27, 8


class _FixedSharingPolicy(SharingPolicy):
    """A policy that no change of the workers affects. It logs nothing, as most results are never sent."""

    def fixed(self, limit: Limit | None = None) -> SharingPolicy:
        """Return this policy."""
        return self

    def name_in_log(self, paths: object) -> None:
        """Do nothing."""


def keep_result(run: Run, adapter: TrainerAdapter) -> None:
    """Keep the result of the `fit` that has just ended, once on each machine."""
    trainer = run.trainer
    if run.is_outside or not run.directory.is_first_of_command:
        return
    try:
        limit = run.sites.limit
        if limit is Limit.NONE and run.settings.data != "shared":  # so far the run has no other machine
            limit = Limit.LIKE_DDP
        sharing = _FixedSharingPolicy(run.sharing.declarations, lambda: limit, set())
        with (
            run.world.solo(),  # hooks that save a checkpoint may have collectives
            changed(run, fixed_sharing=sharing),
            changed(adapter.attributes, sharing=sharing),
        ):
            copy = adapter.copy()
            checkpoints = _read_checkpoints(run, copy)
        _, logged = internals.last_logged(trainer)
        result = {
            **FitResults(run.connection).identify(),
            "copy": copy,
            "unsaved": find_unsaved(run.module, copy["state_dict"], sharing.kept_buffers(run.module)),
            "checkpoints": checkpoints,
            "logged": {
                name: float(value)
                for name, value in logged.items()
                if is_single_number(value) and sharing.allows(name, value)
            },
        }
        _keep(result, run)
    except Exception as error:  # the script has not asked for this, and must go on without it
        _log.warning("this machine cannot keep the model for machines that join a later fit: %r", error)


def _keep(result: dict[str, Any], run: Run) -> None:
    """Write a result, if it fits into the space that is left for results."""
    kept, session = run.launcher.results, run.connection.session
    tensors = {leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)}
    if sum(tensor.numel() * tensor.element_size() for tensor in tensors) > kept.free_bytes:
        return
    if is_plain(run.trainer.strategy.checkpoint_io):
        with replaced(kept.file(session), flush=False) as file:
            torch.save(result, file)
    else:  # the user's plugin may be there to keep readable weights off the disk, and other sites may lack its key
        kept.in_memory[session] = pack(result).tobytes()


def _read_checkpoints(run: Run, final: dict[str, Any]) -> list[dict[str, Any]]:
    """Return for each `ModelCheckpoint` the files at its `PATHS`, or the name of the error that reading one gives."""
    known = [final]
    found: list[dict[str, Any]] = []
    for saver in savers_of(run.trainer):
        files: dict[str, Any] = {}
        found.append(files)
        for attribute in PATHS:
            path = getattr(saver, attribute)
            if not path or "://" in path:  # a URL opens on every machine
                continue
            try:
                files[attribute] = _read_checkpoint(path, run, known)
                known.append(files[attribute])
            except Exception as error:  # it may hold pickled objects, or be on another machine
                files[attribute] = type(error).__name__
    return found


def _read_checkpoint(path: str, run: Run, others: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a checkpoint with the tensors of `others` where they are equal, as those are saved once."""
    is_mapped = is_plain(run.trainer.strategy.checkpoint_io)

    def read_file() -> dict[str, Any]:
        checkpoint = torch.load(path, "cpu", weights_only=True, mmap=True) if is_mapped else sending.read(path, run)
        return site_filter.for_others(checkpoint, run)

    checkpoint = read_file()
    places, of_others = _places(checkpoint), [*map(_places, others)]
    # What was read of a mapped file stays in this process's memory, so a large one is mapped anew for each part.
    parts = min(math.ceil(os.path.getsize(path) / _MAPPED_BYTES), _MOST_MAPPINGS) if is_mapped else 1
    for part in range(parts):
        compared = places if parts == 1 else _places(read_file())
        for keys, holder in [*compared.items()][part::parts]:
            candidates = (other[keys][keys[-1]] for other in of_others if keys in other)
            if (same := next((each for each in candidates if _is_same(holder[keys[-1]], each)), None)) is not None:
                places[keys][keys[-1]] = same
    return checkpoint


def _places(state: Any, keys: tuple[Any, ...] = ()) -> dict[tuple[Any, ...], Any]:
    """Return the dictionary or list that holds each tensor of a checkpoint, by the keys that lead to that tensor."""
    places: dict[tuple[Any, ...], Any] = {}
    if isinstance(state, dict | list):
        for key, value in state.items() if isinstance(state, dict) else enumerate(state):
            places |= {(*keys, key): state} if isinstance(value, Tensor) else _places(value, (*keys, key))
    return places


def _is_same(one: Any, other: Any) -> bool:
    are_dense = all(isinstance(each, Tensor) and each.layout == torch.strided for each in (one, other))
    return are_dense and one.dtype == other.dtype and torch.equal(one.cpu(), other.cpu())


def take_result(run: Run, adapter: TrainerAdapter) -> bool:
    """If the run has gone on to a later `fit`, load its result of this one. Return whether that was so.

    Raises:
        SystemExit: the run has no such result; the log says why.
    """
    launcher, fit_results = run.launcher, FitResults(run.connection)
    if not run.is_outside or not fit_results.wait_for_later_fit():
        return False
    _log.info("the run has finished this fit and is in a later one, so this worker copies the finished model")
    try:
        result = fit_results.fetch()
    except pickle.UnpicklingError:
        _refuse(run, "its checkpoint holds Python objects. Let state_dict and on_save_checkpoint give plain values")
    if result is None:
        _refuse(run, f"no machine has sent its model (each keeps {results.MOST_BYTES / 1e9:g} GB of such models)")
    if not fit_results.is_of_this_fit(result):
        _refuse(run, "it had another model, other settings or other data. All scripts must make the same calls of fit")
    with suppress(OSError, RuntimeError):  # the disk may be full
        _keep(result, run)  # for later machines, and before this one's own buffers complete it
    folder = os.path.join(launcher.journal.folder, f"fit-{run.connection.session}-of-worker-{run.worker}")
    _load(result, run, adapter, folder)
    fit_results.withdraw_data()
    launcher.restart.note_begin()  # after a death, a checkpoint of the next fit must not be taken for this one's
    return True


def _load(result: dict[str, Any], run: Run, adapter: TrainerAdapter, folder: str) -> None:
    """Give the module and the Trainer a result, and write the checkpoints that the script may open into `folder`."""
    trainer = run.trainer
    adapter.begin_training()
    adapter.take_over(result["copy"], is_new=True)
    with adapter.refusing_lack():
        adapter.state_transfer.check_after_first_step()  # no step will build what is lacking
    load_unsaved(run.module, result["unsaved"])
    trainer.callback_metrics.update(
        {name: torch.tensor(value, device="cpu") for name, value in result["logged"].items()}
    )
    for number, (saver, files) in enumerate(zip(savers_of(trainer), result["checkpoints"], strict=False)):
        for attribute in (attribute for attribute in PATHS if attribute in files):
            if isinstance(files[attribute], str):
                _log.warning("%s is empty here, as the run could not read that file (%s)", attribute, files[attribute])
                redirect(saver, attribute, "")
                continue
            file = os.path.join(folder, f"{attribute}-{number}{saver.FILE_EXTENSION}")
            save_and_wait(trainer.strategy.checkpoint_io, site_filter.from_other(files[attribute], run), file)
            redirect(saver, attribute, file)
    internals.call_hook(trainer, "on_fit_end")  # the result was taken before this hook


def _refuse(run: Run, why: str) -> NoReturn:
    reason = f"the run is in a later fit, and this worker cannot pass over the finished one: {why}"
    run.connection.refuse_to_join(reason)
