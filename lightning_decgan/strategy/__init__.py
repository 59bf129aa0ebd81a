"""The strategy for Lightning: `Trainer(strategy="decentralized_gossip")`.

    gossip_strategy.py   the phases of a run. Read this first
    base_strategy.py     its base class: this worker's rank, its device, and collectives
    fit.py               the parts that exist only during one `fit`
    fit_state.py         the state that all parts share: the module, the other workers, the stage of a `fit`
    replaced_methods.py  hands methods of Lightning's loops to the strategy
    added_hooks.py       adds the hooks and proxies that Lightning lacks
    internals.py         reads and sets the private state of Lightning's loops
    loop/                the training loop
    introspection/       observes the state that the user's code keeps
    data/, evaluation/   each worker's share of the samples; which model is validated
    checkpoints/         the format, and saving, sending and loading
    outputs/             logged values, and where files go
    autoload.py          registers the strategy's name. Installed entry points import it by this path
    worker_processes.py  starts the workers, where Lightning would start DDP's
    startup/             replaces DDP with gossip under `decgan run`, and checks settings
    signals/             leaves the run, or has the job requeued, at a signal
    like_ddp.py          stands in for DDP's wrapper around the module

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
