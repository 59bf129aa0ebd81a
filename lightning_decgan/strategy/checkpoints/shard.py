"""Collects the state with which one worker resumes bit for bit. `format.py` writes and reads it."""

from __future__ import annotations

from typing import Any

import torch

from lightning_decgan.strategy.evaluation.setup import Evaluations
from lightning_decgan.strategy.fit_state import Run


def make_shard(
    run: Run, evaluations: Evaluations, checkpoint: dict[str, Any], average: dict[str, Any] | None
) -> dict[str, Any]:
    """Return the state that only this worker needs in order to resume. Its tensors are the live ones.

    `average` is the averaged state dict that Lightning was given for `checkpoint`, if it was given one.
    """
    assert run.engine is not None
    own_state = run.module.state_dict()
    averaged = {} if average is None else average
    # Apart from the average, the checkpoint is already this worker's own. A callback may have moved the weights to
    # another key, and put a moving average in their place.
    kept = {key: own_state if value is averaged else value for key, value in checkpoint.items()}
    if not any(value is own_state for value in kept.values()):  # the user's code has saved only some of the weights
        names = {id(value): name for name, value in averaged.items()}  # it may also have renamed them
        selection = checkpoint["state_dict"].items()
        kept["state_dict"] = {name: own_state.get(names.get(id(value), name), value) for name, value in selection}
    in_file: list[str] = []  # the names of the tensors that the shard leaves to the checkpoint file
    if [key for key, value in kept.items() if value is own_state] == ["state_dict"]:
        # A network that is frozen on all workers is not averaged, so the checkpoint file holds the module's own
        # tensors for it. Find those by their memory address, and leave them out of the shard to save space.
        addresses = {
            name: parameter.data_ptr()
            for name, parameter in run.module.named_parameters()
            if parameter.is_floating_point()
        }
        tensors = {name: value for name, value in checkpoint["state_dict"].items() if isinstance(value, torch.Tensor)}
        in_file = [name for name in own_state if name in addresses and name in tensors]
        in_file = [name for name in in_file if tensors[name].data_ptr() == addresses[name]]
        for name in in_file:
            del own_state[name]  # delete in place: torch keeps the layers' versions in an attribute of this dict
    return {
        "worker": run.worker,
        "in_file": in_file,
        "checkpoint": kept,
        "gossip": run.engine.state_dict(),
        "data_order": run.data_order.state_dict(evaluations.state_of_training),
    }
