"""What 830b7e6 offered works as it did, with a DeprecationWarning that names the successor."""

import contextlib
import gzip
import importlib
import inspect
import math
import pickle
import subprocess
import sys
import warnings
from datetime import timedelta

import networkx as nx
import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_decgan
from lightning_decgan import (
    DecentralizedGANModule,
    DecentralizedGossipStrategy,
    OptimisticAdam,
    PowerGossip,
    data,
    gan,
    metrics,
    topology,
)
from lightning_decgan.callbacks import BestCheckpoint, FidelityCallback, Kill
from lightning_decgan.gossip.tensors.vector import FlatVector
from lightning_decgan.legacy import restore
from lightning_decgan.topology import Ring, Topology
from tests.distributed.workers import run_cases, run_workers
from tests.promises.deprecations import deprecated
from tests.promises.write_files import Regression, fit

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")


# ---- all of it ----


@pytest.mark.parametrize("part", ["data", "gan", "gossip.compression", "metrics", "topology"])
def test_each_old_name_warns_at_the_users_line_and_is_not_offered(part):
    module = importlib.import_module(f"lightning_decgan.{part}")
    assert module._FORMER_NAMES
    for name in module._FORMER_NAMES:
        with deprecated("") as caught:
            getattr(module, name)
        assert caught[0].filename == __file__
        assert name not in module.__all__


def test_a_program_of_today_gets_no_warning():
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".* is deprecated; use ")
        DecentralizedGossipStrategy("ring", 2, True, 0, PowerGossip(2), 1, None, "local", "local", 3)
        images = data.DigitsDataModule(32, 8, 0.1, seed=1)
        module = train(conditional())
    assert (images.seed, module.batches_seen) == (1, 2)


