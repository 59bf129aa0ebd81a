"""What a worker's process needs once, when training starts."""

from __future__ import annotations

from typing import Any

from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from lightning_decgan.compat.lightning_api import Callback, LightningModule, Trainer, TrainerFn
from lightning_decgan.gossip.seeding.generators import get_random_state, go_on_from
from lightning_decgan.gossip.seeding.seeds import draw_own_random_numbers
from lightning_decgan.malloc import keep_freed_memory
from lightning_decgan.strategy import DecentralizedGossipStrategy
from lightning_decgan.strategy.data.resume import draw_alike


class KeepMemory(Callback):
    """Keeps freed memory for the next step on a CPU, which is faster. It needs glibc.

    The process then holds the most memory that it has ever used.
    """

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Asks for it in every worker."""
        if pl_module.device.type == "cpu":
            keep_freed_memory()


class OwnRandomNumbers(Callback):
    """Gives each worker random numbers of its own, although the script has called `seed_everything`.

    Otherwise all workers draw the same latents. Leave it out if chance decides what a step does, such as whether the
    discriminator trains: the workers would decide differently.
    """

    own_attributes = ("_before",)
    _before: dict[str, Any] | None = None  # the script's random numbers

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Lets a resumed run draw others than at its beginning; loader processes draw theirs before training starts."""
        if not isinstance(trainer.strategy, DecentralizedGossipStrategy):
            draw_own_random_numbers(0, checkpoint["global_step"])  # alike on all workers

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Seeds `random`, NumPy and torch anew on all workers but the first."""
        strategy = trainer.strategy
        worker = trainer.global_rank
        self._before = get_random_state()
        if isinstance(strategy, DecentralizedGossipStrategy):
            if strategy.fit is not None:
                strategy.fit.draws.are_own = True
            if strategy.is_open:  # ranks change there
                worker = strategy.worker
        draw_own_random_numbers(worker)

    def on_test_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Does so again for an evaluation outside of `fit`, for which Lightning has seeded all workers alike."""
        for loader in tree_leaves([trainer.val_dataloaders, trainer.test_dataloaders, trainer.predict_dataloaders]):
            if isinstance(loader, DataLoader):
                draw_alike(loader)  # or workers would take parts of different orders, and leave samples out
        if trainer.state.fn != TrainerFn.FITTING:
            self.on_train_start(trainer, pl_module)

    on_validation_start = on_predict_start = on_test_start

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Lets the script go on with numbers that are alike on all workers, such as those of a split."""
        if self._before is not None:
            go_on_from(self._before)
            self._before = None
