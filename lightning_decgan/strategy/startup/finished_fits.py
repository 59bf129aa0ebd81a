"""Lets a machine join a script's second or later `fit` under `decgan run`.

The machine runs the script from the top, and so comes to fits that the run has finished. The script may go on to test,
save or build on their models. So each machine keeps the result of every `fit`, and the late one loads it instead of
training. Nobody knows yet who will ask, so a result holds only what may leave a site.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from lightning_decgan.compat.lightning_api import ModelCheckpoint
from lightning_decgan.engine.connection import refuse_to_join
from lightning_decgan.gossip.sharing.policy import SharingPolicy, completed, is_single_number
from lightning_decgan.gossip.workers.sites import Data, data_of
from lightning_decgan.peers.protocols import results
from lightning_decgan.peers.protocols.objects import pack
from lightning_decgan.peers.protocols.transfer import is_over
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints.best_model import PATHS, redirect, savers_of
from lightning_decgan.strategy.checkpoints.format import is_plain
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.utils.files import replaced

_log = logging.getLogger("lightning_decgan")

_MAPPED_BYTES, _MOST_MAPPINGS = 1 << 27, 8
_NEXT_FIT_SECONDS = 60.0  # how long a worker that has just missed a `fit` waits for the run to begin another


class _QuietSharingPolicy(SharingPolicy):
    """A policy that logs nothing, as most results are never sent. The worker that loads one names what it lacks."""

    def name_in_log(self, paths: object) -> None:
        """Do nothing."""


def keep_result(run: Run) -> None:
    """Keep the result of the `fit` that has just ended, once on each machine."""
    trainer, mesh = run.trainer, run.peers.mesh
    if run.is_outside or not run.is_first_of_command:
        return
    try:
        sharing = _QuietSharingPolicy(run.sharing.declarations, lambda: True, set())
        with run.peers.world.solo():  # the user's `state_dict` may have collectives
            weights = sharing.select(run.module.state_dict())
        savers = savers_of(trainer)
        monitors = [saver.monitor for saver in savers]
        _, logged = internals.last_logged(trainer)
        result = {
            "work": mesh.members.own.status["work"],
            "digests": [*data_of(mesh.members.own).digests],
            "weights": weights,
            "savers": [_describe_saver(saver, weights, sharing) for saver in savers],
            "logged": {
                name: float(value)
                for name, value in logged.items()
                if is_single_number(value) and sharing.allows("" if name in monitors else name, value)
            },
        }
        _keep(result, run)
    except Exception as error:  # the script has not asked for this, and must go on without it
        _log.warning("this machine cannot keep the model for machines that join a later fit: %r", error)


def _keep(result: dict[str, Any], run: Run) -> None:
    """Write a result, if it fits into the space that is left for results."""
    kept, session = run.launcher.results, run.peers.mesh.session
    tensors = {leaf for leaf in tree_leaves(result) if isinstance(leaf, Tensor)}
    if sum(tensor.numel() * tensor.element_size() for tensor in tensors) > kept.free_bytes:
        return
    if is_plain(run.trainer.strategy.checkpoint_io):
        with replaced(kept.file(session), flush=False) as file:
            torch.save(result, file)
    else:  # the user's plugin may be there to keep readable weights off the disk, and other sites may lack its key
        kept.in_memory[session] = pack(result).tobytes()


def _describe_saver(saver: ModelCheckpoint, final: Mapping[str, Any], sharing: SharingPolicy) -> dict[str, Any]:
    """Return a callback's best score, and the weights at each of its `PATHS`; None for a file that cannot be read."""
    described: dict[str, Any] = {"score": None if saver.best_model_score is None else float(saver.best_model_score)}
    known = final
    for attribute in (attribute for attribute in PATHS if getattr(saver, attribute)):
        described[attribute] = None
        others = [final] if known is final else [known, final]
        with suppress(Exception):  # it may be at a URL, hold pickled objects, or have a plugin's format
            described[attribute] = known = _read_weights(getattr(saver, attribute), sharing, others)
    return described


