"""Compares the networks that a module holds without registering them, such as a frozen teacher in a list.

Neither DDP nor a checkpoint makes them equal. They are not sent either, since a program may hide them to keep them.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.nn import Module
from torchmetrics import Metric, MetricCollection

from lightning_decgan.engine.connection import Connection
from lightning_decgan.gossip.joining.roles import is_array
from lightning_decgan.gossip.model.consistency import digest_lines
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import token_for
from lightning_decgan.strategy.introspection.attributes import Attributes
from lightning_decgan.strategy.introspection.state_transfer import StateLacking
from lightning_decgan.utils.checksum import checksum

_log = logging.getLogger("lightning_decgan")

_MOST_ITEMS = 64  # of a list that are searched for networks

Digests = Mapping[str, str]
"""A digest of the weights in each attribute, by the token for its path."""


class UnregisteredNetworks:
    """Compares these networks with those of other workers. Create it after the start hooks, which may load them."""

    def __init__(self, module: Module, attributes: Attributes) -> None:
        self._module, self._attributes = module, attributes
        self._at_start = _digests(self._find())

    def compare_at_start(self, connection: Connection) -> None:
        """End the workers that begin together, if their networks differ. All must call this."""
        reports = connection.collectives.gather_values("a comparison of networks", self._at_start)
        for path, weights in self._differing(reports.values()).items():
            if self._may_be_average(weights):
                _log.warning("%s. The run goes on, as it may be a moving average", _explain(path))
            else:
                connection.refuse_start(_explain(path))

    def describe_frozen(self) -> Digests:
        """Return the digests of the networks that the training has not changed, for a joining worker."""
        if not self._at_start:
            return {}
        return dict(self._at_start.items() & _digests(self._find()).items())

    def check_joined(self, frozen: Digests) -> None:
        """Raise `StateLacking` if this worker's networks differ from another worker's `describe_frozen`."""
        for path in self._differing([frozen, _digests(self._find())]):
            raise StateLacking(_explain(self._attributes.public_path(path)))

    def _find(self) -> dict[str, list[Tensor]]:
        """Return the unregistered parameters in each attribute that has any, and is not declared a worker's own."""
        registered, found = {*self._module.parameters()}, {}
        for path, attribute in self._attributes.read(is_thorough=False).items():
            is_layer = isinstance(attribute.holder, Module) and attribute.entries is attribute.holder._modules
            if is_layer or not path.startswith("self."):
                continue
            weights = [each for each in _parameters_in(attribute.value) if each not in registered and is_array(each)]
            if weights and self._attributes.declared(path) is not Declared.OWN:
                found[path] = weights
        return found

    def _differing(self, reports: Collection[Digests]) -> dict[str, list[Tensor]]:
        """Return those of this worker's networks for which the reports have several digests."""
        tokens = {token for report in reports for token in report}
        differing = {token for token in tokens if len({report[token] for report in reports if token in report}) > 1}
        if not differing:
            return {}
        return {path: weights for path, weights in self._find().items() if token_for(path) in differing}

    def _may_be_average(self, weights: Sequence[Tensor]) -> bool:
        """Whether weights have the shapes of a trained network. Only the training shows whether they follow it."""
        shapes = {weight.shape for weight in weights}
        own = [*filter(is_array, self._module.parameters())]
        trained = {each.shape for each in own if each.requires_grad}
        return shapes <= {each.shape for each in own} and not shapes.isdisjoint(trained)


def _parameters_in(value: Any) -> Iterator[Tensor]:
    """Yield the parameters of a network, or of those in a list. A metric's network is not part of the training."""
    for item in value[:_MOST_ITEMS] if isinstance(value, list | tuple) else [value]:
        if isinstance(item, Module) and not isinstance(item, Metric | MetricCollection):
            yield from item.parameters()


def _digests(networks: Mapping[str, Sequence[Tensor]]) -> Digests:
    return {token_for(path): digest_lines([*map(checksum, weights)]) for path, weights in networks.items()}


def _explain(path: str) -> str:
    return (
        f"the workers have different weights in {path}, a network that is no submodule and so is not copied. Give it"
        " the same weights on all machines, or make it a submodule. If each worker may have its own, say"
        f" --own-attribute {path.removeprefix('self.')} (or own_attributes=[...])"
    )
