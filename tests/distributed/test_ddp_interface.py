"""Every public method and attribute of `DDPStrategy`, asked in real workers of both; `pytest -rP` prints the table."""

from __future__ import annotations

import copy
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.strategies import DDPStrategy

from lightning_decgan.gossip.optimizers.lr_scale import DEFAULT_KEY, GROUP_KEY
from tests.distributed.models import make_trainer
from tests.distributed.workers import run_workers

pytestmark = pytest.mark.processes

CALLED_BY_THE_TRAINER = {
    "configure_ddp", "connect", "on_exception", "on_predict_end", "on_predict_start", "on_test_end", "on_test_start",
    "on_train_batch_start", "on_train_end", "on_train_start", "on_validation_end", "on_validation_start",
    "optimizer_step", "post_backward", "post_training_step", "pre_backward", "predict_step", "register_strategies",
    "setup", "setup_distributed", "setup_environment", "setup_optimizers", "setup_precision_plugin", "teardown",
    "test_step", "training_step", "validation_step", "backward", "load_model_state_dict", "load_optimizer_state_dict",
}  # fmt: skip
"""The programs in `tests/programs/` call these."""

VALUES = (
    "distributed_sampler_kwargs", "global_rank", "handles_gradient_accumulation", "is_distributed", "is_global_zero",
    "lightning_restore_optimizer", "local_rank", "node_rank", "num_nodes", "num_processes", "parallel_devices",
    "process_group_backend", "restore_checkpoint_after_setup", "root_device", "world_size",
)  # fmt: skip
OBJECTS = ("accelerator", "checkpoint_io", "cluster_environment", "launcher", "lightning_module", "precision_plugin")
DIFFERENT = {"process_group_backend", "reduce None"}  # with gloo the second is a TypeError; here it is the sum


def base_in_lightning(thing):
    names = (cls.__name__ for cls in type(thing).__mro__ if cls.__module__.startswith("lightning."))
    return next(names).replace("_SubprocessScript", "_")


def without_factor(state):
    """Return an optimizer's state without the two keys that tell a resumed run which factor it has had."""
    ours = GROUP_KEY, DEFAULT_KEY
    groups = [{key: value for key, value in group.items() if key not in ours} for group in state["param_groups"]]
    return state | {"param_groups": groups}


def reduce(strategy, own, operation):
    tensor = own.clone()
    return strategy.reduce(tensor, reduce_op=operation) is tensor, tensor


def with_gradient(function, own):
    leaf = own.clone().requires_grad_()
    result = function(leaf * 2)
    if result.requires_grad:
        (result.flatten() * torch.arange(1, result.numel() + 1)).sum().backward()
    return result.detach(), leaf.grad


def within(context):
    with context as value:
        return value, torch.ones(1).dtype


def save_and_remove(strategy, file):
    strategy.save_checkpoint({"rank": strategy.global_rank}, file)
    strategy.barrier()
    loaded = strategy.load_checkpoint(file)
    strategy.barrier()
    strategy.remove_checkpoint(file)
    return loaded


