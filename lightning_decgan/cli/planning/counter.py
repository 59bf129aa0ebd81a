"""Runs inside the user's script, where `strategy/autoload.py` starts it. It notes what the optimizers step."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from lightning_decgan.utils.files import write_json_atomically


@cache
def count_weights() -> None:
    """After each step, write the numbers of steps and of trained weights into the folder that `DECGAN_PLAN` names."""
    folder = Path(os.environ["DECGAN_PLAN"])
    trained: set[Tensor] = set()
    steps = 0

    def after_step(optimizer: Optimizer, *_: Any) -> None:
        nonlocal steps
        steps += 1
        trained.update(each for group in optimizer.param_groups for each in group["params"] if each.requires_grad)
        count = {"steps": steps, "weights": sum(each.numel() for each in trained)}
        write_json_atomically(folder / f"count-{os.getpid()}.json", count)

    register_optimizer_step_post_hook(after_step)
