"""What `DecentralizedGossipStrategy` once accepted and offered."""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from lightning_decgan.engine.core import Engine
from lightning_decgan.gossip import GossipReport, GossipTotals
from lightning_decgan.legacy import restore
from lightning_decgan.legacy.codecs import AnyCompression
from lightning_decgan.legacy.restore import Function
from lightning_decgan.strategy.fit_state import Stage
from lightning_decgan.strategy.gossip_strategy import DecentralizedGossipStrategy as Strategy
from lightning_decgan.topology import MemberTopology, PowerTopology, Topology, build_topology
from lightning_decgan.utils.checks import check_choice, check_integer

_ORDER = (
    "topology", "rounds", "overlap", "max_delay", "compression", "gossip_every", "outer", "merge_rounds", "buffers",
    "evaluate", "seed", "timeout", "on_loss", "edges", "workers_per_device",
)  # fmt: skip
_SUCCESSORS = {
    "on_loss": "on_failure",
    "merge_rounds": "rounds alone: they are merged where that pays",
    "edges": "the default: workers have connections of their own",
}


@restore.around(Strategy, "__init__", tuple(_SUCCESSORS), _ORDER)
def _construct(construct: Function, self: Strategy, *args: Any, **kwargs: Any) -> None:
    eighth = _ORDER.index("merge_rounds")
    if len(args) > eighth and not isinstance(args[eighth], str):  # today it is `buffers`
        args, kwargs = (), restore.by_name("DecentralizedGossipStrategy", _ORDER, args, kwargs)
    signature = inspect.signature(construct)
    former = {name: kwargs.pop(name) for name in _SUCCESSORS if name in kwargs and name not in signature.parameters}
    for name in former:
        restore.warn(f"DecentralizedGossipStrategy({name}=...)", _SUCCESSORS[name])
    check_choice("edges", former.get("edges", "gloo"), ("gloo", "nccl"))
    check_choice("merge_rounds", merge := former.get("merge_rounds"), (None, True, False))
    if "on_loss" in former:
        kwargs = dict(**kwargs, on_failure=former["on_loss"])
    if merge is None:
        construct(self, *args, **kwargs)
    else:
        call = signature.bind(self, *args, **kwargs)
        call.apply_defaults()
        given = call.arguments
        if check_integer("rounds", given["rounds"], 1) > 1:
            given["topology"] = partial(_topology, given["topology"], given["seed"], given["rounds"], merge)
            given["rounds"] = 1 if merge else given["rounds"]
        construct(*call.args, **call.kwargs)
    vars(self).update({name: former[name] for name in ("edges", "merge_rounds") if name in former})


def _topology(spec: Any, seed: int, rounds: int, merge: bool, workers: int) -> Topology:
    """A topology whose rounds are merged, or one whose rounds the strategy cannot merge."""
    rule = build_topology(spec, workers, seed=seed, rounds=rounds)
    if merge:
        return PowerTopology(rule, rounds)
    if rule.period == 1:
        rule = MemberTopology(rule, rule.members)
        rule.period = 2  # the same graph twice: schedules are never merged
    return rule


@restore.around(Strategy, "setup_optimizers")
def _adapt_parts(setup: Function, self: Strategy, trainer: Any) -> None:
    """In each worker, before gossip begins: a user's optimizer or codec may have the old interface."""
    setup(self, trainer)
    for optimizer in self.optimizers:
        if not restore.overrides(type(optimizer), "lookahead"):
            continue
        lookahead = optimizer.lookahead  # type: ignore[attr-defined]
        if restore.accepts(lookahead, "parameter") and not restore.accepts(lookahead):
            restore.warn(f"{type(optimizer).__name__}.lookahead", "the name anchor_offset")
            vars(optimizer)["anchor_offset"] = lookahead
    is_users = not type(self.settings.compression).__module__.startswith("lightning_decgan.")
    if self.settings.compression is not None and is_users:
        self.settings.compression = AnyCompression(self.settings.compression)


@restore.method(Strategy, "sys.exit(): the others go on when a worker ends")
def leave(self: Strategy) -> None:
    """Stop gossiping and tell the others that this worker leaves; after the training there is nothing to leave."""
    if self.engine is not None and self.run.stage is Stage.TRAINING:
        self.engine.gossiper.close()
        self.peers.mesh.close()


restore.attribute(Strategy, "on_loss", "on_failure", lambda self: self.on_failure)
restore.attribute(Strategy, "gossip_timeout", "silence_timeout", lambda self: self.silence_timeout)
restore.attribute(Strategy, "merge_rounds", _SUCCESSORS["merge_rounds"], lambda self: None)
restore.attribute(Strategy, "edges", _SUCCESSORS["edges"], lambda self: "gloo")
for _counts in (GossipReport, GossipTotals):
    restore.attribute(_counts, "bytes_received", "bytes_sent: as many are received", lambda self: self.bytes_sent)


# `strategy.node` was a `Node`.
restore.attribute(Engine, "progress", "strategy.totals.steps", lambda engine: engine.steps)
restore.attribute(Engine, "rank", "trainer.global_rank", lambda engine: engine.peers.world.rank)
restore.attribute(Engine, "world_size", "trainer.world_size", lambda engine: engine.peers.world.size)
