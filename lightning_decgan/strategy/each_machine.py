"""Lets each machine of `decgan run` write the file that the first worker has saved, unless they share a disk."""

from __future__ import annotations

import logging
from collections.abc import Callable

from lightning_decgan.files import stamp_of
from lightning_decgan.peers.meeting import Peers
from lightning_decgan.peers.open_run import OpenRun
from lightning_decgan.peers.world import Participants

_log = logging.getLogger("lightning_decgan")


def save_on_each_machine(peers: Peers, path: str, step: int, write: Callable[[], None]) -> None:
    """Call `write` once on each machine that does not see the first worker's file. All workers must call this.

    All workers must hold the same weights, so that nothing needs to be sent.
    """
    open_run = OpenRun.of_this_process()
    if open_run is None or peers.collectives.is_alone:
        return
    first_stamp, *_ = peers.collectives.gather_values("save_checkpoint", stamp_of(path)).values()
    if open_run.is_first_of_command(peers):
        try:
            if "://" not in path and stamp_of(path) != first_stamp:
                with peers.world.among(Participants.SOLO):
                    write()
            # Only the script knows how to resume from this file.
            open_run.journal.note_checkpoint(path, step, can_resume=False)
        except OSError as error:  # the script may have a folder that exists only on the first machine
            _log.error("this machine could not save its model: %s", error)
    peers.collectives.gather_values("save_checkpoint", None)  # the script's next line may read the file
