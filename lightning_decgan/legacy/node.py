"""What a `Node` once offered itself, and its engine offers now."""

from __future__ import annotations

from operator import attrgetter

from lightning_decgan.legacy import restore
from lightning_decgan.node import Node

_OF_THE_ENGINE = "clock", "correction", "events", "gossiper", "peers", "release", "roster", "settings", "sites", "steps"

for _name in _OF_THE_ENGINE:
    restore.attribute(Node, _name, f"Node.engine.{_name}", attrgetter(f"engine.{_name}"))
