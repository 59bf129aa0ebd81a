"""What `OuterNesterov` once offered."""

from __future__ import annotations

from lightning_decgan.gossip.outer import OuterNesterov, OuterState
from lightning_decgan.gossip.tensors.vector import FlatVector
from lightning_decgan.legacy import restore


@restore.method(OuterNesterov, "DecentralizedGossipStrategy(outer=...), which begins it")
def begin(self: OuterNesterov, vector: FlatVector) -> OuterState:
    """The state of a run that begins at the vector's present values."""
    state = OuterState(self, vector)
    vector.write(state.point)
    vector.wait_until_written()
    return state
