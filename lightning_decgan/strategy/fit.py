"""`Fit`: the parts that exist only during one `fit`. The strategy's `_start_fit` builds them, all at once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip.seeding.seeds import RandomNumbers
from lightning_decgan.strategy.checkpoints import migration
from lightning_decgan.strategy.data.resume import DataOrder
from lightning_decgan.strategy.loop.adapter import TrainerAdapter
from lightning_decgan.strategy.loop.loop import Loop


@dataclass(frozen=True)
class Fit:
    """One worker's parts of a `fit`, from Lightning's `Strategy.setup` until its `teardown`.

    Attributes:
        engine: gossips and averages.
        adapter: lets the engine read and set the Trainer's state.
        loop: runs the batches and epochs.
        draws: decides which random numbers they get.
        data_order: tracks the position of the training loaders.
    """

    engine: Engine
    adapter: TrainerAdapter
    loop: Loop
    draws: RandomNumbers
    data_order: DataOrder

    def note_start_hooks(self) -> None:
        """Record what the user's hooks have changed and seeded so far, before a resume or a join changes it again."""
        self.loop.edits.close()
        self.draws.begin()

    def resume_gossip(self, shard: dict[str, Any] | None, trainer: Any) -> None:
        """Restore the gossip from this worker's shard of a checkpoint, or without one at least the number of steps."""
        engine = self.engine
        if shard is not None:
            engine.resume(shard["gossip"], shard["average"])
        if trainer.ckpt_path and not engine.steps:  # A different number of workers has saved the checkpoint.
            if trainer.lightning_module.automatic_optimization:
                engine.move_to(trainer.global_step)
            else:
                engine.move_to(trainer.fit_loop.total_batch_idx + 1)

    def resume_random_numbers(self, shard: dict[str, Any] | None) -> None:
        """Continue with the random numbers of this worker's shard, or with new ones. All workers must call this."""
        if shard is not None:
            self.data_order.restore_after_hooks()
            self.draws.resume(migration.draws_of(shard["data_order"]))
            self.data_order.continue_from_current_states()
        elif self.engine.steps and self.engine.plan.has_shards:
            self.draws.seed("resumed", self.engine.steps)  # or the run would repeat the noise of its first steps