def questions(module, folder):
    strategy, rank = module.trainer.strategy, module.global_rank
    own, model, alone = (
        torch.tensor([1.0, 2.0]) * (rank + 1),
        strategy.model,
        [dist.new_group([each]) for each in (0, 1)],
    )
    kept = {"rank": rank}
    return {
        **{name: lambda name=name: getattr(strategy, name) for name in VALUES},
        **{name: lambda name=name: base_in_lightning(getattr(strategy, name)) for name in OBJECTS},
        **{
            f"reduce {op}": lambda op=op: reduce(strategy, own, op) for op in ("mean", "avg", "sum", "max", "min", None)
        },
        "reduce ReduceOp.PRODUCT": lambda: reduce(strategy, own, dist.ReduceOp.PRODUCT),
        "reduce of integers": lambda: [reduce(strategy, own.long(), op) for op in ("sum", "mean")],
        "reduce of bfloat16": lambda: reduce(strategy, own.bfloat16(), "sum"),
        "reduce of a part": lambda: (whole := own.repeat(2), strategy.reduce(whole[:2]))[0],
        "reduce of a number": lambda: strategy.reduce(rank),
        "reduce in a group": lambda: strategy.reduce(own.clone(), alone[rank], "sum"),
        "reduce with gradient": lambda: [
            with_gradient(lambda each, op=op: strategy.reduce(each, reduce_op=op), own) for op in ("sum", "mean")
        ],
        "all_gather": lambda: [strategy.all_gather(each) for each in (own, own[0], own.long(), own > 1)],
        "all_gather with gradient": lambda: [
            with_gradient(lambda each, sync=sync: strategy.all_gather(each, sync_grads=sync), own)
            for sync in (True, False)
        ],
        "all_gather in a group": lambda: strategy.all_gather(own, alone[rank]),
        "broadcast": lambda: [strategy.broadcast([rank, own, Path("a")], source) for source in (0, 1)],
        "broadcast leaves its argument": lambda: (strategy.broadcast(kept) is kept, kept),
        "reduce_boolean_decision": lambda: [
            strategy.reduce_boolean_decision(rank == 0, each) for each in (True, False)
        ],
        "barrier": lambda: (strategy.barrier(), strategy.barrier("a name")),
        "model": lambda: (model.module is module, model.device_ids, model.training, len([*model.parameters()])),
        "model called": lambda: model(torch.ones(32)).shape,
        "model.no_sync": lambda: within(model.no_sync()),
        "model.module copied": lambda: type(copy.deepcopy(model.module.layer)).__name__,
        "block_backward_sync": lambda: within(strategy.block_backward_sync()),
        "model_sharded_context": lambda: within(strategy.model_sharded_context()),
        "tensor_init_context": lambda: within(strategy.tensor_init_context()),
        "batch_to_device": lambda: strategy.batch_to_device([own]),
        "model_to_device": strategy.model_to_device,
        "set_world_ranks": strategy.set_world_ranks,
        "determine_ddp_device_ids": strategy.determine_ddp_device_ids,
        "process_dataloader": lambda: strategy.process_dataloader([1]),
        "optimizers": lambda: [type(each).__name__ for each in strategy.optimizers],
        "lr_scheduler_configs": lambda: [each.interval for each in strategy.lr_scheduler_configs],
        "optimizer_state": lambda: without_factor(strategy.optimizer_state(strategy.optimizers[0])),
        "lightning_module_state_dict": lambda: [*strategy.lightning_module_state_dict()],
        "save_checkpoint load_checkpoint remove_checkpoint": lambda: save_and_remove(strategy, f"{folder}/plain.ckpt"),
    }


def ask(name, folder):
    answers = {}

    class Asks(BoringModel):
        def on_train_batch_end(self, *_):
            for question, answer in questions(self, folder).items():
                try:
                    answers[question] = repr(answer())
                except Exception as error:
                    answers[question] = type(error).__name__

    make_trainer(name, 2, max_steps=1, limit_val_batches=0).fit(Asks())
    return answers


def test_the_strategy_answers_as_ddp_does(tmp_path):
    ddp, gossip = (run_workers(2, ask, name, tmp_path) for name in ("ddp", "decentralized_gossip"))
    public = {name for name in dir(DDPStrategy()) if not name.startswith("_")}
    assert public - CALLED_BY_THE_TRAINER <= {word for question in ddp[0] for word in question.split()}
    different = {question for rank in (0, 1) for question in ddp[0] if ddp[rank][question] != gossip[rank][question]}
    for question in ddp[0]:
        other = f"   GOSSIP: {[its[question] for its in gossip]}" * (question in different)
        print(f"{question:32} {[its[question] for its in ddp] if other else ddp[1][question]}{other}")
    assert different == DIFFERENT
