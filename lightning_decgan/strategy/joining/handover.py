"""What a worker that enters a run takes over from the others: a copy of one's state, and how far the training is.

The copy is made while training goes on, so its tensors may be of neighbouring batches; the workers' own differ more.
"""

from __future__ import annotations

import io
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

import torch

from lightning_decgan.lightning_api import BaseFinetuning, ModelCheckpoint, StochasticWeightAveraging, Timer
from lightning_decgan.strategy.checkpoint import explain_unpickling_error, with_plain_settings
from lightning_decgan.strategy.compat import require
from lightning_decgan.strategy.loaders import repeat_data, set_epoch

if TYPE_CHECKING:
    from lightning_decgan.lightning_api import Trainer

_OF_THE_SCRIPT = {
    f"{prefix}{name}" for prefix in ("", "datamodule_") for name in ("hyper_parameters", "hparams_name", "hparams_type")
}
# What a ModelCheckpoint goes by beside its state_dict: all must save at the same moment.
_OF_SAVERS = ("dirpath", "_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")


def copy_training(trainer: Trainer) -> dict[str, Any]:
    """What a checkpoint of this worker alone would hold. The tensors are the live ones."""
    require(trainer._checkpoint_connector, "dump_checkpoint")
    checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
    assert trainer.lightning_module is not None
    checkpoint["trained"] = [name for name, p in trainer.lightning_module.named_parameters() if p.requires_grad]
    return with_plain_settings({key: value for key, value in checkpoint.items() if key not in _OF_THE_SCRIPT})


def frozen_weights(trainer: Trainer) -> dict[str, torch.Tensor]:
    """What this worker need not get if the others have loaded the same: most of a model that is fine-tuned."""
    assert trainer.lightning_module is not None
    named = trainer.lightning_module.named_parameters(remove_duplicate=False)  # tied ones have two
    return {name: p.detach() for name, p in named if not p.requires_grad}


def take_over(trainer: Trainer, copy: dict[str, Any]) -> None:
    """Load what `copy_training` has returned, as Lightning does for a resumed run."""
    own = frozen_weights(trainer)
    for name in copy.pop("left_out", ()):  # no others: user code may save parameters by other names, or not at all
        copy["state_dict"][name] = own[name]
    connector = trainer._checkpoint_connector
    require(connector, "_loaded_checkpoint", "restore_datamodule", "restore_model", "restore_callbacks")
    connector._loaded_checkpoint = copy
    connector.restore_datamodule()
    connector.restore_model()
    connector.restore_callbacks()
    assert trainer.lightning_module is not None
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        if isinstance(callback, BaseFinetuning):
            callback.on_fit_start(trainer, trainer.lightning_module)  # gives optimizers what it has unfrozen
    for name, parameter in trainer.lightning_module.named_parameters():
        parameter.requires_grad_(name in copy["trained"])
    connector.restore_precision_plugin_state()
    connector.restore_optimizers()
    connector._loaded_checkpoint = {}


def describe_progress(trainer: Trainer, more: Mapping[str, Any]) -> bytes:
    """What has to be the same on all workers after the same batch, and `more`."""
    loop = trainer.fit_loop
    progress = {
        "loop": loop.state_dict(),
        "max_batches": loop.max_batches,
        "val_check_batch": trainer.val_check_batch,
        "schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
        "rates": [[group.get("lr") for group in optimizer.param_groups] for optimizer in trainer.optimizers],
        "metrics": trainer._logger_connector._callback_metrics,
        "should_stop": trainer.should_stop,
        "accumulate": trainer.accumulate_grad_batches,
        "batches_seen": getattr(trainer.lightning_module, "batches_seen", None),  # by which a GAN's players take turns
        "callbacks": {callback.state_key: callback.state_dict() for callback in trainer.callbacks},  # type: ignore[attr-defined]
        "savers": [{name: getattr(callback, name) for name in _OF_SAVERS} for callback in _savers(trainer)],
        "log_versions": [logger.version for logger in trainer.loggers],
        "folders": folder_numbers(trainer),
        **more,
    }
    file = io.BytesIO()
    torch.save(with_plain_settings(progress), file)
    return file.getvalue()