def test_the_old_parts_come_with_the_new_ones_and_need_no_more_than_those():
    code = (
        "import sys, lightning_decgan; print('lightning_decgan.legacy' in sys.modules);"
        "from lightning_decgan.legacy.mixing import spectral_gap; from lightning_decgan.topology import reknit;"
        "import lightning_decgan.cli.main; print('torch' in sys.modules)"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ended.stdout.split() == ["False", "False"]
    assert "DeprecationWarning: lightning_decgan.topology.reknit is deprecated; use rebuild" in ended.stderr


# ---- the strategy ----


def test_the_strategy_takes_its_old_arguments_by_name_and_by_position():
    with deprecated("on_failure"):
        named = DecentralizedGossipStrategy(on_loss="raise", edges="gloo", process_group_backend="gloo")
    assert (named.on_failure, named.on_loss, named.edges) == ("raise", "raise", "gloo")
    with deprecated("keywords"):
        ordered = DecentralizedGossipStrategy(
            "ring", 1, True, 0, None, 1, None, None, "average", "local", 7, timedelta(seconds=5), "raise", "gloo", 2
        )
    assert (ordered.buffers, ordered.evaluate, ordered.seed) == ("average", "local", 7)
    assert (ordered.gossip_timeout.seconds, ordered.on_failure, ordered.workers_per_device) == (5, "raise", 2)
    with pytest.raises(ValueError, match="edges must be"):
        DecentralizedGossipStrategy(edges="mpi")


class InTurns:
    """A codec with the old interface. Each turn carries a part of the numbers; together they are exact."""

    def __init__(self, turns):
        self.turns = turns

    def codec(self, vector, edge, worker, seed):
        codec = InTurns(self.turns)
        codec.message_bytes = tuple(part.nbytes for part in vector.new_buffer().sections[0].chunk(self.turns))
        assert vector.names[0] == "layers.0.weight"
        return codec

    def encode(self, turn, number, snapshot, sent, received):
        sent[turn].view(torch.float64).copy_(snapshot.sections[0].chunk(self.turns)[turn])

    def decode(self, number, snapshot, sent, received, difference):
        difference.zero_().sections[0].add_(torch.cat(received).view(torch.float64))
        difference.sub_(snapshot)

    def state_dict(self):
        return {}


class OldOptimizer(torch.optim.Optimizer):
    """Tells where its anchors are by the old name only."""

    def __init__(self, parameters):
        self.inner = OptimisticAdam(parameters, lr=0.02)
        super().__init__(self.inner.param_groups, {})
        self.state = self.inner.state

    def step(self, closure=None):
        return self.inner.step(closure)

    def lookahead(self, parameter):
        return self.inner.anchor_offset(parameter)


class WithOldOptimizer(Regression):
    def configure_optimizers(self):
        return OldOptimizer(self.parameters())


def gossip(kind, settings):
    torch.manual_seed(0)
    module = kind()
    if settings.get("compression") == "subset":
        settings = {"compression": lightning_decgan.RandomSubset(1.0)}
    totals = fit(module, DecentralizedGossipStrategy(**settings)).strategy.totals
    return {"final": module.flat(), "rounds": totals.rounds, "received": totals.bytes_received}


@pytest.fixture(scope="module")
def gossiped():
    lazy = {"topology": [[0.9, 0.1], [0.1, 0.9]], "rounds": 3, "overlap": False}
    settings = {
        "plain": {},
        "subset": {"compression": "subset"},
        "one turn": {"compression": InTurns(1)},
        "two turns": {"compression": InTurns(2)},
        "merged": {**lazy, "merge_rounds": True},
        "not merged": {**lazy, "merge_rounds": False},
    }
    cases = {name: (gossip, Regression, its) for name, its in settings.items()}
    return run_cases(2, cases | {"lookahead": (gossip, WithOldOptimizer, {})})


@pytest.mark.processes
@pytest.mark.parametrize("case", ["subset", "one turn", "two turns", "lookahead"])
def test_old_codecs_and_optimizers_train_as_their_equals_of_today(gossiped, case):
    assert gossiped[case][0]["received"] > 0
    torch.testing.assert_close(gossiped[case][0]["final"], gossiped["plain"][0]["final"])


@pytest.mark.processes
def test_merge_rounds_decides_how_often_neighbours_swap_and_not_what_comes_of_it(gossiped):
    merged, separate = gossiped["merged"][0], gossiped["not merged"][0]
    assert (merged["rounds"], separate["rounds"]) == (12, 36)
    torch.testing.assert_close(merged["final"], separate["final"])


# ---- compression ----


def differences(compression, first, second, number):
    vectors = [FlatVector([("weight", weight)]) for weight in (first, second)]
    codecs = [compression.codec(vector, (0, 1), worker, 0) for worker, vector in enumerate(vectors)]
    messages = [torch.zeros(codec.message_bytes, dtype=torch.uint8) for codec in codecs]
    results = [vector.new_buffer() for vector in vectors]
    for codec, vector, message in zip(codecs, vectors, messages, strict=True):
        codec.encode(number, vector.write(vector.new_buffer()), message)
    for worker, codec in enumerate(codecs):
        codec.decode(number, messages[worker], messages[1 - worker], results[worker], 0.5)
    return results[0].views[0], results[1].views[0], codecs[0].message_bytes


def test_a_random_subset_swaps_its_fraction_exactly_and_another_part_each_round():
    with deprecated("Sparse"):
        subset = pickle.loads(pickle.dumps(lightning_decgan.RandomSubset(0.1)))
    first, second = torch.zeros(1000), torch.arange(1.0, 1001)
    own, other, size = differences(subset, first, second, 0)
    assert (size, int(own.count_nonzero())) == (400, 100)
    assert torch.equal(own, -other)
    assert torch.equal(own[own != 0], 0.5 * second[own != 0])
    assert not torch.equal(own != 0, differences(subset, first, second, 1)[0] != 0)


def test_the_iterations_of_power_gossip_send_as_many_directions_in_one_message():
    with deprecated("rank"):
        twice = PowerGossip(2, iterations=3)
    assert (twice, twice.iterations, PowerGossip(1, 2)) == (PowerGossip(6), 3, PowerGossip(2))
    vector = FlatVector([("weight", torch.zeros(40, 50))])
    codec, saved = twice.codec(vector, (0, 1), 0, 0), PowerGossip(2).codec(vector, (0, 1), 0, 0).state_dict()
    codec.load_state_dict(saved)
    assert len(codec.state_dict()["bases"][0]) == 6


# ---- topologies ----


def test_the_functions_of_mixing_matrices_have_their_closed_forms():
    ring = topology.metropolis_weights(nx.cycle_graph(8))
    rate = (1 + 2 * math.cos(math.pi / 4)) / 3
    assert np.allclose(ring, Ring(8).mixing_matrix())
    assert topology.consensus_rate([ring, ring]) == pytest.approx(rate)
    assert topology.random_consensus_rate(iter([ring, ring])) == pytest.approx(rate)
    assert topology.spectral_gap(ring.tolist()) == pytest.approx(1 - rate)
    assert topology.rounds_for([ring], 1e-2) == topology.rounds_from_rate(rate, 1e-2) == 22
    assert topology.relabelled_consensus_rate(np.kron(np.eye(3), np.full((2, 2), 0.5))) == pytest.approx(0.4**0.5)
    assert np.allclose(topology.check_mixing_matrix(ring.astype(np.float32), 8), ring)
    assert isinstance("ring", topology.TopologySpec.__args__[0])


class Chain(Topology):
    def neighbors(self, worker, round=0):
        return (worker + 1,) if worker + 1 < self.workers else ()


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("check_graph", [nx.Graph([(0, 1), (2, 3)])]),
        ("check_graph", [nx.DiGraph([(0, 1)])]),
        ("check_graph", [nx.Graph([(0, 1), (1, 1)])]),
        ("check_mixing_matrix", [[[0.9, 0.2], [0.2, 0.8]]]),
        ("check_mixing_matrix", [[[1.0]], 2]),
        ("check_topology", [Chain(3)]),
        ("rounds_for", [[np.eye(2)], 0.1]),
        ("reknit", [Ring(4), [0, 0]]),
    ],
)
def test_the_checks_of_topologies_refuse_what_they_did(name, arguments):
    with pytest.raises(ValueError, match="must"):
        getattr(topology, name)(*arguments)


