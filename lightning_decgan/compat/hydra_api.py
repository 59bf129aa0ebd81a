"""What differs between Hydra 1.3 with OmegaConf 2.3, and Hydra 1.4 with OmegaConf 2.4.

Hydra 1.4 warns about what 1.5 will ask for: above all, a list of the classes that a configuration may name. Ours may
name any class of the user's, and `gan_trainer/runs/trust.py` checks those that come from somebody else. So the
package gives no such list, and hides the warnings, which its users could do nothing about.
"""

from __future__ import annotations

import inspect
import pickle
import re
import warnings
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from omegaconf import OmegaConf
from omegaconf.errors import OmegaConfBaseException

from lightning_decgan.compat.patches import patch_pickling, patched

_WITHOUT_LIST = "hydra.utils.instantiate() resolved"
MIGRATION_WARNINGS = (_WITHOUT_LIST, "Hydra configured Python logging without", "The version_base parameter")
"""The beginnings of those warnings."""


def instantiate(config: Any, **arguments: Any) -> Any:
    """Make the object that a configuration names by its `_target_`. It gets plain lists and dicts as arguments.

    Raises:
        InstantiationException: with a constructor's error as its cause, and `full_key: KEY` in its text.
    """
    import hydra.utils
    from hydra.errors import HydraException, InstantiationException

    warnings.filterwarnings("ignore", re.escape(_WITHOUT_LIST), module=re.escape(__name__))
    try:
        return hydra.utils.instantiate(config, _convert_="all", **arguments)
    except (HydraException, OmegaConfBaseException):
        raise
    except Exception as error:  # Hydra 1.4 does not wrap it, and puts the key into a note
        raise InstantiationException("\n".join([repr(error), *getattr(error, "__notes__", ())])) from error


def let_workers_receive_partials() -> None:
    """Send what `_partial_: true` gives, such as an optimizer's factory, to spawned workers as a `functools.partial`.

    Hydra 1.4 makes objects of a subclass, which check their arguments again when they are called and cannot be pickled.
    """
    example = instantiate({"_target_": "fractions.Fraction", "_partial_": True})
    try:
        pickle.dumps(example)
    except TypeError:
        patch_pickling(type(example), lambda made: partial(made.func, *made.args, **made.keywords).__reduce__())


def store_config(name: str, config: Any, **place: str) -> None:
    """Let Hydra find a configuration as if it were a file. It replaces an earlier one of that name."""
    from hydra.core.config_store import ConfigStore

    store: Callable[..., None] = ConfigStore.instance().store
    replacing = {"replace": True} if "replace" in inspect.signature(store).parameters else {}
    store(name, config, **place, **replacing)


def deletions_in_sweeps() -> AbstractContextManager[None]:
    """Within the block, `~key` also works in a sweep.

    Hydra's sweeper passes it on as `~key=null`, for which Hydra 1.4.0rc3 deletes a key only if its value is null.
    """
    from hydra._internal.core_plugins.basic_sweeper import BasicSweeper

    original = BasicSweeper.get_job_batch

    def get_job_batch(sweeper: BasicSweeper) -> list[list[str]]:
        return [[re.sub(r"^(~[^=]*)=null$", r"\1", word) for word in job] for job in original(sweeper)]

    return patched(BasicSweeper, get_job_batch=get_job_batch)


def register_resolver(name: str, resolver: Callable[..., Any], use_cache: bool = False) -> None:
    """Let `${name:...}` in a configuration call a function."""
    register: Callable[..., None] = OmegaConf.register_resolver
    if "use_cache" not in inspect.signature(register).parameters:  # before 2.4 that name belongs to an older function
        register = OmegaConf.register_new_resolver
    register(name, resolver, use_cache=use_cache, replace=True)
