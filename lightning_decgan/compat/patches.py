"""Every patch that this package applies to another library, and the only functions that apply them.

A patch is the last resort, for where a library has no hook. `tests/versions/test_patches.py` fails when the code of
one of these targets changes, so that somebody reads it again. This module imports no library itself.
Python's code is not compared: `strategy/signals/requeue.py` wraps `Process.start`, and `decgan train` turns off a
check of argparse. Nor is that of Hydra 1.4, whose partials `hydra_api.py` lets `decgan train` send to its workers.
"""

from __future__ import annotations

import inspect
import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from multiprocessing.reduction import ForkingPickler
from typing import Any

from lightning_decgan.utils.temporary import changed

_LOOPS, _CONNECTORS = "lightning.pytorch.loops", "lightning.pytorch.trainer.connectors"
_ACCELERATOR = f"{_CONNECTORS}.accelerator_connector"
_SIGNALS = f"{_CONNECTORS}.signal_connector:_SignalConnector"

PATCHES = {
    # ---- on one Trainer, by strategy/replaced_methods.py and strategy/added_hooks.py ----
    f"{_LOOPS}:_TrainingEpochLoop.advance": "skips batches, and avoids a broadcast in each",
    f"{_LOOPS}:_TrainingEpochLoop.on_advance_end": "chooses the model and the data to validate",
    f"{_LOOPS}:_FitLoop.on_advance_start": "takes over the seeds that hooks have set",
    f"{_LOOPS}:_FitLoop.on_advance_end": "pairs the collectives at the end of an epoch",
    f"{_LOOPS}:_FitLoop.max_batches": "notices that the program reads the length of an epoch",
    "lightning.pytorch:Trainer.save_checkpoint": "makes all workers meet before the model is read",
    f"{_CONNECTORS}.checkpoint_connector:_CheckpointConnector.resume_start": "fetches a file from another machine",
    "lightning.pytorch.plugins:Precision.clip_gradients": "corrects a site's gradients first",
    f"{_CONNECTORS}.logger_connector.result:_ResultCollection.log": "avoids a collective for each value",
    f"{_CONNECTORS}.logger_connector.logger_connector:_LoggerConnector.log_metrics": "reduces the values of steps",
    "lightning.pytorch.profilers:Profiler.profile": "tells whose hook reads a rank or the length of an epoch",
    f"{_CONNECTORS}.data_connector:_DataLoaderSource.dataloader": "builds all workers' loaders from one random state",
    "lightning.pytorch.callbacks:ModelCheckpoint.on_train_batch_end": "avoids comparing clocks in each batch",
    "lightning.pytorch.callbacks:Timer.on_train_batch_end": "avoids comparing clocks in each batch",
    # ---- on Lightning and torch, by strategy/added_hooks.py ----
    "lightning.pytorch.trainer.call:_call_lightning_module_hook": "sees whether on_train_batch_start ends the epoch",
    f"{_ACCELERATOR}:_AcceleratorConnector._check_config_and_set_final_flags": "accepts the strategy on Apple's GPU",
    f"{_ACCELERATOR}:ParallelStrategy": "is hidden during that check",
    "torch.distributed:is_initialized": "keeps Lightning from making a gloo group around prepare_data",
    # ---- by fabric.py and strategy/sync_batchnorm.py ----
    "torch.nn.parallel:DistributedDataParallel.register_comm_hook": "is given to Fabric's wrapper, and does nothing",
    "lightning.fabric.wrappers:_FabricModule.forward": "notes a pass whose backward pass may follow an exchange",
    "torch.nn.modules.batchnorm:_BatchNorm.forward": "normalizes over the batches of a machine's devices",
    # ---- by like_ddp.py, added_hooks.py, signals/ and worker_processes.py of strategy/ ----
    "lightning.pytorch:Trainer.model": "is a proxy with DDP's attributes",
    f"{_LOOPS}.fetchers:_PrefetchDataFetcher.__next__": "is behind a proxy that yields this worker's share",
    f"{_SIGNALS}._sigterm_notifier_fn": "does not wait in a broadcast",
    f"{_SIGNALS}._slurm_sigusr_handler_fn": "waits for the end of the batch",
    "torch.utils.data._utils.signal_handling:_set_SIGCHLD_handler": "lets loader processes die with a stopped job",
    "torch.multiprocessing.reductions:init_reductions": "sends parameters to a child by value",
    "torch.nn.utils.parametrize:_inject_new_class": "lets a parametrized layer be sent to a child",
    # ---- on the user's objects, by strategy/data/ and strategy/loop/adapter.py ----
    "torch.utils.data:DataLoader.__iter__": "resumes within an epoch, and tells a Node that its training begins",
    "torch.utils.data:DataLoader.__len__": "notices that the program reads the length of an epoch",
    "torch.utils.data:DistributedSampler.__iter__": "yields a share that fits the worker's pace",
    "torch.utils.data:DistributedSampler.set_epoch": "lets the workers take turns with a lost one's shard",
    "lightning.fabric.utilities.distributed:_DatasetSamplerWrapper.reset": "draws the same order on all workers",
    "torch.optim:Optimizer.add_param_group": "lets a joining worker run the hooks that it has missed",
    # ---- by gossip/optimizers/clipping.py ----
    "torch.nn.utils.clip_grad:_clip_grads_with_norm_": "scales the limit to one worker's noisier gradients",
    "torch.nn.utils.clip_grad:clip_grad_norm_": "clips a site's gradients as they are after their correction",
    "torch.nn.utils.clip_grad:clip_grad_value_": "does both",
    # ---- by peers/backend.py, gossip/metrics/metric_states.py and gossip/metrics/site_metrics.py ----
    "torch.distributed.distributed_c10d:_pickler": "sends no pickle to another site",
    "torch.distributed.distributed_c10d:_unpickler": "unpickles nothing from strangers",
    "torchmetrics:Metric._sync_dist": "gathers all states at once, also lists of unequal lengths",
    "torchmetrics:Metric.sync": "gathers states only within a site",
    "torchmetrics:Metric._wrap_compute": "averages the sites' values",
    "torchmetrics:Metric.compute": "does the same for the metrics that exist already",
    # ---- only under `decgan run`, by strategy/autoload.py and torchrun/hooks.py ----
    f"{_ACCELERATOR}:_AcceleratorConnector.__init__": "puts gossip in the place of DDP",
    "lightning.fabric.connector:_Connector.__init__": "puts gossip in the place of DDP",
    "lightning.pytorch.tuner:Tuner.scale_batch_size": "searches without gossip on a Trainer for one device",
    "hydra.core.utils:datetime": "gives all workers the same output folder",
    "torch.nn.parallel:DistributedDataParallel": "gossips instead of averaging gradients",
    "torch.nn:Module.train": "gives a script that validates the mean of all workers",
    "torch.nn:Module.state_dict": "gives a script that saves the mean of all workers",
    "torch.nn:Module.named_parameters": "does the same for a script that saves a list of weights",
    "torch.nn:Module.__getstate__": "does the same for a script that copies or pickles a network",
    "torch.jit._script:call_prepare_scriptable_func": "does the same for torch.jit.script",
    "torch.distributed:init_process_group": "connects to the run",
    "torch.distributed:new_group": "uses the run's connections",
    "torch.distributed:monitored_barrier": "works without gloo",
    "torch.distributed.fsdp:fully_shard": "says that each worker needs the whole model",
    "torch.distributed.fsdp:FullyShardedDataParallel.__init__": "says that each worker needs the whole model",
    "deepspeed:initialize": "says that each worker needs the whole model",
    # ---- only for comparisons, by baselines/metering.py and cli/comparing/ ----
    "torch.distributed.distributed_c10d:ProcessGroup": "is a subclass that counts bytes, while DDP's group is made",
    "lightning.pytorch:Trainer.__init__": "gives a script the strategy and the workers that are compared",
    "lightning.pytorch:Trainer.fit": "ends the script when it has trained",
    "torch:save": "writes nothing in the process that tries an optimizer, and saves the mean in a script for torchrun",
    # ---- only during a sweep, by compat/hydra_api.py ----
    "hydra._internal.core_plugins.basic_sweeper:BasicSweeper.get_job_batch": "passes `~key` on as it was typed",
    # ---- only during a search with Optuna, by gan_trainer/search.py ----
    "hydra_plugins.hydra_optuna_sweeper._impl:OptunaSweeperImpl": "writes down the values of each job",
    "optuna:create_study": "finishes the jobs of an interrupted search, and gives the study their scores",
}
"""What each patch is for, by the module and the name of its target."""