def restore_progress(trainer: Trainer, progress: Mapping[str, Any]) -> None:
    """Go on from where the others are, in the middle of a batch."""
    loop = trainer.fit_loop
    require(loop, "_data_fetcher", "_combined_loader_states_to_load", "_restarting")
    loop.load_state_dict(progress["loop"])
    loop._combined_loader_states_to_load = []
    for each in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
        each.on_iteration_done()  # nothing is to be started again
    if loop._data_fetcher is not None:
        loop._data_fetcher.fetched = loop.epoch_loop.batch_progress.current.ready
    set_epoch(trainer, progress["max_batches"])
    repeat_data(trainer)
    trainer.val_check_batch = progress["val_check_batch"]
    trainer._logger_connector._callback_metrics.update(progress["metrics"])
    trainer.should_stop, trainer.accumulate_grad_batches = progress["should_stop"], progress["accumulate"]
    if progress["batches_seen"] is not None:
        setattr(trainer.lightning_module, "batches_seen", progress["batches_seen"])  # noqa: B010
    for callback, state in zip(_savers(trainer), progress["savers"], strict=True):
        vars(callback).update(state)
    for callback in trainer.callbacks:  # type: ignore[attr-defined]
        if state := progress["callbacks"].get(callback.state_key):
            callback.load_state_dict(state)
        if hasattr(callback, "save_config"):  # LightningCLI's: in a later setup it would ask the others again
            callback.already_saved = True
        if isinstance(callback, Timer):
            callback.on_train_start(trainer, trainer.lightning_module)  # the others' clocks have counted until now
        if isinstance(callback, StochasticWeightAveraging) and trainer.current_epoch <= callback.swa_end:
            callback._initialized, callback.n_averaged = False, None
            callback.on_train_epoch_start(trainer, trainer.lightning_module)  # makes the schedule that the others have
    for config, state in zip(trainer.lr_scheduler_configs, progress["schedulers"], strict=True):
        config.scheduler.load_state_dict(state)
    for optimizer, rates in zip(trainer.optimizers, progress["rates"], strict=True):  # the copy may be hours old
        for group, rate in zip(optimizer.param_groups, rates, strict=True):
            group |= {} if rate is None else {"lr": rate}
    for logger, version in zip(trainer.loggers, progress["log_versions"], strict=False):
        if hasattr(logger, "_version"):
            logger._version = version


def has_files_of_another_run(trainer: Trainer, progress: Mapping[str, Any], mine: Sequence[int | None]) -> bool:
    """Whether this machine has a folder of the name to which the run writes, and it is neither that nor in `mine`."""
    known = zip(folder_numbers(trainer), progress["folders"], strict=False)
    return any(own not in (None, its, *mine) for own, its in known)


def folder_numbers(trainer: Trainer) -> list[int | None]:
    """What tells each folder of logs and checkpoints from one of its name on another disk; None: there is none."""
    strategy: Any = trainer.strategy
    # Savers come first, as some workers may have no logger.
    folders = [strategy.checkpoints.on_this_machine(callback.dirpath) for callback in _savers(trainer)]
    folders += [hasattr(logger, "_version") and logger.log_dir for logger in trainer.loggers]
    return [os.stat(folder).st_ino if folder and os.path.isdir(folder) else None for folder in folders]


def load(file: BinaryIO | bytes) -> dict[str, Any]:
    """What another worker has sent; nothing is unpickled."""
    with explain_unpickling_error("of another worker"):
        content = io.BytesIO(file) if isinstance(file, bytes) else file
        return dict(torch.load(content, map_location="cpu", weights_only=True))


def _savers(trainer: Trainer) -> list[ModelCheckpoint]:
    return [callback for callback in trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint)]
