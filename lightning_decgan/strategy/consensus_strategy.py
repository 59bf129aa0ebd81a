"""`ConsensusStrategy`: what all workers do with their average model: validate it, save it, and end with it.

How the average is taken and put into the model is in `evaluation.py`; who writes which file, in `saving.py`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Literal
from unittest.mock import patch

import torch
from typing_extensions import override

from lightning_decgan.checks import check_choice
from lightning_decgan.gossip import Gossiper
from lightning_decgan.peers import WorkerLost
from lightning_decgan.strategy import resume, start
from lightning_decgan.strategy.checkpoint import with_plain_settings
from lightning_decgan.strategy.evaluation import Consensus
from lightning_decgan.strategy.joining.open_strategy import OpenStrategy
from lightning_decgan.strategy.saving import Checkpoints, Writer

_OF_THE_MACHINE = ("foreach", "fused", "capturable")  # settings of an optimizer: by which kernels it computes


class ConsensusStrategy(OpenStrategy):
    """A strategy whose workers train a model each, and evaluate and save the average.

    See `DecentralizedGossipStrategy` for the arguments.
    """

    def __init__(self, *, evaluate: Literal["consensus", "local"], **arguments: Any) -> None:
        check_choice("evaluate", evaluate, ("consensus", "local"))
        super().__init__(**arguments)
        self.evaluate = evaluate
        self.checkpoints = Checkpoints(self)
        self.random_state: dict[str, Any] = {}  # from before the last evaluation within `fit`
        self._state_of_script: dict[str, Any] = {}  # from before the evaluation that goes on outside of `fit`
        self._random_states: tuple[dict[str, Any], dict[str, Any]] = {}, {}  # the script's before `fit`, and its last
        self._gossiper: Gossiper | None = None  # made when training begins, like `_data_order`
        self._data_order: resume.DataOrder | None = None
        self._consensus = Consensus()
        self._restored: dict[str, Any] | None = None  # this worker's shard of the checkpoint that is resumed
        self._offers: list[Writer] = []  # of all workers, to write the checkpoint that is being saved
        self._dumped: dict[str, Any] | None = None  # the state dict of the checkpoint that is being saved
        self._may_be_late = False  # whether some workers may have added an exchange that others have not

    @property
    def consensus_distance(self) -> float | None:
        """`sqrt(mean_i |x_i - x_mean|^2)` when the average was last taken."""
        return self._consensus.distance

    @property
    def relative_consensus_distance(self) -> float | None:
        """The consensus distance divided by the norm of the average."""
        return self._consensus.relative_distance

    # ---- evaluation ----

    @override
    def on_validation_start(self) -> None:
        if self.is_fitting:
            self._meet_for_evaluation()
            if self.validation_data_is_outdated:  # somebody came or went after this worker had taken its share
                loop, before = self._module.trainer.fit_loop.epoch_loop.val_loop, self.random_state
                loop.setup_data()
                loop.reset()
                self.random_state = before  # by now they are the validation's, which hooks may have seeded alike
        else:
            self.on_test_start()

    @override
    def on_validation_end(self) -> None:
        if self.is_fitting:
            self._consensus.restore()
            resume.set_random_state(self.random_state)
        else:
            self.on_test_end()

    @override
    def on_test_start(self) -> None:
        """Let each worker draw its own noise, as in `fit`: from the same, all would generate the same images."""
        self._state_of_script = resume.get_random_state()
        start.draw_own_random_numbers(self.global_rank)

    @override
    def on_test_end(self) -> None:
        before, self._state_of_script = self._state_of_script, {}
        if before:
            resume.go_on_from(before)  # what the script draws next, such as a split, is alike everywhere

    on_predict_start = on_test_start
    on_predict_end = on_test_end

    @override
    def teardown(self) -> None:
        self.on_test_end()  # if an error has ended the evaluation, and the script goes on
        self.checkpoints.is_training = False  # the hooks that follow may save and remove more
        self.checkpoints.finish()
        super().teardown()

    def finish_late_exchange(self) -> None:
        """Add the exchange in flight, if the other end may have added it already."""
        if self._gossiper is not None and self._may_be_late:
            self._gossiper.finish()

    def meet_at_the_end(self) -> None:
        """Give the model the average, before the last hooks of the training."""
        self.checkpoints.wait_for_all()  # while others still train, it is not over
        self._is_over = True
        self._meet_for_evaluation()

    @override
    def on_train_end(self) -> None:
        is_changed = not self._consensus.is_applied or self._consensus.is_changed()
        everybodys = dict(self.gather_values([self.worker, is_changed]))
        # Once all is over, `_follow_members` ignores who leaves. But whoever left in the hooks must be replaced.
        self._is_over = everybodys.keys() >= set(self._ranks)
        self._follow_members()
        self._is_over = True
        if True in everybodys.values():  # the hooks have given the model other weights, such as a moving average
            self._consensus.restore()
            self._meet_for_evaluation()

    def _meet_for_evaluation(self) -> None:
        """Unless evaluation is local, give the model the average."""
        if self.evaluate == "consensus":
            if not self._consensus.is_applied:
                self._take_average()
                self._consensus.apply()
        elif self._may_be_late:
            self.finish_late_exchange()
            self.barrier()  # from which all go on with the same exchange
        self._follow_members()

    def _take_average(self) -> None:
        self.finish_late_exchange()
        self._consensus.take(self._module, self.collectives)

    # ---- checkpoints ----

    def meet_to_save(self, path: str | Path) -> bool:
        """Agree on who writes a checkpoint and on its name, and have a recent average; returns whether all save it."""
        trainer = self._module.trainer
        if trainer.interrupted and self.world_size > 1:  # the workers have parted: the first one saves what it has
            self.is_without_collectives = True
        if self._peers is None or self.is_without_collectives:
            return False
        if self._consensus.is_applied and not trainer.state.finished and self._consensus.is_changed():
            self._consensus.restore()
        is_recent, is_evaluating = self._has_recent_average(), self._consensus.is_applied
        try:
            everybodys = self.gather_values([self.checkpoints.offer(path), is_recent])
        except WorkerLost:
            if not trainer.state.finished:
                raise
            # Many scripts save on the main worker only. The others have come to the end of the script.
            self.is_without_collectives = True
            self._ranks = self.collectives.mesh.members.workers  # if the first is gone, the next one writes
            return False
        self._offers = [Writer(*offer) for offer, _ in everybodys]
        if not all(its for _, its in everybodys):  # maybe only one worker's model has changed
            self._consensus.restore()
            self._take_average()
            if is_evaluating:
                self._consensus.apply()
        return True

    def _has_recent_average(self) -> bool:
        return self._gossiper is None or self._consensus.is_recent(self._module)

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The average model, unless this worker saves alone and its model has changed since."""
        if self._gossiper is None or not (self.all_save or self._has_recent_average()):
            return super().lightning_module_state_dict()
        average = self._consensus.state_dict(self._module)
        if self.all_save:
            self._dumped = average
        return average

    @override
    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: Any | None = None
    ) -> None:
        checkpoint = with_plain_settings(checkpoint)
        write = partial(super().save_checkpoint, storage_options=storage_options)
        if not self.all_save:
            self.checkpoints.save_alone(checkpoint, filepath, write)
            return
        if self._module.trainer.state.finished:  # the first worker may be gone, and ranks are still those of `fit`
            write = partial(self.checkpoint_io.save_checkpoint, storage_options=storage_options)
        can_continue = self._gossiper is not None and "optimizer_states" in checkpoint
        make_shard = partial(self._shard, checkpoint) if can_continue else None
        # All have met: whoever is lost from here on has died, and the others save without it, also after `fit`.
        outlive = self.collectives.outlive_losses or self._module.trainer.state.finished
        with patch.object(self.collectives, "outlive_losses", outlive):
            self.checkpoints.save(checkpoint, filepath, write, self._consensus, make_shard, self._offers)

    def _shard(self, checkpoint: dict[str, Any]) -> dict[str, Any]:
        """What this worker, and no other, needs to continue. The tensors are the live ones."""
        assert self._gossiper is not None
        assert self._data_order is not None
        own, is_evaluating = self._module.state_dict(), self.is_fitting and self._module.trainer.validating
        # The rest of the checkpoint is this worker's already. A callback may have moved the weights to another key, and
        # put a moving average in their place.
        kept = {key: own if value is self._dumped else value for key, value in checkpoint.items()}
        if not any(value is own for value in kept.values()):  # user code has saved a selection of them
            names = {id(value): name for name, value in (self._dumped or {}).items()}  # it may have renamed them
            kept["state_dict"] = {
                name: own.get(names.get(id(value), name), value) for name, value in checkpoint["state_dict"].items()
            }
        in_file: list[str] = []
        if [key for key, value in kept.items() if value is own] == ["state_dict"]:
            # The file has copies of averages, but the very parameters of a network that is frozen everywhere.
            live = {name: p.data_ptr() for name, p in self._module.named_parameters() if p.is_floating_point()}
            tensors = {name: each for name, each in checkpoint["state_dict"].items() if isinstance(each, torch.Tensor)}
            in_file = [name for name in own if name in tensors and tensors[name].data_ptr() == live.get(name)]
            for name in in_file:
                del own[name]  # in place: torch keeps the versions of layers as an attribute of this dict
        return {
            "worker": self.worker,
            "in_file": in_file,
            "checkpoint": kept,
            "gossip": self._gossiper.state_dict(),
            "data_order": self._data_order.state_dict(self.random_state if is_evaluating else self._random_states[1]),
        }

    @override
    def load_checkpoint(self, checkpoint_path: str | Path, weights_only: bool | None = None) -> dict[str, Any]:
        if weights_only is None:  # torch's default, which may change, but for whoever says otherwise everywhere
            said = os.environ.get("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "0")
            weights_only = said.lower() not in ("1", "y", "yes", "true")
        checkpoint, self._restored = self.checkpoints.load(checkpoint_path, super().load_checkpoint, weights_only)
        self._consensus.forget()  # the model gets other weights
        if self._gossiper is not None:  # as between two epochs, after a search for a learning rate
            self._gossiper.forget()
        return checkpoint

    @override
    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load what another kind of machine may have saved; each optimizer goes on computing as it suits this one."""
        for optimizer, saved in zip(self.optimizers, checkpoint["optimizer_states"], strict=False):
            for own, group in zip(optimizer.param_groups, saved.get("param_groups", ()), strict=False):
                group |= {name: own[name] for name in _OF_THE_MACHINE if name in own}
        super().load_optimizer_state_dict(checkpoint)
        for parameter, state in [item for optimizer in self.optimizers for item in optimizer.state.items()]:
            is_usual = isinstance(parameter, torch.Tensor) and isinstance(state, dict)
            for name, value in state.items() if is_usual else ():
                # Fused kernels read memory in order, and the other machine may have had the channels last.
                is_moment = isinstance(value, torch.Tensor) and value.shape == parameter.shape
                if is_moment and value.layout == torch.strided and value.stride() != parameter.stride():
                    state[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)

    @override
    def remove_checkpoint(self, filepath: str | Path) -> None:
        self.checkpoints.remove(filepath, super().remove_checkpoint)

    @override
    def barrier(self, name: str | None = None) -> None:
        if name != "Trainer.save_checkpoint":  # `save_checkpoint` has waited for everybody already
            super().barrier(name)
