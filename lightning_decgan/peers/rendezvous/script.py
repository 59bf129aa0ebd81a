"""Warns if a machine's training script differs from the run's script, for example in a constant."""

from __future__ import annotations

import hashlib
import logging
import sys
from contextlib import suppress
from pathlib import Path

from lightning_decgan.peers.membership.members import Row

_log = logging.getLogger("lightning_decgan")


def digest_script() -> str:
    """Return a hash of the script that this process runs, ignoring line endings, or "" if it cannot be read."""
    with suppress(OSError):
        lines = _script_path().read_bytes().rstrip().splitlines()
        return hashlib.sha256(b"\n".join(lines)).hexdigest()[:8]
    return ""


def warn_of_other_script(own: Row, first: Row, marker: Path) -> None:
    """Warn if two workers' scripts differ. Only the worker that creates the file `marker` warns, so one per machine."""
    digests = {row.status.get("script") for row in (own, first)}
    if len(digests) == 1 or not all(digests):
        return
    with suppress(OSError):
        marker.touch(exist_ok=False)
        _log.warning(
            "%s differs from the script on %s. That is fine for paths or a batch size. If a constant of the training"
            " differs, the machines train towards different goals: copy the script from there",
            _script_path().name,
            first.endpoint.host,
        )


def _script_path() -> Path:
    return Path(getattr(sys.modules["__main__"], "__file__", ""))