_NAMES = {target.replace(":", ".").rpartition(".")[2] for target in PATCHES}

_NEWEST_TORCH = "2.16"
# The functions of torch.distributed on which patches rely, each with the arguments and global names that it must have.
_EXPECTED = {
    "_object_to_tensor": {"_pickler"},
    "_tensor_to_object": {"_unpickler"},
    "init_process_group": {"backend", "timeout", "rank", "world_size", "store"},
    "new_group": {"backend", "pg_options", "device_id"},
    "monitored_barrier": {"group"},
}


def misfit(finding: str) -> RuntimeError:
    """Return the error for a torch in which the target of a patch has changed."""
    return RuntimeError(
        f"lightning_decgan does not fit torch {sys.modules['torch'].__version__}: {finding}. It is tested up to torch"
        f' {_NEWEST_TORCH}: upgrade lightning_decgan, or pip install "torch=={_NEWEST_TORCH}.*"'
    )


def check_torch(*functions: str) -> None:
    """Raise a RuntimeError if one of these functions of torch.distributed lacks what a patch relies on."""
    for name in functions:
        function: Any = getattr(sys.modules["torch.distributed.distributed_c10d"], name, None)
        code = getattr(inspect.unwrap(function), "__code__", None)
        if code is None:
            raise misfit(f"torch.distributed has no function {name}")
        if missing := _EXPECTED[name] - {*inspect.signature(function).parameters, *code.co_names}:
            raise misfit(f"{name} of torch.distributed no longer uses {', '.join(sorted(missing))}")


