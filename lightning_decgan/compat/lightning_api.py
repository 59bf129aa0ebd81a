"""All that this package takes from Lightning, its private parts included.

There are two Lightnings, `lightning` and `pytorch_lightning`: the same code, each with classes of its own. A program
uses one of them, and this package the same one. What differs between their versions is settled here too.
"""

from __future__ import annotations

import importlib
import inspect
import linecache
import os
import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any

from packaging.specifiers import SpecifierSet
from packaging.version import Version

_NAMES = ("lightning.pytorch", "pytorch_lightning")


def _choose() -> str:
    """What the program has imported first or, if neither yet, what the files that import this package are about to."""
    for name in sys.modules:
        if name in _NAMES:
            return name
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        file = frame.f_code.co_filename
        is_own = file.startswith(os.path.dirname(os.path.dirname(__file__)))
        if not is_own and re.search(r"^\s*(import|from) pytorch_lightning\b", "".join(linecache.getlines(file)), re.M):
            return "pytorch_lightning"
        frame = frame.f_back
    return "pytorch_lightning" if "lightning_fabric" in sys.modules else "lightning.pytorch"


def _check_version(name: str, valid: str) -> None:
    """Before names are imported that another version may lack. pip lets a user install any version afterwards."""
    found = importlib.import_module(name).__version__
    if not SpecifierSet(valid).contains(Version(found).base_version):
        line = f'pip install "{name.replace("_", "-")}{valid}"'
        raise ImportError(f"lightning_decgan needs {name}{valid}, found {found}: {line}")


PACKAGE = _choose()
"""`"lightning.pytorch"` or `"pytorch_lightning"`."""

_check_version("torch", ">=2.6")
_check_version(PACKAGE.partition(".")[0], ">=2.1,!=2.6.2,!=2.6.3,<2.7")

# ruff: noqa: F401 (other files import these names from here)
if TYPE_CHECKING or PACKAGE == "lightning.pytorch":
    from lightning.fabric.loggers.csv_logs import CSVLogger
    from lightning.fabric.loggers.tensorboard import TensorBoardLogger
    from lightning.fabric.plugins import CheckpointIO, ClusterEnvironment, TorchCheckpointIO
    from lightning.fabric.plugins.environments import LightningEnvironment, SLURMEnvironment, TorchElasticEnvironment
    from lightning.fabric.strategies.launchers.multiprocessing import (
        _check_bad_cuda_fork,
        _check_missing_main_guard,
        _disable_module_memory_sharing,
    )
    from lightning.fabric.utilities import move_data_to_device
    from lightning.fabric.utilities.data import _num_cpus_available
    from lightning.fabric.utilities.distributed import _set_num_threads_if_needed
    from lightning.fabric.utilities.exceptions import MisconfigurationException
    from lightning.fabric.utilities.optimizer import _optimizers_to_device
    from lightning.fabric.utilities.seed import reset_seed
    from lightning.fabric.utilities.types import _Stateful
    from lightning.pytorch import Callback, LightningDataModule, LightningModule, Trainer, seed_everything
    from lightning.pytorch.accelerators import Accelerator, CPUAccelerator, MPSAccelerator
    from lightning.pytorch.callbacks import (
        BaseFinetuning,
        Checkpoint,
        EarlyStopping,
        ModelCheckpoint,
        ProgressBar,
        Timer,
        TQDMProgressBar,
    )
    from lightning.pytorch.loggers import MLFlowLogger, WandbLogger
    from lightning.pytorch.loops import _FitLoop
    from lightning.pytorch.plugins import AsyncCheckpointIO
    from lightning.pytorch.strategies import DDPStrategy
    from lightning.pytorch.strategies.launchers.multiprocessing import (
        _GlobalStateSnapshot,
        _MultiProcessingLauncher,
    )
    from lightning.pytorch.strategies.launchers.subprocess_script import _SubprocessScriptLauncher
    from lightning.pytorch.trainer.states import TrainerFn
    from lightning.pytorch.utilities.data import extract_batch_size
    from lightning.pytorch.utilities.exceptions import SIGTERMException, _TunerExitException
    from lightning.pytorch.utilities.rank_zero import rank_zero_info, rank_zero_only, rank_zero_warn
    from lightning.pytorch.utilities.types import EVAL_DATALOADERS, OptimizerLRScheduler
