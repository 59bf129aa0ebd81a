"""`init_from=RUN`: a new run that begins with the networks and the weights of an earlier one.

Everything else begins anew: the steps, the schedule, the optimizers, and the tables that have a row for each class.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from omegaconf import DictConfig, OmegaConf, open_dict
from torch import Tensor, nn

from lightning_decgan.data.class_table import ClassTable
from lightning_decgan.gan import DecentralizedGANModule
from lightning_decgan.gan.networks.layers import ConditionalBatchNorm2d
from lightning_decgan.gan.networks.r3gan import halve_as_in
from lightning_decgan.gan_trainer.options.advice import Advice
from lightning_decgan.gan_trainer.runs.embedded import TABLE_KEY, read_checkpoint
from lightning_decgan.gan_trainer.runs.folder import find_checkpoint, leaves
from lightning_decgan.gan_trainer.runs.trust import is_trusted
from lightning_decgan.strategy.checkpoints.format import CheckpointError, verify
from lightning_decgan.utils.errors import UsageError, as_usage_error

PLAYERS = "generator", "discriminator"
_SHAPE = "image_size", "channels"
# A network's arguments that stay the new run's. `weights` names a file on this machine.
_OF_THE_NEW_RUN = *_SHAPE, "num_classes", "weights"


@dataclass(frozen=True)
class Pretrained:
    """What a new run takes from a checkpoint.

    Attributes:
        path: the checkpoint.
        networks: the options of the generator and of the discriminator.
        weights: the module's `state_dict`. That of an exported generator lacks the discriminator.
        classes: the rows of the class tables that were trained.
    """

    path: Path
    networks: dict[str, dict[str, Any]]
    weights: dict[str, Tensor]
    classes: list[int] | slice

    @classmethod
    def read(cls, run: str | Path) -> Pretrained:
        """Read a checkpoint, or the last one of a run's folder; raises a UsageError if it is none."""
        with as_usage_error(UsageError, CheckpointError, prefix="init_from: "):
            path = find_checkpoint(Path(os.path.expanduser(run)))
            content, config = read_checkpoint(path, trust_targets=True)  # `take_networks` checks what will be called
            verify(path, content)
        networks = {player: config["model"].get(player) for player in PLAYERS}
        if not all(isinstance(network, dict) and "_target_" in network for network in networks.values()):
            raise UsageError(f"init_from must have one generator and one discriminator, found other networks in {path}")
        classes: list[int] | slice = slice(None)
        if TABLE_KEY in content:
            classes = [*ClassTable.from_state(content[TABLE_KEY]).shares()]
        return cls(path, networks, content["state_dict"], classes)

    @property
    def shape(self) -> dict[str, int]:
        """The `image_size` and the `channels` of the generator, as far as its options name them."""
        return {name: value for name, value in self.networks["generator"].items() if name in _SHAPE}

    @property
    def has_classes(self) -> bool:
        """Whether the networks are class-conditional."""
        return self.networks["generator"].get("num_classes") is not None

    def take_networks(self, config: DictConfig, typed: Mapping[str, str]) -> None:
        """Put these networks into a configuration; raises a UsageError if its data or a typed option does not fit."""
        advice = Advice.of(typed, None, config.data)
        if other := [name for name, value in self.shape.items() if config.get(name) != value]:
            raise UsageError(
                f"{other[0]} must be {self.shape[other[0]]}, as in init_from={self.path}, found {config.get(other[0])};"
                f" to train new networks instead: {advice.again(without=['init_from'])}"
            )
        if self.has_classes != ((config.get("class_slots") or config.num_classes) is not None):
            raise UsageError(
                f"num_classes must be {'a number' if self.has_classes else 'null'}, as in init_from={self.path}, found"
                f" {config.num_classes or 'null'}; to train new networks instead: {advice.again(without=['init_from'])}"
            )
        for player, stored in self.networks.items():
            own: Any = OmegaConf.to_container(config.model[player])
            taken = {name: value for name, value in stored.items() if name != "weights"}
            taken |= {name: own[name] for name in _OF_THE_NEW_RUN if name in own and name in (*stored, "weights")}
            self._check_options(dict(leaves(own, f"model.{player}")), dict(leaves(taken, f"model.{player}")), advice)
            with open_dict(config):
                config.model[player] = taken

    def _check_options(self, own: dict[str, Any], taken: dict[str, Any], advice: Advice) -> None:
        for key in own | taken:
            if own.get(key) == taken.get(key):
                continue
            is_class = key.endswith("._target_")
            if key in advice.typed or (is_class and "model" in advice.typed):
                raise UsageError(
                    f"{key} must be {taken.get(key, 'left out')}, as in init_from={self.path}, found {own.get(key)};"
                    f" to train new networks instead: {advice.again(without=['init_from'])}"
                )
            if is_class and key in taken and not is_trusted(taken[key], key):
                raise UsageError(
                    f"init_from={self.path} asks to call {taken[key]!r}, which is not of this package; if you trust it,"
                    f" add {key}={taken[key]}"
                )

    def load_into(self, gan: DecentralizedGANModule) -> str:
        """Give a new GAN these weights, and return a line for the user."""
        taken = []
        for player in PLAYERS:
            if weights := self._weights_of(player):
                self._load(getattr(gan, player), weights, gan.num_classes, player)
                taken.append(f"the {player} ({type(getattr(gan, player)).__name__})")
        if not taken:
            raise UsageError(f"init_from must hold the weights of a generator, found none in {self.path}")
        if gan.ema_generator is not None:
            average = self._weights_of("ema_generator") or self._weights_of("generator")
            self._load(gan.ema_generator, average, gan.num_classes, "ema_generator")
        anew = "steps, schedule, optimizers and classes" if self.has_classes else "steps, schedule and optimizers"
        shape = "".join(f", {name}={value}" for name, value in self.shape.items())
        return f"took {' and '.join(taken)} from {self.path}{shape}; {anew} begin anew"

    def _weights_of(self, network: str) -> dict[str, Tensor]:
        prefix = f"{network}."
        return {name.removeprefix(prefix): value for name, value in self.weights.items() if name.startswith(prefix)}

    @torch.no_grad()
    def _load(self, network: nn.Module, stored: dict[str, Tensor], classes: int | None, label: str) -> None:
        """Load all of a network but its class tables."""
        halve_as_in(stored, network)
        own = network.state_dict()
        tables = _class_tables(network, classes)
        weights = stored | {name: value for name, value in own.items() if name.startswith(tables) and name in stored}
        for name in sorted(own | weights):
            there, here = (tuple(state[name].shape) if name in state else "missing" for state in (weights, own))
            if there != here:
                raise UsageError(f"init_from={self.path} does not fit: {label}.{name} is {there} there and {here} here")
        network.load_state_dict(weights)
        # Such a layer has no gain and bias apart from its tables, so each new class begins with the mean of the old.
        for name, layer in network.named_modules():
            if isinstance(layer, ConditionalBatchNorm2d):
                layer.gain.weight.copy_(stored[f"{name}.gain.weight"][self.classes].mean(0))
                layer.bias.weight.copy_(stored[f"{name}.bias.weight"][self.classes].mean(0))


def _class_tables(network: nn.Module, classes: int | None) -> tuple[str, ...]:
    """Return the prefixes of the tensors of all embeddings that have a row for each class."""
    embeddings = {name: layer for name, layer in network.named_modules() if isinstance(layer, nn.Embedding)}
    return tuple(f"{name}." for name, layer in embeddings.items() if layer.num_embeddings == classes)
