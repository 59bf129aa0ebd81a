"""The strategy for Lightning: `Trainer(strategy="decentralized_gossip")`.

Read `gossip_strategy.py` first: the phases of a run. `consensus_strategy.py` evaluates and saves the average, and
`peer_strategy.py` takes the place of DDP's process groups. `launcher.py` and `start.py` start the workers, `layout.py`
says which tensors are exchanged, `evaluation.py` puts the average into the model, `saving.py`, `checkpoint.py` and
`resume.py` save and go on. `compat.py`, `loaders.py` and `logs.py` have what is changed in Lightning. `joining/` adds
runs that others can join.

The names are resolved on first use, because `autoload` lives here and is imported at every `import torch`.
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
