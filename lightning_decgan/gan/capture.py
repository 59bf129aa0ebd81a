"""Replays the forward and backward passes of a GAN from CUDA graphs.

The passes are those of `step.py`, with one graph for each kind of step: who moves, and which penalties are due. All
that follows is ordinary code: a group's mean of the gradients, the sites' correction, clipping, Lightning's hooks
around the optimizers, schedulers and gossip. SOAP replays its own kernels.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Hashable
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module
from torch.nn.parameter import is_lazy

from lightning_decgan.gan.origins import (
    HOOKS_OF_LAYERS,
    foreign_hooks,
    foreign_part_of_passes,
    is_of_libraries,
    name_of,
)
from lightning_decgan.gan.step import Batch, Game, Losses, Players, run_passes
from lightning_decgan.utils.graphs import Graphs, can_capture

MOST_CHANGES = 20
"""How often a fit may change the networks' settings or tensors. Each change costs new captures."""

_TABLES_OF_LAYERS = "_modules", "_parameters", "_buffers", *HOOKS_OF_LAYERS
_hooks_of = operator.attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
_AROUND_BACKWARD = "on_before_backward", "on_after_backward"


class Capture:
    """The graphs of one fit, and the tensors into which they write the gradients.

    Attributes:
        graphs: those of the passes.
    """

    def __init__(self) -> None:
        self.graphs = Graphs("the GAN's step")
        self._device: torch.device | None = None  # None outside of a fit that captures
        self._optimizers: list[Any] = []  # those that have been given graphs
        self._gradients: dict[Tensor, Tensor] = {}
        self._snapshot: _Snapshot | None = None
        self._changes = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), ()  # a copy of the module is in no fit

    @property
    def is_active(self) -> bool:
        """Whether the passes are replayed, or will be after their warm-up."""
        return self._device is not None and not self.graphs.obstacle

    def open(self, gan: Any) -> None:
        """Begin a fit. It captures if the module allows that and its device can."""
        self.close()
        self.graphs = Graphs(self.graphs.subject)
        self._changes = 0
        if gan.cuda_graphs is not False and can_capture(gan.device):
            self._device = gan.device

    def close(self) -> None:
        """End a fit, and free its graphs."""
        for optimizer in self._optimizers:
            optimizer.graphs = None
        self.graphs.clear()
        self._device = None
        self._optimizers, self._gradients, self._snapshot = [], {}, None

    def follow_changes(self, gan: Any) -> None:
        """Drop the graphs if something that they have frozen is different now. Call this before each step."""
        if not self.is_active:
            self.close()
            return
        if self._snapshot is not None and self._snapshot.holds(gan):
            return
        device = self._device
        self.close()
        self._changes += 1
        if self._changes > MOST_CHANGES:
            self.graphs.give_up("the attributes, hooks or tensors of its networks keep changing")
        elif obstacle := _obstacle(gan):
            self.graphs.give_up(obstacle)
        else:
            self._device, self._snapshot = device, _Snapshot(gan)
            self._optimizers = [each for each in gan.trainer.optimizers if hasattr(each, "graphs")]
            for optimizer in self._optimizers:
                optimizer.graphs = Graphs(f"the step of {type(optimizer).__name__}")

    def run[Result](self, key: Hashable, function: Callable[..., Result], *inputs: Tensor | None) -> Result:
        """Replay a function of the module's networks. See `Graphs.run`."""
        assert self._device is not None
        return self.graphs.run(key, function, *inputs, device=self._device, uses=self._gradients.values())

    def run_passes(self, gan: Any, batch: Batch, players: Players) -> Losses:
        """Fill the gradients of the players that move, and return the losses."""
        if not self._gradients:
            groups = [group for optimizer in gan.trainer.optimizers for group in optimizer.param_groups]
            trained = [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]
            self._gradients = {parameter: torch.zeros_like(parameter) for parameter in trained}

        def passes(*tensors: Any) -> tuple[list[str], Tensor, list[tuple[Tensor, Tensor | None]]]:
            gradients: list[tuple[Tensor, Tensor | None]] = []

            def backward(_: Game, objective: Tensor, players: Players) -> None:
                gradients.extend(self._take_gradients(objective, players))

            losses = run_passes(gan, Batch(*tensors), players, backward)
            return [*losses], torch.stack([*losses.values()]), gradients

        due = gan._due_penalties() if players.discriminator is not None else []
        key = *(optimizer is None for optimizer in players), *map(id, due)
        names, losses, gradients = self.run(key, passes, *batch)
        # A program may keep a gradient or a loss, and the next replay overwrites the graph's own. So it gets copies.
        copies = iter(torch._foreach_mul([gradient for _, gradient in gradients if gradient is not None], 1))
        for parameter, gradient in gradients:
            parameter.grad = None if gradient is None else next(copies)
        return dict(zip(names, losses.clone().unbind(), strict=True))

    def _take_gradients(self, objective: Tensor, players: Players) -> list[tuple[Tensor, Tensor | None]]:
        """Return each parameter of the players with its gradient. That is None where `backward` would leave it so."""
        trained = players.trained
        found = torch.autograd.grad(objective, trained, allow_unused=True)
        new = {each: gradient for each, gradient in zip(trained, found, strict=True) if gradient is not None}
        fixed = {parameter: self._gradients[parameter] for parameter in new}
        # One gradient in another layout would make this a kernel for each tensor.
        torch._foreach_copy_([*fixed.values()], [gradient.contiguous() for gradient in new.values()])
        groups = [group for optimizer in players.moving for group in optimizer.param_groups]
        return [(parameter, fixed.get(parameter)) for group in groups for parameter in group["params"]]