def test_survivors_keep_their_numbers_among_all_workers():
    left = topology.reknit(Ring(6), [5, 0, 2, 3])
    assert isinstance(left, topology.Survivors)
    assert (left.workers, left.neighbors(0), left.neighbors(1), left.links(5)) == (6, (2, 5), (), (0, 3))
    assert left.mixing_matrix()[1].tolist() == [0, 1, 0, 0, 0, 0]
    assert left.spectral_gap() == Ring(4).spectral_gap()
    assert topology.reknit(topology.Hypercube(8), [0, 1, 2, 4, 5, 7]).name == "exponential of 6 survivors"
    assert [topology.falls_apart(Ring(6), range(5), lost) for lost in ([], [(2, 3)])] == [False, True]


class Star(Topology):
    """Written for the old interface: the seed says who is in the middle."""

    def __init__(self, workers, hub):
        super().__init__(workers)
        self.seed = self.hub = hub

    @classmethod
    def from_settings(cls, workers, *, seed=0, rounds=1):
        return cls(workers, seed)

    def neighbors(self, worker, round=0):
        worker, round = self.checked(worker, round)
        return tuple(other for other in range(self.workers) if other != worker) if worker == self.hub else (self.hub,)


def test_an_old_topology_is_made_and_made_again_by_its_own_methods(monkeypatch):
    monkeypatch.setitem(topology.TOPOLOGIES, "star", Star)
    with deprecated("settings"):
        star = topology.build_topology("star", 5, seed=2)
    assert star.neighbors(0) == (2,)
    assert topology.rebuild(star, [0, 1, 3, 4]).neighbors(0) == (3,)
    assert topology.RandomRing(6, 3, 2).rebuilt_for(5).describe() == topology.RandomRing(5, 3, 2).describe()


# ---- GANs ----


