"""`decgan topology`: what it prints, draws and refuses."""

import re
import sys

import matplotlib.image
import networkx as nx
import numpy as np
import pytest

from lightning_decgan.cli.drawing.plots import layout, plot_topology
from lightning_decgan.cli.main import main
from lightning_decgan.topology import (
    TOPOLOGIES,
    Complete,
    GraphTopology,
    Hypercube,
    MatrixTopology,
    RandomRing,
    Ring,
    Torus,
    build_topology,
)


@pytest.fixture
def told(capsys):
    """What `decgan topology WORDS` prints, and the lines 'name   value' at its end."""

    def run(words):
        assert main(["topology", *words.split()]) == 0
        out = capsys.readouterr().out
        facts = (line for line in out.splitlines() if re.match(r"[a-z].*\S\s{2,}\S", line))
        return out, dict(re.split(r"\s{2,}", line, maxsplit=1) for line in facts)

    return run


def test_a_ring_of_eight_is_told_completely(told):
    out, facts = told("ring --workers 8 --megabytes 11")
    assert out.splitlines()[0] == "ring, 8 workers, the same in every round"
    assert "worker 3  2 4" in out
    assert out.count("0.333") == 24
    assert float(facts["spectral gap"]) == pytest.approx(Ring(8).spectral_gap(), rel=1e-5)
    assert facts["rounds to 0.01"] == "22"
    assert facts["messages a step"] == "2 a worker"
    assert facts["megabytes a step"].startswith("22 sent by a worker")
    assert facts["all-reduce for comparison"] == "19.25 sent by a worker"


def test_rounds_multiply_messages_and_divide_steps(told):
    _, facts = told("ring --workers 8 --rounds 3")
    assert (facts["rounds to 0.01"], facts["steps to 0.01"], facts["messages a step"]) == ("22", "8", "6 a worker")


def test_a_schedule_shows_each_round(told):
    out, facts = told("one_peer_exponential --workers 6")
    assert "a schedule of 3 rounds" in out
    assert "worker 2  3 | 0 | -" in out
    assert out.count("mixing matrix W, round") == 3
    # 6, 4 and 4 of six workers swap in rounds 0, 1 and 2
    assert facts["messages a step"] == "0.7778 a worker on average, 0 to 1"


@pytest.mark.parametrize("rounds", [2, 3, 7])
def test_messages_are_counted_over_all_steps_of_a_schedule(rounds, told):
    topology = build_topology("one_peer_exponential", 5)
    counts = [
        sum(topology.degree(worker, step * rounds + extra) for extra in range(rounds))
        for step in range(3)
        for worker in range(5)
    ]
    expected = f"{np.mean(counts):.4g} a worker on average, {min(counts)} to {max(counts)}"
    assert told(f"one_peer_exponential --workers 5 --rounds {rounds}")[1]["messages a step"] == expected


def test_the_seed_reaches_the_draw(told):
    first, again, other = (told(f"random_ring --workers 9 --seed {seed}")[0] for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize("workers", [1, 2, 64])
def test_every_topology_reports(workers, told):
    for name in TOPOLOGIES:
        assert told(f"{name} --workers {workers}")[0].startswith(f"{name}, {workers} worker")


def test_the_spectral_gap_of_very_many_workers_is_left_out(told):
    _, facts = told("one_peer_exponential --workers 513")
    assert facts["spectral gap"] == "computed for at most 512 workers"


def test_many_workers_are_shortened(told):
    out, _ = told("complete --workers 300")
    assert "... and 236 more" in out
    assert max(map(len, out.splitlines())) < 100


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("rign --workers 8", "found 'rign'"),
        ("hypercube --workers 6", "6"),
        ("ring", "the following arguments are required: --workers"),
        ("ring --workers eight", "argument --workers: must be an integer from 1 to 100000, found eight"),
        ("ring --workers 0", "argument --workers: must be an integer from 1 to 100000, found 0"),
        ("ring --workers 2000 --rounds 1000", "--workers times --rounds must be at most 1,000,000, found 2,000,000"),
        ("ring --workers 4 --colour", "unrecognized arguments: --colour"),
        ("ring --workers 4 --plot ring.docx", "argument --plot: must end in .png or .svg or .pdf, found ring.docx"),
        ("ring --workers 600 --plot ring.png", "workers must be at most 128 for a picture, found 600"),
    ],
)
def test_a_mistake_is_one_line(words, message, refused):
    assert message in refused("topology", *words.split())


def test_help_lists_the_names(capsys):
    with pytest.raises(SystemExit):
        main(["topology", "--help"])
    assert "one_peer_exponential" in capsys.readouterr().out


@pytest.mark.parametrize(
    "topology",
    [
        *(Ring(1), Ring(2), Torus(12), Hypercube(16), RandomRing(6), build_topology("one_peer_exponential", 5)),
        GraphTopology(nx.star_graph(5)),
        MatrixTopology([[0.8, 0.2, 0.0], [0.2, 0.5, 0.3], [0.0, 0.3, 0.7]]),
    ],
    ids=lambda topology: f"{topology.name}{topology.workers}",
)
def test_every_shape_can_be_drawn_with_nobody_on_top_of_another(topology, tmp_path):
    places = np.array([layout(topology)[worker] for worker in range(topology.workers)], dtype=float)
    apart = np.linalg.norm(places[:, None] - places[None, :], axis=2) + 9 * np.eye(topology.workers)
    assert apart.min() > 0.05
    assert matplotlib.image.imread(plot_topology(topology, tmp_path / "picture.png")).std() > 0.01


def test_a_picture_tells_the_weights_and_the_rounds(tmp_path):
    def words(topology):
        return re.findall(r"<!-- (.*?) -->", plot_topology(topology, tmp_path / "picture.svg").read_text())

    assert any("weight of every edge 1/16" in text for text in words(Complete(16)))
    assert {"0.3", "1/5"} <= set(words(MatrixTopology([[0.8, 0.2, 0.0], [0.2, 0.5, 0.3], [0.0, 0.3, 0.7]])))
    assert {"round 0", "round 1", "round 2"} <= set(words(build_topology("one_peer_exponential", 5)))


@pytest.mark.parametrize(
    "words", ["_target_=hubs.Hub hub=2", "topology._target_=hubs.Hub +topology.hub=2", "hubs.Hub hub=2"]
)
def test_a_class_of_the_current_folder_is_named_by_its_target(told, words, tmp_path, monkeypatch):
    (tmp_path / "hubs.py").write_text(
        "from lightning_decgan.topology import Topology\n"
        "class Hub(Topology):\n"
        "    def __init__(self, workers, hub):\n"
        "        super().__init__(workers)\n"
        "        self.hub = hub\n"
        "    def neighbors(self, worker, round=0):\n"
        "        return tuple(w for w in self.members if w != worker and self.hub in (w, worker))\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    out, _ = told(f"{words} --workers 4 --megabytes 20000")
    assert "worker 0  2\n  worker 1  2\n  worker 2  0 1 3\n" in out
    assert "30,000 sent by a worker" in out


@pytest.mark.parametrize(
    ("words", "reason"), [("nowhere.Hub", "nowhere"), ("ring hub=2", "must be a name, or _target_")]
)
def test_a_target_that_cannot_be_made_is_refused(refused, words, reason):
    assert reason in refused("topology", *words.split(), "--workers", "4")
