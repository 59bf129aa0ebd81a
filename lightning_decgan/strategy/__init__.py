"""The strategy for Lightning: `Trainer(strategy="decentralized_gossip")`.

    gossip_strategy.py             the phases of a run. Read this first
    worker.py                      the strategy's base class: this worker's rank, its device, and collectives
    monitoring.py                  the strategy's read-only figures on the gossip, for callbacks and users
    patches.py                     every patch that is applied to Lightning
    steps.py                       the training loop: equal_pace.py, or own_pace.py with skipping.py and epochs.py
    run.py                         the shared state: the module, the other workers, the stage of a `fit`
    adapter.py                     connects a Trainer to the `Node`, which does this worker's gossip
    saving.py, checkpoint.py       checkpoints; migration.py reads older ones, resume.py restores random numbers
    own_data.py, sending.py        machines with different data sets; sending checkpoints to machines that lack them
    crossing.py, site_paths.py     checkpoints and their paths, as they go from one site to another
    logs.py, files.py              logged values, and where files go
    autoload.py, takeover.py       registering the strategy's name; replacing DDP with gossip under `decgan run`
    launcher.py, start.py          starting workers; like_ddp.py provides what scripts expect of DDP

The strategy is imported on first use, because `autoload` is in this package and is imported at every `import torch`.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from lightning_decgan.strategy.gossip_strategy import DecentralizedGossipStrategy

__all__ = ["DecentralizedGossipStrategy"]


def __getattr__(name: str) -> object:
    if name == "DecentralizedGossipStrategy":
        from lightning_decgan.strategy.gossip_strategy import DecentralizedGossipStrategy

        return DecentralizedGossipStrategy
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