class Generator(nn.Linear):
    """Draws its class into the first pixel."""

    latent_dim, num_classes = 2, 5

    def __init__(self):
        super().__init__(2, 4)

    def forward(self, latent, labels):
        return torch.cat([labels[:, None] / 8, super().forward(latent).tanh()[:, 1:]], 1).view(-1, 1, 2, 2)


class Discriminator(nn.Linear):
    """Makes sure that each image comes with its own class, and notes the classes."""

    num_classes = 5

    def __init__(self):
        super().__init__(4, 1)
        self.seen = set()

    def forward(self, images, labels):
        if torch.is_grad_enabled():
            assert torch.equal(images[:, 0, 0, 0] * 8, labels.float())
            self.seen.update(labels.tolist())
        return super().forward(images.flatten(1)).squeeze(1)


def conditional(kind=DecentralizedGANModule, **settings):
    torch.manual_seed(0)
    return kind(Generator(), Discriminator(), **{"joint": False, **settings})


def train(module):
    """On real images of class 0."""
    trainer = Trainer(accelerator="cpu", max_epochs=1, barebones=True)
    trainer.fit(module, DataLoader(TensorDataset(torch.zeros(64, 1, 2, 2), torch.zeros(64, dtype=torch.int64)), 32))
    return module


@pytest.mark.parametrize("settings", [{}, {"joint": True}, {"penalty": "r1"}, {"schedule": "alternating"}])
def test_uniform_labels_are_drawn_for_generated_images_only(settings):
    with deprecated("classes of the real images"):
        module = conditional(generated_labels="uniform", **settings)
    assert train(module).discriminator.seen == {0, 1, 2, 3, 4}


def test_the_labels_of_the_batch_are_the_default_and_a_checkpoint_keeps_the_choice(tmp_path):
    assert train(conditional(generated_labels="batch")).discriminator.seen == {0}
    train(conditional(generated_labels="uniform")).trainer.save_checkpoint(tmp_path / "gan.ckpt")
    networks = {"generator": Generator(), "discriminator": Discriminator()}
    assert DecentralizedGANModule.load_from_checkpoint(tmp_path / "gan.ckpt", **networks).generated_labels == "uniform"


def test_a_subclass_still_chooses_the_labels_and_judges():
    class Own(DecentralizedGANModule):
        judged = 0

        def sample_labels(self, n):
            return torch.full((n,), 3)

        def judge(self, images, labels=None):
            self.judged += 1
            return super().judge(images, labels)

    module = train(conditional(Own))
    assert (module.discriminator.seen, module.judged) == ({0, 3}, 4)


def test_an_old_name_is_free_for_a_users_own_purposes():
    module, own = conditional(penalty_weight=3.0), nn.Linear(1, 1)
    assert (module.penalty_weight, module.classes_in_turn(3, 4).tolist()) == (3.0, [4, 0, 1])
    module.judge, module.penalty_weight = own, "mine"
    assert (module.judge, module.penalty_weight) == (own, "mine")


def test_a_step_takes_a_pair_of_labels_and_reports_by_attributes():
    game = gan.Game()
    game.generator, game.discriminator = Generator(), Discriminator()
    game.discriminator_loss, game.generator_loss = gan.Hinge().discriminator, gan.Hinge().generator
    optimizers = [torch.optim.SGD(net.parameters(), lr=0.1) for net in (game.discriminator, game.generator)]
    labels = torch.zeros(3, dtype=torch.int64), torch.tensor([1, 2, 2])
    report = gan.simultaneous_step(game, torch.zeros(3, 1, 2, 2), torch.ones(3, 2), *optimizers, labels)
    assert game.discriminator.seen == {0, 1, 2}
    assert isinstance(report, gan.StepReport)
    with deprecated("g_loss"):
        assert (report.generator_loss, report.penalty) == (report["g_loss"], None)