class _Snapshot:
    """What the graphs freeze, and a program may change between two steps.

    It is compared in every step, so it is kept in flat lists, which need no loop in Python.
    """

    def __init__(self, gan: Any) -> None:
        layers = [layer for layer in gan.modules() if layer is not gan]
        self._tables = [vars(part) for part in (gan.loss, gan.augment, *layers) if hasattr(part, "__dict__")]
        self._tables += [vars(layer)[name] for layer in (gan, *layers) for name in _TABLES_OF_LAYERS]
        self._tables += [getattr(torch_module, f"_global{name}") for name in HOOKS_OF_LAYERS]
        entries = [entry for table in self._tables for entry in table.values()]
        self._tensors = [each for each in entries if isinstance(each, Tensor) and each.layout is torch.strided]
        self._tables += [hooks for tensor in self._tensors for hooks in _hooks_of(tensor) if hooks is not None]
        self._objects, self._numbers = self._read(gan)

    def holds(self, gan: Any) -> bool:
        """Whether the module is as it was."""
        objects, numbers = self._read(gan)
        return numbers == self._numbers and all(map(operator.is_, objects, self._objects))

    def _read(self, gan: Any) -> tuple[list[Any], list[Any]]:
        """Return what must stay the same object, and what must stay equal."""
        optimizers = gan.trainer.optimizers
        objects = [gan.loss, gan.augment, *gan._penalties, *optimizers]
        objects += chain.from_iterable(map(operator.methodcaller("values"), self._tables))
        objects += chain.from_iterable(map(_hooks_of, self._tensors))
        numbers = [len(objects), gan.joint, gan.relative, gan.schedule, gan._undone_sigmoids]
        numbers += [len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups]
        numbers += map(Tensor.data_ptr, self._tensors)
        numbers += map(operator.attrgetter("requires_grad"), self._tensors)
        return objects, numbers


def _obstacle(gan: Any) -> str:
    """Return why a replay would not do all that the module's step does, or "" if it would."""
    trainer = gan.trainer
    methods = [getattr(gan, name) for name in ("manual_backward", "backward", "log")]
    methods += [getattr(owner, name) for owner in (gan, *trainer.callbacks) for name in _AROUND_BACKWARD]
    watchers = [method for method in methods if not is_of_libraries(method)]
    watchers += foreign_hooks(gan.parameters(), "_post_accumulate_grad_hooks")
    if gan.schedule == "alternating":
        return "schedule='alternating' steps an optimizer between the passes"
    if gan.scaler is not None:
        return "16-bit mixed precision scales the loss; precision='bf16-mixed' does not"
    if trainer.strategy._model not in (None, gan):
        return f"{type(trainer.strategy).__name__} takes part in the backward pass"
    if watchers:
        return f"{name_of(watchers[0])} must be called in every step"
    if any(getattr(torch_module, f"_global{name}") for name in HOOKS_OF_LAYERS):
        return "a global hook on all modules must be called in every step"
    if torch.is_anomaly_enabled():
        return "anomaly detection looks at every gradient"
    if trainer._accelerator_connector._layer_sync or any(isinstance(each, nn.SyncBatchNorm) for each in gan.modules()):
        return "synchronized batch normalization meets other workers within the passes"
    if any(map(is_lazy, [*gan.parameters(), *gan.buffers()])):
        return "a lazy layer had no weights before the first step"
    if any(getattr(layer, "sparse", None) is True for layer in gan.modules()):
        return "an embedding has sparse gradients"
    if gan.cuda_graphs is None and (part := foreign_part_of_passes(gan)):
        return f"{part} is not this package's; if it does the same in every step, pass cuda_graphs=True"
    return ""
