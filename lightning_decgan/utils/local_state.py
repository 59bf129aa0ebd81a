"""The part of an optimizer's state that stays on its machine. Optimizers fill it, and gossip leaves it out."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

LOCAL_KEY = "local_to_machine"
"""An entry in the state of a parameter. An optimizer that finds it missing learns it anew from its own gradients.

It is a dictionary with a second moment `exp_avg_sq` in any orthonormal basis, its own count `step`, and anything else.
"""


def without_local_state(state_dict: Any) -> Any:
    """Return an optimizer's state dict without the entries that stay on this machine. No tensor is copied."""
    states = state_dict.get("state") if isinstance(state_dict, Mapping) else None
    if not isinstance(states, Mapping) or not any(map(has_local_state, states.values())):
        return state_dict  # other packages' optimizers may save anything
    shared = {}
    for index, state in states.items():
        shared[index] = {name: value for name, value in state.items() if name != LOCAL_KEY}
    return {**state_dict, "state": shared}


def has_local_state(state: object) -> bool:
    """Whether the state of one parameter has an entry that stays on this machine."""
    return isinstance(state, Mapping) and LOCAL_KEY in state
