"""Keeps the time that separate machines would take, for workers that share this one."""

from __future__ import annotations

from typing import Any

from lightning_decgan.baselines import DDP
from lightning_decgan.callbacks.batches import training_batches
from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer
from lightning_decgan.peers.transport.emulation import EmulatedLine, Network
from lightning_decgan.strategy import DecentralizedGossipStrategy


class EmulatedClock(Callback):
    """Puts each worker on an emulated line, and advances its clock. It must be the Trainer's first callback.

    The clock runs from the first step. It stands still during a validation, once the workers have its model.

    Args:
        network: the network, whose `step_ms` must be known.
        strategy: the Trainer's strategy: gossip, one of `lightning_decgan.baselines`, or `"auto"` for one device.

    Raises:
        ValueError: the strategy is of another kind, so nothing tells what it sends.
    """

    own_attributes = ("line", "_batches", "_before_mean", "_with_mean", "_counted")

    def __init__(self, network: Network, strategy: Any) -> None:
        super().__init__()
        if isinstance(strategy, DecentralizedGossipStrategy):
            strategy.settings.is_emulated = True
        elif strategy != "auto" and not isinstance(strategy, DDP):
            found = strategy if isinstance(strategy, str) else type(strategy).__name__
            raise ValueError(f"an emulated network needs gossip or one of the baselines, found the strategy {found}")
        self.network = network
        self.line = EmulatedLine(network)
        self._batches = 0
        self._before_mean: float | None = None  # the time before the last validation, until the next step
        self._with_mean = 0.0
        self._counted = 0.0, 0, 0  # gossip's processor seconds, bytes and rounds that the clock has

    @property
    def seconds(self) -> float:
        """The emulated time since the first step."""
        return self.line.seconds

    def state_dict(self) -> dict[str, Any]:
        """Return the time, from which a resumed run goes on."""
        return {"seconds": self.seconds}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore `state_dict`."""
        self.line.set_clock(state_dict["seconds"])

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Connect the line before the first step. Take back the time of a validation that does not count."""
        if _line_of(trainer.strategy) is not self.line:
            self._connect(trainer)
        if self._before_mean is not None and not self.network.all_means:
            self.line.set_clock(self._before_mean)
        self._before_mean = None

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Add the step, and what gossip has added to it."""
        before, self._batches = self._batches, training_batches(trainer)
        self.line.end_steps(self._batches - before)
        if isinstance(trainer.strategy, DecentralizedGossipStrategy):
            self.line.seconds += self._gossip_seconds(trainer.strategy)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the time before the workers take their mean."""
        self._before_mean = self.seconds

    def on_validation_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the time at which they have it."""
        self._with_mean = self.seconds

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Take back the time that the validation's own collectives have added."""
        self.line.set_clock(self._with_mean)

    def _connect(self, trainer: Trainer) -> None:
        strategy: Any = trainer.strategy
        self._batches = training_batches(trainer)
        if not isinstance(strategy, DecentralizedGossipStrategy):
            strategy.line = self.line
            return
        assert strategy.engine is not None
        self.line.delays_swaps = not strategy.settings.plan.in_rounds
        strategy.engine.emulate(self.line)
        self._counted = _gossip_counts(strategy)

    def _gossip_seconds(self, strategy: DecentralizedGossipStrategy) -> float:
        """Return the processor time of the last step's gossip, and how long the step has waited for an exchange."""
        before, self._counted = self._counted, _gossip_counts(strategy)
        core_seconds, size_bytes, rounds = (now - then for now, then in zip(self._counted, before, strict=True))
        if self.line.delays_swaps:  # asynchronous steps never wait
            return core_seconds
        hidden_seconds = self.line.step_seconds if strategy.settings.overlap else 0.0
        return core_seconds + max(self.network.transfer_seconds(size_bytes, rounds) - hidden_seconds, 0.0)


def _line_of(strategy: Any) -> EmulatedLine | None:
    owner = strategy.connection if isinstance(strategy, DecentralizedGossipStrategy) else strategy
    return getattr(owner, "line", None)


def _gossip_counts(strategy: DecentralizedGossipStrategy) -> tuple[float, int, int]:
    assert strategy.engine is not None
    return strategy.engine.measurements.core_seconds, strategy.totals.bytes_sent, strategy.totals.rounds