def _read_weights(path: str, sharing: SharingPolicy, others: list[Mapping[str, Any]]) -> dict[str, Any]:
    """Return a checkpoint's weights, with the tensors of `others` where they are equal, as those are saved once."""

    def map_file() -> dict[str, Any]:
        return sharing.select(torch.load(path, "cpu", weights_only=True, mmap=True)["state_dict"])

    weights = map_file()
    # What was read of a mapped file stays in this process's memory, so a large one is mapped anew for each part.
    parts = min(math.ceil(os.path.getsize(path) / _MAPPED_BYTES), _MOST_MAPPINGS)
    for part in range(parts):
        mapped = weights if parts == 1 else map_file()
        compared = [*mapped.items()][part::parts]
        for other in others:
            weights.update({name: other[name] for name, it in compared if _is_same(it, other.get(name))})
    return weights


def _is_same(one: Any, other: Any) -> bool:
    are_dense = all(isinstance(each, Tensor) and each.layout == torch.strided for each in (one, other))
    return are_dense and one.dtype == other.dtype and torch.equal(one.cpu(), other.cpu())


def take_result(run: Run) -> bool:
    """If the run has gone on to a later `fit`, load its result of this one. Return whether that was so.

    Raises:
        SystemExit: the run has no such result; the log says why.
    """
    launcher, mesh = run.launcher, run.peers.mesh
    if not run.is_outside or not is_over(mesh) or not (later := _wait_for_later_fit(run)):
        return False
    _log.info("the run has finished this fit and is in a later one, so this worker copies the finished model")
    if (result := results.fetch(mesh)) is None:
        _refuse(run, f"no machine has sent its model (each keeps {results.MOST_BYTES / 1e9:g} GB of such models)")
    digests = [*data_of(mesh.members.own).digests]
    has_later_data = digests and digests != result["digests"] and any(digests == [*data.digests] for data in later)
    if result["work"] != mesh.members.own.status["work"] or has_later_data:
        _refuse(run, "it had another model, other settings or other data. All scripts must make the same calls of fit")
    with suppress(OSError, RuntimeError):  # the disk may be full
        _keep(result, run)  # for later machines, and before this one's own buffers complete it
    _load(result, run, os.path.join(launcher.journal.folder, f"fit-{mesh.session}-of-worker-{mesh.worker}"))
    mesh.tell(data=[*Data(setting=run.settings.data)])  # beside a later fit's data, this one's looks like another site
    launcher.restart.note_begin()  # after a death, a checkpoint of the next fit must not be taken for this one's
    return True


def _wait_for_later_fit(run: Run) -> list[Data]:
    """Return the data of the workers that are in a later `fit`; nothing if the run does not begin one soon."""
    mesh = run.peers.mesh

    def later() -> list[Data]:
        rows = (row for row in mesh.members.living if row.number in mesh.view.workers)
        return [data_of(row) for row in rows if data_of(row).session > max(mesh.session, row.status.get("over", 0))]

    with mesh.changed:
        mesh.changed.wait_for(lambda: later() or not mesh.view.workers, _NEXT_FIT_SECONDS)
        return later()


def _load(result: dict[str, Any], run: Run, folder: str) -> None:
    """Give the module and the Trainer a result, and write the checkpoints that the script may open into `folder`."""
    trainer, own = run.trainer, run.module.state_dict()
    lacking = [name for name in own if name not in result["weights"]]
    run.module.load_state_dict(completed(result["weights"], own), strict=False)  # `state_dict` may leave some out
    trainer.callback_metrics.update({name: torch.tensor(value) for name, value in result["logged"].items()})
    for number, (saver, described) in enumerate(zip(savers_of(trainer), result["savers"], strict=False)):
        saver.best_model_score = None if described["score"] is None else torch.tensor(described["score"])
        for attribute in (attribute for attribute in PATHS if attribute in described):
            if described[attribute] is None:
                lacking.append(attribute)
                continue
            checkpoint = internals.dump_checkpoint(trainer) | {"state_dict": completed(described[attribute], own)}
            file = os.path.join(folder, f"{attribute}-{number}{saver.FILE_EXTENSION}")
            trainer.strategy.checkpoint_io.save_checkpoint(checkpoint, file)
            internals.wait_until_written(trainer.strategy.checkpoint_io)
            redirect(saver, attribute, file)
    _log.warning(
        "fit returns with the run's weights and scores. This worker has run none of its batches, and lacks %s",
        ", ".join(["the optimizers' state", "the step count", "what hooks have computed", *lacking]),
    )


def _refuse(run: Run, why: str) -> NoReturn:
    refuse_to_join(run.peers, f"the run is in a later fit, and this worker cannot pass over the finished one: {why}")