def patch(owner: Any, /, **replacements: Any) -> None:
    """Replace attributes of a module, a class or one object for good."""
    for name, replacement in _listed(replacements).items():
        if inspect.ismodule(owner) and owner.__name__.startswith("torch.") and not hasattr(owner, name):
            raise misfit(f"{owner.__name__} has no {name}")
        setattr(owner, name, replacement)


def patched(owner: Any, /, **replacements: Any) -> AbstractContextManager[None]:
    """Replace attributes of a module within a block."""
    return changed(owner, **_listed(replacements))


def patch_decorated(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Wrap a function inside its decorator, so that the patch also holds where it was imported before.

    `wrapper` gets the function, followed by its arguments.
    """
    decorated = getattr(owner, name)
    (cell,) = (each for each in decorated.__closure__ if each.cell_contents is decorated.__wrapped__)
    cell.cell_contents = partial(_listed({name: wrapper})[name], cell.cell_contents)


def patch_class(instance: Any, subclass: type) -> None:
    """Give one object a subclass of its class, because Python looks for properties and special methods only there."""
    methods = {name: member for name, member in vars(subclass).items() if hasattr(member, "__get__")}
    _listed({name: method for name, method in methods.items() if name != "__reduce_ex__"})
    instance.__class__ = subclass


def patch_signal(number: int, wrapper: Callable[..., None]) -> None:
    """Wrap a signal's handler, if it has one. `wrapper` gets the handler, followed by its arguments."""
    if callable(handler := signal.getsignal(number)):
        signal.signal(number, partial(wrapper, handler))


def patch_pickling(cls: type, reducer: Callable[[Any], Any]) -> Any:
    """Set how multiprocessing sends instances of a class to a child; returns the reducer that it had, or None."""
    before = ForkingPickler._extra_reducers.get(cls)  # type: ignore[attr-defined]
    ForkingPickler.register(cls, reducer)
    return before


class Proxy:
    """Stands in for an object, also before `isinstance`. A subclass adds or replaces attributes."""

    _original: Any

    def __init__(self, original: Any) -> None:
        vars(self)["_original"] = original

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._original)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


def _listed(replacements: dict[str, Any]) -> dict[str, Any]:
    assert _NAMES.issuperset(replacements), f"PATCHES lacks one of {[*replacements]}"
    return replacements