def test_the_old_losses_penalties_and_augmentations_are_found():
    with deprecated("relativistic_pairing"):
        loss = gan.get_loss("relativistic_average_hinge")
    real, fake = torch.tensor([2.0, 0.0]), torch.tensor([-1.0, 1.0])
    assert loss == gan.RelativisticAverage("hinge")
    assert (loss.discriminator(real, fake), loss.generator(fake, real)) == (1, 4)
    assert train(conditional(loss="relativistic_average")).relative
    pair = gan.get_loss(gan.LossPair(lambda real, fake: (fake - real).mean(), lambda fake: -fake.mean()))
    assert (pair.generator(real), isinstance(pair, gan.GANLoss)) == (-1, True)
    assert (gan.get_penalty("r1"), gan.get_penalty(None), gan.get_augment(None)) == (gan.r1, None, None)
    assert gan.get_augment(["color", "cutout"]).policy == "color,cutout"


def test_lookahead_is_the_anchors_offset_and_a_kill_without_delay_is_at_once():
    weight = nn.Parameter(torch.ones(2))
    optimizer, weight.grad = OptimisticAdam([weight]), torch.ones(2)
    optimizer.step()
    assert optimizer.lookahead(weight) is optimizer.anchor_offset(weight) is not None
    assert Kill(1, 5, delay_seconds=0.0) == Kill(1, 5)


# ---- data and metrics ----