else:
    from lightning_fabric.loggers.csv_logs import CSVLogger
    from lightning_fabric.loggers.tensorboard import TensorBoardLogger
    from lightning_fabric.plugins import CheckpointIO, ClusterEnvironment, TorchCheckpointIO
    from lightning_fabric.plugins.environments import LightningEnvironment, SLURMEnvironment, TorchElasticEnvironment
    from lightning_fabric.strategies.launchers.multiprocessing import (
        _check_bad_cuda_fork,
        _check_missing_main_guard,
        _disable_module_memory_sharing,
    )
    from lightning_fabric.utilities import move_data_to_device
    from lightning_fabric.utilities.data import _num_cpus_available
    from lightning_fabric.utilities.distributed import _set_num_threads_if_needed
    from lightning_fabric.utilities.exceptions import MisconfigurationException
    from lightning_fabric.utilities.optimizer import _optimizers_to_device
    from lightning_fabric.utilities.seed import reset_seed
    from lightning_fabric.utilities.types import _Stateful
    from pytorch_lightning import Callback, LightningDataModule, LightningModule, Trainer, seed_everything
    from pytorch_lightning.accelerators import Accelerator, CPUAccelerator, MPSAccelerator
    from pytorch_lightning.callbacks import (
        BaseFinetuning,
        Checkpoint,
        EarlyStopping,
        ModelCheckpoint,
        ProgressBar,
        Timer,
        TQDMProgressBar,
    )
    from pytorch_lightning.loggers import MLFlowLogger, WandbLogger
    from pytorch_lightning.loops import _FitLoop
    from pytorch_lightning.plugins import AsyncCheckpointIO
    from pytorch_lightning.strategies import DDPStrategy
    from pytorch_lightning.strategies.launchers.multiprocessing import (
        _GlobalStateSnapshot,
        _MultiProcessingLauncher,
    )
    from pytorch_lightning.strategies.launchers.subprocess_script import _SubprocessScriptLauncher
    from pytorch_lightning.trainer.states import TrainerFn
    from pytorch_lightning.utilities.data import extract_batch_size
    from pytorch_lightning.utilities.exceptions import SIGTERMException, _TunerExitException
    from pytorch_lightning.utilities.rank_zero import rank_zero_info, rank_zero_only, rank_zero_warn
    from pytorch_lightning.utilities.types import EVAL_DATALOADERS, OptimizerLRScheduler

if TYPE_CHECKING:
    from lightning.pytorch.plugins import Precision
else:
    _plugins = sys.modules[f"{PACKAGE}.plugins"]
    Precision = getattr(_plugins, "Precision", None) or _plugins.PrecisionPlugin  # its name in 2.1

UNPICKLE_ALL = "TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"
"""The variable by which a user lets `torch.load` unpickle any object."""


def takes(function: Callable[..., Any], argument: str) -> bool:
    """Whether a function has this argument in the installed version."""
    return argument in inspect.signature(function).parameters


def call_loading(function: Callable[..., Any], *args: Any, weights_only: bool, **kwargs: Any) -> Any:
    """Call a function that loads a checkpoint. Before 2.6 none takes `weights_only`, and some unpickle anything."""
    if takes(function, "weights_only"):
        return function(*args, weights_only=weights_only, **kwargs)
    forced = {"TORCH_FORCE_WEIGHTS_ONLY_LOAD": str(int(weights_only)), UNPICKLE_ALL: str(int(not weights_only))}
    before = {name: os.environ[name] for name in forced if name in os.environ}
    os.environ.update(forced)
    try:
        return function(*args, **kwargs)
    finally:
        for name in forced:
            del os.environ[name]
        os.environ.update(before)


def set_rank_zero(rank: int) -> None:
    """Tell Lightning's rank-zero decorators, and those of the utilities that it builds on, this worker's rank."""
    for decorator in (rank_zero_only, sys.modules["lightning_utilities.core.rank_zero"].rank_zero_only):
        vars(decorator)["rank"] = rank
