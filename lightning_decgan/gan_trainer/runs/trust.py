"""Decides which classes may be instantiated from options that somebody else has written.

Such options come in a checkpoint, or from the run that a machine joins. Each `_target_` in them names code to run.
"""

from __future__ import annotations

import inspect
from typing import Any

from hydra.utils import get_object

TRUSTED_PACKAGES = ("lightning_decgan.gan.", "lightning_decgan.optim.", "lightning_decgan.data.", "torch.optim.")


def is_trusted(target: Any, where: str) -> bool:
    """Whether a `_target_` in options from an untrusted source may be called.

    Args:
        target: the value of the `_target_` key.
        where: the key's full name, such as `model.generator._target_`.
    """
    if not isinstance(target, str) or not target.startswith(TRUSTED_PACKAGES):
        return False
    try:
        found = get_object(target)
    except Exception:  # importing whatever a file names may fail in any way
        return False
    # A name below a trusted package can lead out of it again, through what its modules have imported or through a
    # class's methods (lightning_decgan.gan.module.torch.load), so it counts where the thing itself was defined.
    if not (inspect.isclass(found) or inspect.isfunction(found)) or "." in found.__qualname__:
        return False
    # Data sets read files of the current folder, and torchvision unpickles some: only `evaluate` makes them.
    is_data = found.__module__.startswith("lightning_decgan.data.")
    return f"{found.__module__}.".startswith(TRUSTED_PACKAGES) and (not is_data or where == "data._target_")
