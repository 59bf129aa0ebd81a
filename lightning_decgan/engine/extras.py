"""Lists what a run adds to plain gossip, so that nobody takes it for the textbook's method."""

from __future__ import annotations

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.compression import Exact


def list_extras(engine: Engine) -> list[str]:
    """Return a few words for each addition that is in use."""
    extras = engine._optimizers.scale.describe()
    if engine._optimizers.slow_momentum.leads:
        extras.append("slow momentum")
    if engine._settings.corrects(engine.roster.has_sites) and engine._optimizers.scale.workers > 1:
        extras.append("gradients corrected for the workers' different data")
    if (compression := engine._exchanges.compression) not in (None, Exact()):
        extras.append(f"compression {compression}")
    if engine._settings.outer is not None:
        extras.append(f"outer step {engine._settings.outer}")
    if engine.group.size > 1:
        extras.append(f"{engine.group.size} devices train as one")
    return extras
