"""Who exchanges with whom in a round of gossip, how much, and how fast that brings workers to agreement.

Example:
    >>> from lightning_decgan.topology import build_topology
    >>> ring = build_topology("ring", 8)
    >>> ring.neighbors(0), round(ring.spectral_gap(), 3), ring.rounds_for(1e-2)
    ((1, 7), 0.195, 22)
"""

from lightning_decgan.topology.base import Topology
from lightning_decgan.topology.build import GraphTopology, MatrixTopology, build_topology
from lightning_decgan.topology.graphs import (
    TOPOLOGIES,
    Complete,
    Exponential,
    Hypercube,
    OnePeerExponential,
    RandomMatching,
    RandomRing,
    Ring,
    Torus,
)
from lightning_decgan.topology.members import MemberTopology, rebuild
from lightning_decgan.topology.power import PowerTopology, merges_well

__all__ = [
    "TOPOLOGIES",
    "Complete",
    "Exponential",
    "GraphTopology",
    "Hypercube",
    "MatrixTopology",
    "MemberTopology",
    "OnePeerExponential",
    "PowerTopology",
    "RandomMatching",
    "RandomRing",
    "Ring",
    "Topology",
    "Torus",
    "build_topology",
    "merges_well",
    "rebuild",
]
