"""Lets the engine read and set a Trainer's counters, and copy its state to a joining worker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from lightning_decgan.compat.lightning_api import BaseFinetuning, ModelCheckpoint, Timer, move_data_to_device
from lightning_decgan.compat.patches import patch
from lightning_decgan.engine.edit_notices import drop_notices
from lightning_decgan.gossip.model.consistency import declared_texts
from lightning_decgan.gossip.model.inventory import shadow_weights
from lightning_decgan.gossip.optimizers.probe import held
from lightning_decgan.gossip.progress.clock import BatchRecord, move_schedules, read_schedules, set_rates
from lightning_decgan.gossip.sharing.policy import (
    Limit,
    SharingPolicy,
    is_single_number,
    token_for,
    without_rest_of_storage,
)
from lightning_decgan.peers.protocols.objects import pack, unpack
from lightning_decgan.strategy import internals
from lightning_decgan.strategy.checkpoints import site_filter, site_paths
from lightning_decgan.strategy.checkpoints.format import with_plain_settings
from lightning_decgan.strategy.fit_state import Run
from lightning_decgan.strategy.introspection import snapshots
from lightning_decgan.strategy.introspection.attributes import Attributes
from lightning_decgan.strategy.introspection.state_transfer import COPY_BYTES, StateLacking, StateTransfer
from lightning_decgan.strategy.introspection.unregistered import UnregisteredNetworks
from lightning_decgan.strategy.outputs import logged_values
from lightning_decgan.strategy.outputs.paths_and_loggers import Files
from lightning_decgan.strategy.traits import monitored_names

_MAY_BE_SCHEDULERS = LRScheduler, list, tuple
_MOST_ITEMS = 16  # how many items of a list in the module's attributes are searched for schedulers
# These settings of the Trainer must be the same on all workers.
_LIMITS = ("max_epochs", "max_steps", "accumulate_grad_batches", "val_check_interval", "check_val_every_n_epoch")
# These keys of a checkpoint are not sent to a joining worker, which gets its hyperparameters from its own script.
_HYPERPARAMETER_KEYS = {f"{prefix}{name}" for prefix in ("", "datamodule_") for name in site_filter.HYPERPARAMETER_KEYS}


class TrainerAdapter:
    """Implements the protocol `gossip.joining.front_end.Training` for a Lightning Trainer.

    Args:
        run: gives access to the Trainer.
        files: knows where the run writes its files.
        evaluate: the strategy's argument of that name, which must be the same on all workers.
        resumed: the attributes that a resumed checkpoint has changed.

    Attributes:
        attributes: reads and sets the attributes of the user's module and callbacks.
        state_transfer: gives them to a joining worker. It exists only under `decgan run`.
        first_missed_epoch: for a worker that joins, the first epoch whose hooks it has not run.
    """

    attributes: Attributes
    state_transfer: StateTransfer
    _unregistered: UnregisteredNetworks

    def __init__(self, run: Run, files: Files, evaluate: str, resumed: Collection[str] = ()) -> None:
        self._run, self._files, self._evaluate, self._resumed = run, files, evaluate, resumed
        self._trainer = run.trainer
        self.first_missed_epoch = 0

    def begin_training(self) -> None:
        """Note the user's state. Call this after the start hooks, before the engine begins or joins."""
        self.attributes = Attributes(self._trainer, self._run.sharing)
        self._unregistered = UnregisteredNetworks(self._run.module, self.attributes)
        if not self._run.is_outside:
            self._unregistered.compare_at_start(self._run.connection)
        if self._run.settings.plan.may_join:
            self.state_transfer = StateTransfer(self.attributes, self._resumed)

    @contextmanager
    def refusing_lack(self) -> Iterator[None]:
        """End this worker, and tell the run why, if the block finds that it lacks a part of the run's state."""
        try:
            yield
        except StateLacking as error:
            self._run.connection.refuse_to_join(f"this worker cannot join: {error}")

    def modules(self) -> list[Module]:
        """Return the LightningModule, followed by the moving averages that are kept outside it."""
        owners = self._run.module, *self._trainer.callbacks
        return [*internals.averaged_modules(self._trainer), *shadow_weights(owners)]

    def optimizers(self) -> list[Optimizer]:
        """Return the optimizers from `configure_optimizers`."""
        return self._trainer.optimizers

    def schedulers(self) -> list[Any]:
        """Return the schedulers from `configure_optimizers`, and those that the module keeps in its attributes."""
        returned = [config.scheduler for config in self._trainer.lr_scheduler_configs]
        candidates: list[Any] = []
        for value in vars(self._run.module).values():
            if isinstance(value, _MAY_BE_SCHEDULERS):
                candidates.extend([value] if isinstance(value, LRScheduler) else value[:_MOST_ITEMS])
        kept = [item for item in candidates if isinstance(item, LRScheduler) and item not in returned]
        return [*returned, *kept]

    def describe(self) -> list[str]:
        """Return the settings that must be the same on all workers, as lines of text.

        They say when the Trainer validates and stops, and what the callbacks and the DataModule declare the same.
        """
        trainer = self._trainer
        sharing = self._run.sharing.between_sites(self._run.settings.data == "own")
        lines = [f"evaluate: {self._evaluate}", *(f"Trainer({name}={getattr(trainer, name)})" for name in _LIMITS)]
        return lines + declared_texts({**sharing.declarations.callbacks, "DataModule": trainer.datamodule}, sharing)

    # ---- counters ----

    def batch_record(self) -> BatchRecord:
        """Return the counters and learning rates after the last batch."""
        trainer = self._trainer
        batches = trainer.fit_loop.epoch_loop.batch_progress
        return BatchRecord(
            trainer.current_epoch,
            batches.current.ready,
            bool(batches.is_last_batch),
            steps=self._run.engine.steps if self._run.engine else 0,
            counts=internals.read_counts(trainer),
            length=trainer.fit_loop.max_batches,
            **read_schedules(self.schedulers(), self.optimizers()),
        )

    def move_to(self, record: BatchRecord) -> None:
        """Advance the counters and schedules to a record of this epoch, as if the batches up to it had been trained."""
        assert self._run.engine is not None
        internals.set_counts(self._trainer, record.batch, record.is_last, record.counts)
        move_schedules(self.schedulers(), self.optimizers(), record)
        self._run.engine.move_to(record.steps)

    def skip(self, records: Sequence[BatchRecord]) -> None:
        """Move to the last of these records, and adopt the shared values that have changed in their batches."""
        values: dict[str, Any] = {}
        for record in records:
            for path, value in snapshots.from_json(record.values).items():
                values.pop(path, None)  # the order matters, as a dictionary and its entries may both be set
                values[path] = value
        if values:
            self.attributes.assign(values)
        self.move_to(records[-1])

    # ---- a copy for a newcomer ----

    def copy(self) -> dict[str, Any]:
        """Return the state for a joining worker: this worker's checkpoint, the user's state, and the file locations."""
        entries = internals.dump_checkpoint(self._trainer).items()
        checkpoint = with_plain_settings({key: value for key, value in entries if key not in _HYPERPARAMETER_KEYS})
        joining = {
            "record": [*self.batch_record()],
            "program": self.describe_program(COPY_BYTES),
            "files": self._files.describe(),
            "frozen": self._unregistered.describe_frozen(),
        }
        return site_filter.for_others(checkpoint, self._run) | {"joining": joining}

    def take_over(self, copy: dict[str, Any], is_new: bool) -> None:
        """Load what `copy` has returned, as Lightning does for a resumed run. `is_new` is false on a rejoin."""
        trainer, module = self._trainer, self._run.module
        joining = copy.pop("joining")
        record, program = BatchRecord(*joining["record"]), joining["program"]

        def prepare_optimizers() -> None:
            for callback in trainer.callbacks:
                if isinstance(callback, BaseFinetuning):
                    callback.on_fit_start(trainer, module)  # adds the parameters that it has unfrozen to the optimizers
            self._follow_optimizers(program)

        first_missed = 0 if is_new else trainer.current_epoch + 1
        self._run_missed_hooks(program, range(first_missed, record.epoch + 1))
        # This comes first, because a ModelCheckpoint ignores state that was saved for another folder.
        self._load_savers(program["savers"])
        internals.load_checkpoint(trainer, site_filter.from_other(copy, self._run), prepare_optimizers)
        self.take_over_program(program, is_first_copy=is_new)
        if is_new:
            with self.refusing_lack():
                self._unregistered.check_joined(joining["frozen"])
        self._files.join(joining["files"])
        drop_notices(self._run.connection)
        for callback in trainer.callbacks:
            # This is LightningCLI's callback, which would run a collective again in a later setup.
            if hasattr(callback, "save_config"):
                callback.already_saved = True
            if isinstance(callback, Timer):
                callback.on_train_start(trainer, module)  # the copied elapsed time counts up to this moment
        self.first_missed_epoch = record.epoch + 1
        if is_new:
            internals.set_epoch(trainer, record.epoch)
            self.move_to(record._replace(is_last=False))

    # ---- the small part of the state, which a newcomer gets once more before its first batch ----

    def describe_program(self, room_bytes: int) -> dict[str, Any]:
        """Return the training state except weights, optimizer moments and counters, as plain values and tensors."""
        run, sharing = self._run, self._run.sharing
        names = {parameter: name for name, parameter in self._run.module.named_parameters()}
        program = {
            "trained": [name for parameter, name in names.items() if parameter.requires_grad],
            "groups": [
                [[*map(names.get, group["params"])] for group in optimizer.param_groups]
                for optimizer in self.optimizers()
            ],
            "rates": self.batch_record().rates,
            "schedulers": [scheduler.state_dict() for scheduler in self.schedulers()],
            "metrics": self._logged_values(sharing),
            "savers": [site_paths.public_state(run, state) for state in self.savers()],
            "callbacks": [
                site_filter.callback_state_for_others(callback, callback.state_dict(), run, sharing)
                for callback in self._stop_and_save_callbacks()
            ],
        }
        return with_plain_settings(program) | {"state": self.state_transfer.describe(room_bytes)}

    def remember_program(self) -> Callable[[BatchRecord], None]:
        """Return a function that restores the present `describe_program`. The loop then moves the counters."""
        packed = pack(self.describe_program(COPY_BYTES))
        return lambda record: self.take_over_program(unpack(packed))

    def _logged_values(self, sharing: SharingPolicy) -> dict[str, Any]:
        """Return the last logged values that may be sent, each by the token for its name if that must stay."""
        logged, limit = logged_values.as_stored(self._trainer.callback_metrics), sharing.limit()
        if limit is Limit.NONE:
            return {"by name": logged, "by token": {}}
        numbers = {name: without_rest_of_storage(value) for name, value in logged.items() if is_single_number(value)}
        monitors = monitored_names(self._trainer) & numbers.keys()
        by_token = {token_for(name): value for name, value in numbers.items() if limit is Limit.LIKE_DDP}
        return {"by name": {name: numbers[name] for name in monitors}, "by token": by_token}

    def take_over_program(
        self, program: dict[str, Any], missed_epochs: Iterable[int] = (), is_first_copy: bool = False
    ) -> None:
        """Load the result of `describe_program`; `missed_epochs` are those whose hooks this worker has not run."""
        self._run_missed_hooks(program, missed_epochs)
        self._follow_optimizers(program)
        self.state_transfer.take_over(program["state"], is_first_copy)
        metrics, states = move_data_to_device([program["metrics"], program["callbacks"]], self._run.module.device)
        self._trainer.callback_metrics.update(metrics["by name"])
        logged_values.install(self._trainer, logged_values.CALLBACK_METRICS).by_token = metrics["by token"]
        self._load_savers(program["savers"])
        for callback, state in zip(self._stop_and_save_callbacks(), states, strict=False):
            if completed := site_filter.callback_state_from_other(callback, state, self._run):
                callback.load_state_dict(completed)
        for scheduler, state in zip(self.schedulers(), program["schedulers"], strict=False):
            # If keys are missing, a callback has replaced the scheduler with one of another kind.
            if state.keys() >= scheduler.state_dict().keys():
                scheduler.load_state_dict({**state})
        set_rates(self.optimizers(), program["rates"])

    def _run_missed_hooks(self, program: dict[str, Any], epochs: Iterable[int]) -> None:
        """Run `on_train_epoch_start` for the epochs that this worker missed before it joined.

        Layers, functions and optimizers cannot be sent, and the user's code mostly replaces them when an epoch begins.
        The replay stops once their class or function names match those on the worker that has sent `program`.
        """
        trainer = self._trainer
        with self._run.world.echoing(), self.ignoring_known_parameters():
            for epoch in epochs:
                if not self.state_transfer.differing(program["state"]["kinds"]):
                    break
                with internals.in_epoch(trainer, epoch):
                    internals.call_hook(trainer, "on_train_epoch_start")

    def _follow_optimizers(self, program: dict[str, Any]) -> None:
        """Freeze, unfreeze and add parameters so that this worker trains the same ones as the other worker."""
        parameters = dict(self._run.module.named_parameters())
        trained = {*program["trained"]}
        for name, parameter in parameters.items():
            parameter.requires_grad_(name in trained)
        for optimizer, groups in zip(self.optimizers(), program["groups"], strict=False):
            for names in groups[len(optimizer.param_groups) :]:
                _add_unknown(optimizer, {"params": [parameters[name] for name in names if name in parameters]})

    @contextmanager
    def ignoring_known_parameters(self) -> Iterator[None]:
        """Within the block, make `add_param_group` ignore a group whose parameters the optimizer already has."""
        optimizers = [*self.optimizers()]
        for optimizer in optimizers:
            patch(optimizer, add_param_group=partial(_add_unknown, optimizer))
        try:
            yield
        finally:
            for optimizer in optimizers:
                vars(optimizer).pop("add_param_group", None)

    def savers(self) -> list[dict[str, Any]]:
        """Return each ModelCheckpoint's folder and the state that its `state_dict` leaves out."""
        names = ("dirpath", *internals.SAVER_STATE)
        return [{name: getattr(saver, name, None) for name in names} for saver in self._savers()]

    def _load_savers(self, states: list[dict[str, Any]]) -> None:
        for saver, state in zip(self._savers(), states, strict=False):
            own = site_paths.own_state(self._run, state, saver)
            vars(saver).update({name: own[name] for name in ("dirpath", *internals.SAVER_STATE)})

    def _savers(self) -> list[ModelCheckpoint]:
        return [callback for callback in self._trainer.checkpoint_callbacks if isinstance(callback, ModelCheckpoint)]

    def _stop_and_save_callbacks(self) -> list[Any]:
        """Return the callbacks that stop or save, except for timers, whose state comes only with the full copy."""
        callbacks = internals.stop_and_save_callbacks(self._trainer)
        return [callback for callback in callbacks if not isinstance(callback, Timer)]


def _add_unknown(optimizer: Optimizer, group: dict[str, Any]) -> None:
    """Call `add_param_group`, unless the optimizer already has all of the group's parameters."""
    parameters = [group["params"]] if isinstance(group["params"], Tensor) else [*group["params"]]
    if not {*held([optimizer])}.issuperset(parameters):
        type(optimizer).add_param_group(optimizer, group | {"params": parameters})
