"""The class that scripts get as `DistributedDataParallel` under `decgan run`."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch._utils import _get_device_index
from torch.distributed.algorithms.join import Joinable, JoinHook
from torch.distributed.utils import _to_kwargs
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel as TorchWrapper

from lightning_decgan.compat.ddp_options import buffers_setting, ignore_comm_hook
from lightning_decgan.compat.patches import misfit

if TYPE_CHECKING:
    from lightning_decgan.torchrun.worker import Worker


# The arguments of torch's class that are read here, and the others that are known.
_READ = {
    *("module", "device_ids", "dim", "process_group", "device_mesh", "mixed_precision"),
    *("find_unused_parameters", "gradient_as_bucket_view", "static_graph"),
}
_OTHERS = {
    *("self", "output_device", "broadcast_buffers", "forward_sync_buffers", "init_sync", "check_reduction"),
    *("bucket_cap_mb", "bucket_cap_mb_list", "batched_grad_copy", "skip_all_reduce_unused_params"),
    *("delay_all_reduce_named_params", "param_to_hook_all_reduce", "lazy_bucket_allocation"),
}


class DistributedDataParallel(TorchWrapper):
    """Has the arguments and attributes of torch's class, but gossips, and averages gradients only in a group."""

    def __init__(self, module: Module, *args: Any, **kwargs: Any) -> None:
        call = inspect.signature(TorchWrapper.__init__).bind(self, module, *args, **kwargs)
        if changed := (call.arguments.keys() - _READ - _OTHERS) | (_READ - call.signature.parameters.keys()):
            raise misfit(f"the argument {min(changed)} of DistributedDataParallel is new or gone")
        call.apply_defaults()
        given = call.arguments
        Module.__init__(self)
        Joinable.__init__(self)
        self.module = module
        self.parameters_to_ignore = {*getattr(module, "_ddp_params_and_buffers_to_ignore", ())}
        self._check(given)
        self.process_group: Any = dist.group.WORLD
        self.device = next(module.parameters()).device
        self.device_type = self.device.type
        devices = given["device_ids"] if self.device_type != "cpu" else None
        self.device_ids = [_get_device_index(device, True) for device in devices] if devices else None
        self.output_device = self.device_ids[0] if self.device_ids else None
        setting = buffers_setting(given)
        self.broadcast_buffers = setting == "broadcast"
        self.require_backward_grad_sync = self.require_forward_param_sync = True
        for name in ("dim", "find_unused_parameters", "gradient_as_bucket_view", "static_graph"):
            setattr(self, name, given[name])
        buffers = module.named_buffers()
        kept = {id(each) for name, each in buffers if name in self.parameters_to_ignore or setting == "own"}
        _worker().add(self, kept)

    def _check(self, given: dict[str, Any]) -> None:
        """Raise a ValueError for what asks for more than one model that all workers hold whole."""
        workers = dist.get_world_size()
        for name in ("process_group", "device_mesh"):
            if given[name] is not None and (size := given[name].size()) != workers:
                raise ValueError(f"{name} must hold all {workers} workers under decgan run, found {size}")
        if (precision := given["mixed_precision"]) is not None:
            raise ValueError(f"mixed_precision must be None under decgan run, found {precision}: use torch.autocast")
        trained = {name for name, parameter in self.module.named_parameters() if parameter.requires_grad}
        if not trained:
            raise ValueError("module must have a parameter that requires a gradient, found none")
        if ignored := trained & self.parameters_to_ignore:
            raise ValueError(
                f"all trained parameters of a wrapped network gossip under decgan run, found {min(ignored)!r} among"
                " those to ignore: keep it outside the wrapper"
            )

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Move the inputs to the network's device, and call the network."""
        if torch.is_grad_enabled():
            _worker().before_forward(self)
        if self.device_ids and (args or kwargs):
            moved_args, moved_kwargs = _to_kwargs(args, kwargs, self.device, False)
            args, kwargs = moved_args[0], moved_kwargs[0]
        output = self.module(*args, **kwargs)
        if torch.is_grad_enabled():
            _worker().after_forward(self, output)
        return output

    def join_hook(self, **kwargs: Any) -> Any:
        """Return the hook that gives all workers their exact mean at the end of a `join` block."""
        return _Average(self)

    register_comm_hook = _register_builtin_comm_hook = ignore_comm_hook

    def _set_static_graph(self) -> None:
        self.static_graph = True

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"process_group": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        Module.__setstate__(self, state | {"process_group": dist.group.WORLD})


class _Average(JoinHook):
    def __init__(self, wrapper: DistributedDataParallel) -> None:
        self._wrapper = wrapper

    def post_hook(self, is_last_joiner: bool) -> None:
        if self._wrapper._join_config.is_first_joinable:  # one mean covers all networks
            _worker().average()


def _worker() -> Worker:
    from lightning_decgan.torchrun import worker

    if worker.current is None:
        raise RuntimeError(
            "under decgan run, DistributedDataParallel needs a script that calls init_process_group itself. With a"
            " Trainer, Fabric or a Node, leave the wrapper out"
        )
    return worker.current