class Pairs(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        return torch.full((1, 8, 8), index / 40), index % 2


class OldData(data.ImageDataModule):
    """Written for the old interface: its images have no attribute `labels`."""

    name, channels, num_classes, class_names = "old", 1, 2, ("even", "odd")

    def __init__(self, image_size=8):
        super().__init__(4, image_size, 0.25, 0, 0, maximum_image_size=16, partition="by_label", alpha=0.5)

    def load(self):
        return Pairs()


def test_an_old_datamodule_is_split_and_dealt_out():
    with deprecated("check of image_size"):
        images = OldData()
    images.setup()
    assert images.train_labels.tolist() == [row % 2 for row in images.train_dataset.indices]
    assert (sum(map(sum, images.class_histograms(2))), images.test_dataset) == (30, None)
    with pytest.raises(ValueError, match="image_size must be an integer from 8 to 16"):
        OldData(32)


def test_datamodules_take_their_old_order_and_files_are_read(stored):
    with deprecated("keywords"):
        folder = data.ImageFolderDataModule(stored / "images", 4, 16, 1, 0.5, 0, 7, False, "mine")
    assert (folder.batch_size, folder.image_size, folder.channels, folder.seed) == (4, 16, 1, 7)
    assert (folder.num_classes, folder.name) == (None, "mine")
    with deprecated("no effect"):
        assert data.DigitsDataModule(alpha=0.1).partition == "iid"
    assert data.DigitsDataModule(32, 8, 0.2, 0, 3, "dirichlet", 0.1).alpha == 0.1
    first, second = (data.FolderImages(stored / "images", [name], [1], 8, 1) for name in ("a/0.png", "a/2.png"))
    pixels = torch.tensor(np.asarray(Image.open(stored / "images/a/0.png"))) / 127.5 - 1
    assert torch.equal(first[0][0][0], pixels)
    assert torch.equal(data.read_image(stored / "images/a/0.png", 8, 1)[0], pixels)
    assert first.fingerprint() != second.fingerprint()


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_an_idx_file_of_any_type_is_read_whole_or_not_at_all(pack, tmp_path):
    file, content = tmp_path / "numbers", bytes([0, 0, 0x0B, 1, 0, 0, 0, 2, 1, 0, 255, 255])
    file.write_bytes(pack(content))
    assert data.read_idx(file).tolist() == [256, -1]
    with pytest.raises(data.IdxError, match="announces 4 bytes"):
        data.read_idx(file, maximum_bytes=3)
    for damaged in (content[:-2], content + b"\0\0", b"\1" + content[1:], content[:6]):
        file.write_bytes(pack(damaged))
        with pytest.raises(data.IdxError, match="numbers"):
            data.read_idx(file)


def test_features_are_made_in_batches_of_the_old_arguments(tmp_path):
    with deprecated("terminal"):
        network = metrics.train_classifier_features(OldData(), cache_dir=tmp_path, epochs=1, progress=False).freeze()
    assert (network.train().training, network.channels, network.image_size, network.num_classes) == (False, 1, 8, 2)
    sizes = []
    network.register_forward_hook(lambda _, inputs, __: sizes.append(len(inputs[0])))
    features = metrics.real_features(OldData(), network, cache_dir=tmp_path, batch_size=4, progress=False)
    assert sizes == [4, 4, 2]
    assert torch.equal(network.logits(torch.zeros(1, 1, 8, 8)), network.head(network(torch.zeros(1, 1, 8, 8))))
    settings = metrics.ScoreSettings(kernel_subset_size=4)
    scores = metrics.SCORERS["torchmetrics"](features, features + 1, network, settings)
    assert scores["frechet_distance"] == pytest.approx(64, rel=1e-3)
    assert metrics.Fidelity(network).table({"frechet_distance": 1.25}).endswith("\nfrechet_distance     1.2500")


@pytest.mark.parametrize(("features", "count"), [("my_network", True), ("images_cnn", False)])
def test_old_scores_count_unless_their_classifier_is_another_now(stored, tmp_path, features, count):
    checkpoint = torch.load(stored / "830b7e6/run/checkpoints/last.ckpt")
    scores, best = FidelityCallback(metrics.ClassifierFeatures(1, 8, 2, name=features)), BestCheckpoint(tmp_path)
    best.setup(Trainer(accelerator="cpu", callbacks=[scores, best], logger=False), None, "fit")
    scores.on_load_checkpoint(None, None, checkpoint)
    best.load_state_dict(checkpoint["callbacks"][best.state_key])
    assert (scores.state_key in checkpoint["callbacks"], best.best_model_score is not None) == (count, count)


def test_a_missing_extra_is_caught_by_its_old_name(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch_fidelity", None)
    with pytest.raises(metrics.MissingExtraError, match="fidelity"):
        metrics.register_network(metrics.ClassifierFeatures(1, 8, 2))


def test_a_topology_tells_its_settings():
    with deprecated("attributes"):
        found = [each.settings() for each in (topology.Ring(4), topology.Torus(6), topology.RandomRing(5, 3, 2))]
    assert found == [{}, {"shape": "2x3"}, {"seed": 3, "rounds_per_draw": 2, "first_draw": "b1d80744233d"}]
    assert topology.RandomRing.settings == ("seed", "rounds_per_draw")


def test_a_topology_with_settings_of_its_own_is_rebuilt_for_fewer_workers():
    class Named(topology.RandomMatching):
        def settings(self):
            return {"name": "mine"}

    with deprecated("resized"):
        smaller = Named(6, seed=4).resized(4)
    assert (type(smaller), smaller.workers, smaller.seed) == (Named, 4, 4)


def test_an_outer_step_begins_at_the_present_values():
    with deprecated("outer="):
        state = lightning_decgan.OuterNesterov().begin(FlatVector([("x", torch.tensor([1.0, 2.0]))]))
    assert (state.point.views[0].tolist(), state.velocity.norm()) == ([1.0, 2.0], 0.0)


class Leaves(Regression):
    def on_train_batch_end(self, *_):
        if (self.trainer.strategy.worker, self.global_step) == (1, 3):
            self.trainer.strategy.leave()
            raise SystemExit


def leave_early():
    with contextlib.suppress(SystemExit):
        trainer = fit(Leaves(), DecentralizedGossipStrategy())
        trainer.strategy.leave()  # now it does nothing
        return trainer.global_step, [(event.kind, event.neighbor) for event in trainer.strategy.events]


@pytest.mark.processes
def test_the_others_go_on_when_a_worker_leaves():
    assert run_workers(2, leave_early) == [(12, [("worker_left", 1)]), None]


def test_legacy_changes_no_function_that_is_not_marked():
    with pytest.raises(AttributeError, match="target"):
        restore.around(restore, "tell")(print)


def test_a_marked_constructor_shows_its_arguments():
    assert "generator" in inspect.getfullargspec(DecentralizedGANModule.__init__).args, "Lightning filters by these"
