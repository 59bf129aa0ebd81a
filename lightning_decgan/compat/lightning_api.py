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

if TYPE_CHECKING or PACKAGE == "lightning.pytorch":
    import lightning.pytorch as pl
    from lightning import fabric
else:
    import lightning_fabric as fabric
    import pytorch_lightning as pl

# Other files import these names from here. Lightning itself has imported every module that they come from.
CSVLogger = fabric.loggers.csv_logs.CSVLogger
TensorBoardLogger = fabric.loggers.tensorboard.TensorBoardLogger
CheckpointIO = fabric.plugins.CheckpointIO
ClusterEnvironment = fabric.plugins.ClusterEnvironment
TorchCheckpointIO = fabric.plugins.TorchCheckpointIO
LightningEnvironment = fabric.plugins.environments.LightningEnvironment
SLURMEnvironment = fabric.plugins.environments.SLURMEnvironment
TorchElasticEnvironment = fabric.plugins.environments.TorchElasticEnvironment
_check_bad_cuda_fork = fabric.strategies.launchers.multiprocessing._check_bad_cuda_fork
_check_missing_main_guard = fabric.strategies.launchers.multiprocessing._check_missing_main_guard
_disable_module_memory_sharing = fabric.strategies.launchers.multiprocessing._disable_module_memory_sharing
move_data_to_device = fabric.utilities.move_data_to_device
_num_cpus_available = fabric.utilities.data._num_cpus_available
_set_num_threads_if_needed = fabric.utilities.distributed._set_num_threads_if_needed
MisconfigurationException = fabric.utilities.exceptions.MisconfigurationException
_optimizers_to_device = fabric.utilities.optimizer._optimizers_to_device
pl_worker_init_function = fabric.utilities.seed.pl_worker_init_function
reset_seed = fabric.utilities.seed.reset_seed
_Stateful = fabric.utilities.types._Stateful

Callback = pl.Callback
LightningDataModule = pl.LightningDataModule
LightningModule = pl.LightningModule
Trainer = pl.Trainer
seed_everything = pl.seed_everything
Accelerator = pl.accelerators.Accelerator
CPUAccelerator = pl.accelerators.CPUAccelerator
MPSAccelerator = pl.accelerators.MPSAccelerator
BaseFinetuning = pl.callbacks.BaseFinetuning
Checkpoint = pl.callbacks.Checkpoint
EarlyStopping = pl.callbacks.EarlyStopping
LearningRateMonitor = pl.callbacks.LearningRateMonitor
ModelCheckpoint = pl.callbacks.ModelCheckpoint
ProgressBar = pl.callbacks.ProgressBar
Timer = pl.callbacks.Timer
TQDMProgressBar = pl.callbacks.TQDMProgressBar
MLFlowLogger = pl.loggers.MLFlowLogger
WandbLogger = pl.loggers.WandbLogger
_FitLoop = pl.loops._FitLoop
_register_ddp_comm_hook = pl.strategies.ddp._register_ddp_comm_hook
DummyLogger = pl.loggers.logger.DummyLogger
AsyncCheckpointIO = pl.plugins.AsyncCheckpointIO
DDPStrategy = pl.strategies.DDPStrategy
_GlobalStateSnapshot = pl.strategies.launchers.multiprocessing._GlobalStateSnapshot
_MultiProcessingLauncher = pl.strategies.launchers.multiprocessing._MultiProcessingLauncher
_SubprocessScriptLauncher = pl.strategies.launchers.subprocess_script._SubprocessScriptLauncher
TrainerFn = pl.trainer.states.TrainerFn
SIGTERMException = pl.utilities.exceptions.SIGTERMException
_TunerExitException = pl.utilities.exceptions._TunerExitException
rank_zero_info = pl.utilities.rank_zero.rank_zero_info
rank_zero_only = pl.utilities.rank_zero.rank_zero_only
rank_zero_warn = pl.utilities.rank_zero.rank_zero_warn
EVAL_DATALOADERS = pl.utilities.types.EVAL_DATALOADERS
OptimizerLRScheduler = pl.utilities.types.OptimizerLRScheduler

if TYPE_CHECKING:
    Precision = pl.plugins.Precision
else:
    Precision = getattr(pl.plugins, "Precision", None) or pl.plugins.PrecisionPlugin  # its name in 2.1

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


def replace_logged(trainer: Any, name: str, value: Any) -> bool:
    """Give a new tensor to a name that `training_step` has logged for single steps, and return whether there is one.

    Loggers and `callback_metrics` see it as after `self.log`, whose checks take longer than a replayed step can afford.
    """
    metric = trainer._results.get(f"training_step.{name}")
    if metric is None or metric.has_reset or metric.meta.on_epoch or metric.value.dtype != value.dtype:
        return False
    metric.value = metric._forward_cache = value
    return True


def show_in_progress_bar(trainer: Any, values: dict[str, float]) -> None:
    """Show numbers in the progress bar. With `prog_bar=True`, Lightning would wait for the device in every step."""
    trainer._logger_connector._progress_bar_metrics.update(values)
