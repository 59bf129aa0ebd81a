"""Converts checkpoints of format 1 to format 4. Formats 2 and 3 were never released.

These are pure functions of loaded dictionaries: the files stay as they are. A later format adds its own step here.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import Any

import torch

from lightning_decgan.topology import TOPOLOGIES, PowerTopology, Topology
from lightning_decgan.utils.casting import as_bytes

SHARD_FOLDER = "{name}.workers"
"""The name of the shard folder next to a checkpoint of format 1, which did not hide it."""


def is_old(entry: Mapping[str, Any]) -> bool:
    """Whether a manifest entry names a shard of format 1. Only that format lists a shard's SHA-256."""
    return "sha256" in entry


def has_saved_weights(manifest: Mapping[str, Any], state_dict: Mapping[str, Any]) -> bool:
    """Whether these are the weights that a manifest of format 1 was saved with."""
    total = hashlib.sha256()
    for name, value in sorted(state_dict.items()):
        if isinstance(value, torch.Tensor):
            total.update(f"{name} {value.dtype} {tuple(value.shape)}\n".encode())
            total.update(as_bytes(value.cpu()).numpy().data)
    return total.hexdigest() == manifest["consensus_sha256"]


def manifest_4(manifest: Mapping[str, Any], consensus_crc32: int) -> dict[str, Any]:
    """Convert a manifest of format 1 to format 4. The entries keep their SHA-256, by which `is_old` knows them."""
    shards = [{"worker": rank, **entry} for rank, entry in enumerate(manifest["shards"])]
    return {"format": 4, "workers": len(shards), "shards": shards, "consensus_crc32": consensus_crc32}


def shard_4(shard: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a shard of format 1 to format 4."""
    return {
        "worker": shard["worker"],
        "in_file": [],
        "checkpoint": shard["checkpoint"],
        "gossip": _gossip(shard["gossip"]),
        "data_order": {moment: state and _random_state(state) for moment, state in shard["data_order"].items()},
    }


def draws_of(data_order: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a shard's record of the seeds. Older ones only say whether they differ, as they always did in 0.7.0."""
    return data_order["now"].get("draws", {"are_own": data_order.get("are_own", True)})


def _random_state(state: Mapping[str, Any]) -> dict[str, Any]:
    version, internal, gauss = state["python"]
    return {**state, "python": [version, torch.tensor(internal, device="cpu"), gauss]}


def _gossip(state: Mapping[str, Any]) -> dict[str, Any]:
    exchange, totals = state["exchange"], state["totals"]
    # Gaps in the numbers mean that workers were lost. The remaining ones then get new numbers on resuming.
    is_whole = exchange["members"] == list(range(len(exchange["members"])))
    topology = _topology(exchange["topology"]) if is_whole else None
    links = {neighbor: _link(link, totals["rounds"]) for neighbor, link in exchange["links"].items()}
    return {
        "number": exchange["number"],
        "totals": {name: value for name, value in totals.items() if name != "bytes_received"},
        "tag": state["tag"],
        "report": state["report"],
        "increments": state["increments"],
        "is_due": state["due"],
        "exchange": {
            "topology": exchange["topology"] if topology is None else topology.describe(),
            "links": {neighbor: link for neighbor, link in links.items() if link is not None},
            "outer": exchange["outer"],
        },
    }


def _topology(description: str) -> Topology | None:
    """Parse the description of a topology in a checkpoint of format 1.

    Return `None` if the topology cannot be rebuilt, as when only a hash of its matrix was saved. The state that a
    worker keeps for each neighbour, such as that of the compression, is then reset on resuming.

    Example:
        >>> _topology("power(rounds=2, of=torus(workers=6, shape=3x2))").topology.shape
        (3, 2)
    """
    if power := re.fullmatch(r"power\(rounds=(\d+), of=(.*)\)", description):
        rule = _topology(power[2])
        return rule and PowerTopology(rule, int(power[1]))
    name, _, rest = description.partition("(")
    if name not in TOPOLOGIES or "sha256=" in rest:
        return None
    settings: dict[str, Any] = {key: int(n) for key, n in re.findall(r"\b(workers|seed|rounds_per_draw)=(\d+)", rest)}
    if shape := re.search(r"shape=(\d+)x(\d+)", rest):
        settings["shape"] = int(shape[1]), int(shape[2])
    return TOPOLOGIES[name](**settings)


def _link(link: Mapping[str, Any], last_round: int) -> dict[str, Any] | None:
    """Convert the saved state of one link. Return `None` if the link must start afresh; both ends decide alike."""
    codec = link["codec"]
    if codec is not None and codec.keys() == {"own", "theirs"} and not codec["own"]:  # Int8 before its first round
        return None
    if codec is not None and codec.keys() == {"steps", "bases"}:  # PowerGossip, with a list for each precision
        if len(codec["steps"]) > 1:
            return None
        codec = {"odd": sum(codec["steps"]) % 2 == 1, "bases": [basis for bases in codec["bases"] for basis in bases]}
    return {"codec": codec, "outliers": {"accepted": link["judge"]["usual"]}, "last": last_round}
