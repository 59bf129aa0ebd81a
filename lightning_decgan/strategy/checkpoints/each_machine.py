"""Lets each machine of `decgan run` write the file that the first worker has saved, unless they share a disk."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable

from lightning_decgan.compat.lightning_api import CheckpointIO
from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.peers.rendezvous.elastic import current_launcher
from lightning_decgan.strategy import internals
from lightning_decgan.utils.files import stamp_of

_log = logging.getLogger("lightning_decgan")

_saved: dict[str, list[int] | None] = {}  # the paths so far, each with its stamp if this worker has written a copy


def save_on_each_machine(
    connection: Connection, path: str, step: int, write: Callable[[], None], plugin: CheckpointIO
) -> None:
    """Call `write` once on each machine that does not see the first worker's file. All workers must call this.

    All workers must hold the same weights, so that nothing needs to be sent. Scripts remove their old files on the
    first worker only, so the copies of those are removed here, by the `plugin` that `write` uses.
    """
    launcher = current_launcher()
    if connection.collectives.is_alone:
        return
    gone = [old for old in _saved if not stamp_of(old)]
    report = stamp_of(path), [*map(_token, gone)]
    (first_stamp, removed), *_ = connection.collectives.gather_values("save_checkpoint", report).values()
    for old in gone:
        del _saved[old]
    _saved[path] = None
    if connection.directory.is_first_of_command:
        try:
            if "://" not in path and stamp_of(path) != first_stamp:
                with connection.world.solo():
                    write()
                internals.wait_until_written(plugin)
                for old, stamp in _saved.items():
                    if _token(old) in removed and stamp_of(old) == stamp:
                        plugin.remove_checkpoint(old)
                _saved[path] = stamp_of(path)
            # Only the script knows how to resume from this file.
            launcher.journal.note_checkpoint(path, step, can_resume=False)
        except OSError as error:  # the script may have a folder that exists only on the first machine
            _log.error("this machine could not save its model: %s", error)
    connection.collectives.gather_values("save_checkpoint", None)  # the script's next line may read the file


def _token(path: str) -> str:
    """Return what identifies a file on all machines, without telling them its folder."""
    return token_for(os.path.basename(path) if os.path.isabs(path) else path)
