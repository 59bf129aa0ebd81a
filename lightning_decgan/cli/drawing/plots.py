"""Pictures of topologies: who meets whom, and how much of each other they take."""

from __future__ import annotations

import cmath
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import networkx as nx
from matplotlib.figure import Figure

from lightning_decgan.cli.drawing.figures import INK, MUTED, PAPER, save_figure
from lightning_decgan.topology import GraphTopology, Hypercube, MatrixTopology, Topology, Torus
from lightning_decgan.utils.errors import UsageError

MOST_WORKERS, MOST_ROUNDS = 128, 4
EDGE = "#2a7fba"


def plot_topology(topology: Topology, path: Path) -> Path:
    """Draws a topology, round by round where it changes, with the weights of its edges.

    Args:
        topology: of at most 128 workers.
        path: of the picture, a .png, .svg or .pdf.

    Example:
        >>> import tempfile
        >>> from lightning_decgan.topology import Ring
        >>> plot_topology(Ring(5), Path(tempfile.mkdtemp()) / "ring.png").name
        'ring.png'
    """
    if topology.workers > MOST_WORKERS:
        raise UsageError(f"workers must be at most {MOST_WORKERS} for a picture, found {topology.workers}")
    figure = draw_topology(topology, range(topology.workers))
    workers = f"{topology.workers} worker{'s' if topology.workers > 1 else ''}"
    figure.suptitle(f"{topology.name.replace('_', ' ')}, {workers}", color=INK, fontsize=14, weight="bold")
    return save_figure(figure, path)


def draw_topology(topology: Topology, numbers: Sequence[int]) -> Figure:
    """Return the drawing of `plot_topology` without its title. `numbers` are the labels of the workers."""
    rounds = min(MOST_ROUNDS, topology.period or MOST_ROUNDS)
    graphs = [topology.graph(round_number) for round_number in range(rounds)]
    edges = [{edge: float(graph.edges[edge]["weight"]) for edge in graph.edges} for graph in graphs]
    weights = {round(weight, 9) for round_edges in edges for weight in round_edges.values()}
    facts = [f"spectral gap {topology.spectral_gap():.3f}", f"rounds to 1e-2: {topology.rounds_for(1e-2)}"]
    if len(weights) == 1:
        facts.append(f"weight of every edge {_fraction(*weights)}")
    side_inches = 5.2 if rounds == 1 else 3.5
    figure = Figure((side_inches * rounds, side_inches + 0.8), dpi=150, facecolor=PAPER, layout="constrained")
    figure.supxlabel("  ·  ".join(facts), color=MUTED, fontsize=9.5)
    places = layout(topology)
    size = min(430, 4300 / topology.workers)
    # the edges that join the far sides of a torus would run through the workers between them
    bent: dict[str, Any] = {"arrows": True, "connectionstyle": "arc3,rad=0.25"} if isinstance(topology, Torus) else {}
    for number, (graph, axes) in enumerate(zip(graphs, figure.subplots(1, rounds, squeeze=False).flat, strict=True)):
        widths = [0.5 + 2.5 * weight / max(weights) for weight in edges[number].values()]
        nx.draw_networkx_edges(graph, places, ax=axes, edge_color=EDGE, width=widths, node_size=size, **bent)
        colors = [INK if graph.degree[worker] else PAPER for worker in graph]  # hollow: sits the round out
        nx.draw_networkx_nodes(graph, places, ax=axes, node_size=size, node_color=colors, edgecolors=INK)
        for worker in graph:
            color = PAPER if graph.degree[worker] else INK
            nx.draw_networkx_labels(graph, places, {worker: numbers[worker]}, min(10, size**0.5 / 2), color, ax=axes)
        if len(weights) > 1 and graph.number_of_edges() <= 20 and not bent:
            labels = {edge: _fraction(weight) for edge, weight in edges[number].items()}
            nx.draw_networkx_edge_labels(graph, places, labels, font_size=8, font_color=INK, ax=axes, rotate=False)
        axes.set_title(f"round {number}" if topology.period != 1 else "", color=INK, fontsize=11)
        axes.set_aspect("equal")
        axes.set_axis_off()
        axes.margins(0.12)
    return figure


def layout(topology: Topology) -> dict[int, Any]:
    """Where each worker stands, (x, y): on a circle, or in what shows the shape better."""
    graph = topology.graph()
    if isinstance(topology, Torus) and min(topology.shape) > 1:
        return {worker: (worker % topology.shape[1], -(worker // topology.shape[1])) for worker in graph}
    if isinstance(topology, Hypercube):  # each bit of a worker's number is a step in a direction of its own
        bits = topology.workers.bit_length() - 1
        steps = [1.25**bit * cmath.exp(1j * cmath.pi * bit / bits) for bit in range(bits)]
        sums = {worker: sum(step for bit, step in enumerate(steps) if worker >> bit & 1) for worker in graph}
        return {worker: (place.real, place.imag) for worker, place in sums.items()}
    if isinstance(topology, GraphTopology | MatrixTopology) and topology.workers > 2:
        return nx.kamada_kawai_layout(graph, weight=None)
    return nx.circular_layout(graph)


def _fraction(weight: float) -> str:
    """1/n where the weight is that, else three digits."""
    whole = round(1 / weight)
    return f"1/{whole}" if abs(weight * whole - 1) < 1e-6 else f"{weight:.3g}"
