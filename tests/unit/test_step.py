"""A step against gradients of each player's loss on a graph of its own, in float64."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm

from lightning_decgan.gan import DCGANDiscriminator
from lightning_decgan.gan.checks import treats_samples_independently
from lightning_decgan.gan.losses import LOSSES
from lightning_decgan.gan.step import Game, extragradient_step, simultaneous_step
from lightning_decgan.optim import ExtraSGD
from tests.unit.games import LR, PLAYERS, STEPS, Plain, assert_same, expected, gradients, make_game, play
from tests.unit.networks import DISCRIMINATORS

both_schedules = pytest.mark.parametrize("schedule", STEPS)


GAMES = [
    *({"loss": loss, "joint": joint} for loss in LOSSES for joint in (False, True)),
    *({"loss": loss, "joint": True, "name": "resnet_layer", "classes": 3} for loss in LOSSES),
    *({"name": name, "joint": True, "classes": 3, "augment": "color,translation,cutout"} for name in DISCRIMINATORS),
    {"name": "resnet_layer", "classes": 3},
    {"norm": True},
    *({"penalty": ["r1", "r2"], "joint": joint, "classes": 3, "name": "dcgan"} for joint in (False, True)),
    *({"loss": "relativistic_pairing", "penalty": ["r2", "dragan"], "joint": joint} for joint in (False, True)),
    {"penalty": "r1", "norm": True},
    {"name": "dcgan_spectral", "loss": "hinge"},
]


@pytest.mark.parametrize("settings", GAMES, ids=str)
def test_both_players_get_the_gradient_of_their_own_loss_before_anybody_moves(settings):
    game, *batch = make_game(**settings)
    wanted = expected(game, *batch)
    before = {name: parameter.detach().clone() for name, parameter in game.named_parameters()}
    losses = play(game, *batch)
    found = gradients(game)
    assert_same(found | losses, wanted)
    assert game.backwards == 1
    for name, parameter in game.named_parameters(prefix=""):
        if name in found:
            torch.testing.assert_close(parameter.detach(), before[name] - LR * found[name], rtol=1e-15, atol=1e-14)


@pytest.mark.parametrize("settings", [{"joint": True}, {"loss": "relativistic_pairing"}, {"penalty": "r1"}], ids=str)
def test_only_the_generator_learns_from_a_second_batch_of_other_classes(settings):
    game, real, latent, labels = make_game("dcgan", 3, **settings)
    game.generator.eval()  # so that the two batches do not depend on each other
    others, own = (labels + 1) % 3, copy.deepcopy(game)
    wanted = expected(game, real, latent, labels)
    real_logits = [own.discriminate(real, labels)] if own.relative else []
    loss = own.generator_loss(own.discriminate(own.generate(latent, others), others), *real_logits)
    names, parameters = zip(*own.generator.named_parameters(prefix="generator"), strict=True)
    for name, gradient in zip(names, torch.autograd.grad(loss, parameters), strict=True):
        wanted[name] = wanted[name] + gradient
    game.more_labels = lambda labels: others
    play(game, real, latent, labels)
    assert_same(gradients(game), {name: slope for name, slope in wanted.items() if "." in name})


@pytest.mark.parametrize("loss", LOSSES)
def test_alternating_the_generator_meets_the_new_discriminator(loss):
    game, *batch = make_game(loss=loss)
    old = copy.deepcopy(game)
    play(game, *batch, schedule="alternating")
    between = copy.deepcopy(old)
    between.discriminator = copy.deepcopy(game.discriminator)
    wanted = {name: value for name, value in expected(old, *batch).items() if name.startswith("discriminator")}
    wanted |= {name: value for name, value in expected(between, *batch).items() if name.startswith("generator")}
    assert_same(gradients(game), wanted)


def test_extragradient_steps_from_where_it_was_with_the_gradient_of_a_step_ahead():
    game, *batch = make_game()
    old, ahead = copy.deepcopy(game), copy.deepcopy(game)
    for name, slope in expected(old, *batch).items():
        if "." in name:
            ahead.get_parameter(name).data.sub_(LR * slope)
    optimizers = [ExtraSGD(player.parameters(), lr=LR) for player in (game.discriminator, game.generator)]
    extragradient_step(game, *batch[:2], *optimizers)
    for name, slope in expected(ahead, *batch).items():
        if "." in name:
            wanted = old.get_parameter(name) - LR * slope
            torch.testing.assert_close(game.get_parameter(name), wanted, rtol=0, atol=1e-12)


@both_schedules
@pytest.mark.parametrize("moving", PLAYERS)
def test_a_player_that_rests_gets_no_gradient(schedule, moving):
    game, *batch = make_game(penalty="r1")
    wanted = {name: value for name, value in expected(game, *batch).items() if name.startswith(moving)}
    losses = play(game, *batch, schedule=schedule, who=(moving,))
    assert gradients(game).keys() == wanted.keys()
    assert_same(gradients(game), wanted)
    assert losses.keys() == (
        {"g_loss", "d_fake"} if moving == "generator" else {"d_loss", "penalty", "d_real", "d_fake"}
    )


@pytest.mark.parametrize(("joint", "forwards"), [(False, [4, 4]), (True, [8])])
def test_a_joint_step_runs_the_discriminator_once_forward_and_once_back(joint, forwards):
    game, *batch = make_game(joint=joint)
    seen, back = [], []
    game.discriminator.register_forward_hook(lambda module, inputs, output: seen.append(len(output)))
    game.discriminator.layers[2].register_full_backward_hook(lambda module, into, out: back.append(len(out[0])))
    play(game, *batch)
    assert seen == forwards
    assert len(back) == (1 if joint else 3)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
@pytest.mark.parametrize("loss", ["hinge", "non_saturating", "least_squares"])
def test_a_joint_step_is_exact_where_the_discriminator_no_longer_learns_from_an_image(loss, dtype):
    """Logits far on the right side of the margin: the discriminator's slope there is zero, or next to it."""

    def found(joint):
        game, real, latent, _ = make_game(loss=loss, joint=joint)
        game, real, latent = game.to(dtype), real.to(dtype), latent.to(dtype)
        offset, discriminate = torch.tensor([-70.0, 0.0, -1000.0, -0.5], dtype=dtype), game.discriminate
        game.discriminate = lambda images, labels=None: (
            discriminate(images) + (torch.cat([0 * offset, offset]) if joint else offset * (images is not real))
        )
        play(game, real, latent)
        return gradients(game)

    plain, joint = found(False), found(True)
    for player in PLAYERS:
        size = max(float(slope.abs().max()) for name, slope in plain.items() if name.startswith(player))
        assert size > 0
        for name in plain:
            if name.startswith(player):
                torch.testing.assert_close(joint[name], plain[name], rtol=0, atol=16 * size * torch.finfo(dtype).eps)


@both_schedules
@pytest.mark.parametrize("joint", [False, True])
def test_a_loss_may_have_terms_of_its_players_weights(schedule, joint):
    class Decayed(Plain):
        def discriminator_loss(self, real_logits, fake_logits):
            return super().discriminator_loss(real_logits, fake_logits) + self.decay(self.discriminator)

        def generator_loss(self, fake_logits):
            return super().generator_loss(fake_logits) + self.decay(self.generator)

        def decay(self, player):
            return self.factor * next(player.parameters()).square().sum()

    moved = {}
    for factor in (0.0, 0.5):
        game, *batch = make_game(joint=joint)
        game.__class__, game.factor = Decayed, factor
        first = {player: next(getattr(game, player).parameters()) for player in PLAYERS}
        start = {player: weight.detach().clone() for player, weight in first.items()}
        play(game, *batch, schedule=schedule, who=PLAYERS if schedule == "simultaneous" else ("generator",))
        moved[factor] = {player: weight.detach().clone() for player, weight in first.items()}
    for player in PLAYERS if schedule == "simultaneous" else ("generator",):
        torch.testing.assert_close(moved[0.5][player], moved[0.0][player] - LR * start[player], rtol=0, atol=1e-12)


@pytest.mark.parametrize("joint", [False, True])
@pytest.mark.parametrize("through_discriminator", [False, True])
def test_the_generators_loss_may_have_a_term_of_its_images(joint, through_discriminator):
    class Bright(Plain):
        def generate(self, latent, labels=None):
            self.images = super().generate(latent, labels)
            return self.images

        def generator_loss(self, fake_logits):
            seen = self.discriminator(self.images) if through_discriminator else self.images  # as feature matching
            return super().generator_loss(fake_logits) - seen.square().mean()

    game, *batch = make_game(joint=joint)
    game.__class__ = Bright
    wanted = expected(game, *batch)
    losses = play(game, *batch)
    assert_same(gradients(game) | losses, wanted)


# --- precision ---------------------------------------------------------------------------------------------------


class ScaledOptimizer(torch.optim.SGD):
    """Steps as under 16-bit precision: the scaler unscales, steps, and may move its scale after each player."""

    def __init__(self, params, scaler):
        super().__init__(params, lr=LR)
        self.scaler, self.inner = scaler, torch.optim.SGD(self.param_groups[0]["params"], lr=LR)

    def step(self):
        self.scaler.step(self.inner)
        self.scaler.update()


@both_schedules
@pytest.mark.parametrize("clip_norm", [None, 1e-2])
def test_neither_a_loss_scale_nor_its_changes_change_a_step(schedule, clip_norm):
    settings = {"generator_clip_norm": clip_norm, "discriminator_clip_norm": clip_norm}
    plain, *batch = make_game(**settings)
    before = copy.deepcopy(plain)
    play(plain, *batch, schedule=schedule)
    scaled, *batch = make_game(**settings)
    scaled.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=1)
    optimizers = [ScaledOptimizer(p.parameters(), scaled.scaler) for p in (scaled.discriminator, scaled.generator)]
    STEPS[schedule](scaled, *batch[:2], *optimizers)
    assert scaled.scaler.get_scale() == 2.0**12
    torch.testing.assert_close(dict(scaled.named_parameters()), dict(plain.named_parameters()), rtol=0, atol=1e-9)
    if clip_norm:
        for player in PLAYERS:
            old, new = (nn.utils.parameters_to_vector(getattr(game, player).parameters()) for game in (before, plain))
            assert (new - old).norm().item() == pytest.approx(LR * clip_norm, rel=1e-3)


def test_a_slope_too_small_for_half_precision_reaches_the_generator_through_the_loss_scale():
    class Linear(Game):
        scaler = None

        def __init__(self):
            self.generator, self.discriminator = nn.Linear(3, 4), nn.Linear(4, 1)
            self.discriminator.weight.data.fill_(2.0**-16)

        def discriminator_loss(self, real_logits, fake_logits):
            return fake_logits.mean() - real_logits.mean()

        def generator_loss(self, fake_logits):
            return -fake_logits.mean()

        def manual_backward(self, loss, **kwargs):
            (loss if self.scaler is None else self.scaler.scale(loss)).backward(**kwargs)

    for scaler, slope in ((None, 0.0), (torch.amp.GradScaler("cpu", init_scale=2.0**12), -(2.0**-16))):
        game = Linear()
        game.scaler = scaler
        optimizers = [
            torch.optim.SGD(p.parameters(), lr=LR) if scaler is None else ScaledOptimizer(p.parameters(), scaler)
            for p in (game.discriminator, game.generator)
        ]
        with torch.autocast("cpu", dtype=torch.float16):
            simultaneous_step(game, torch.rand(1024, 4), torch.ones(1024, 3), *optimizers)  # the slope is 2^-16 / 1024
        torch.testing.assert_close(game.generator.bias.grad, torch.full((4,), slope), rtol=1e-3, atol=0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("name", ["tiny", "resnet_layer"])
def test_in_half_precision_a_joint_step_rounds_no_more_than_two_graphs_do(name, dtype):
    def distance(found):
        parts = [(found[key].double() - wanted[key]).flatten() for key in wanted if "." in key]
        return float(torch.cat(parts).norm())

    game, *batch = make_game(name, joint=True)
    wanted = expected(game, *batch)
    size = distance({key: torch.zeros(()) for key in wanted})
    game, real, latent = game.float(), batch[0].float(), batch[1].float()
    with torch.autocast("cpu", dtype):
        plain = distance(expected(game, real, latent))
        play(game, real, latent)
    assert distance(gradients(game)) < 1.5 * plain + 1e-6 * size
    assert plain < 0.2 * size


def test_under_autocast_the_generator_meets_the_new_discriminator_and_not_its_cached_weights():
    def generator_after(schedule, cache_enabled):
        game, *batch = make_game(loss="wasserstein")
        with torch.autocast("cpu", dtype=torch.bfloat16, cache_enabled=cache_enabled):
            play(game.float(), batch[0].float(), batch[1].float(), schedule=schedule)
        return nn.utils.parameters_to_vector(game.generator.parameters())

    wanted, met_the_old = (
        generator_after(schedule, cache_enabled=False) for schedule in ("alternating", "simultaneous")
    )
    found = generator_after("alternating", cache_enabled=True)
    assert (found - wanted).norm() < 0.1 * (met_the_old - wanted).norm()


# --- does a discriminator treat samples independently? -----------------------------------------------------------


class BatchDeviation(nn.Module):
    """The standard deviation over the batch as one more feature, as progressive growing has it."""

    def __init__(self, detached):
        super().__init__()
        self.detached = detached

    def forward(self, features):
        deviation = features.std(0).mean()
        return features + (deviation.detach() if self.detached else deviation)


def flat(*layers):
    return nn.Sequential(nn.Flatten(), *layers, nn.Linear(64, 1), nn.Flatten(0))


@pytest.mark.parametrize(
    ("network", "independent"),
    [
        (flat(), True),
        (DCGANDiscriminator(width=2, spectral_norm=True), True),
        (flat(nn.Dropout(0.5)), True),
        (flat(nn.LayerNorm(64)), True),
        (DCGANDiscriminator(width=2, norm=True), False),
        (DCGANDiscriminator(width=2, norm=True).eval(), True),
        (flat(BatchDeviation(detached=False)), False),
        (flat(BatchDeviation(detached=True)), False),
        (nn.Conv2d(1, 1, 3), False),  # patches
        (nn.Sequential(nn.Flatten(0), nn.Linear(4 * 64, 1)), False),  # one logit for all
    ],
    ids=lambda value: type(value).__name__,
)
def test_it_is_found_out(network, independent):
    game = Game()
    game.discriminator = network
    assert treats_samples_independently(game, torch.zeros(2, 1, 8, 8)) is independent
    game.augment = lambda images: 0.7 * images + 0.3 * images.flip(0)  # mixes samples
    assert not treats_samples_independently(game, torch.zeros(2, 1, 8, 8))


def test_spectral_normalization_that_has_yet_to_settle_is_no_dependence():
    game = Game()
    for seed in range(5):
        torch.manual_seed(seed)
        game.discriminator = DCGANDiscriminator(image_size=64, width=16, spectral_norm=True)
        assert treats_samples_independently(game, torch.zeros(2, 1, 64, 64))


def test_trying_leaves_the_network_and_the_random_state_as_they_were():
    game = Game()
    game.discriminator = nn.Sequential(nn.BatchNorm2d(1), nn.Dropout(), nn.Flatten(), spectral_norm(nn.Linear(64, 1)))
    before, state = copy.deepcopy(game.discriminator.state_dict()), torch.get_rng_state()
    treats_samples_independently(game, torch.zeros(4, 1, 8, 8))
    assert torch.equal(torch.get_rng_state(), state)
    torch.testing.assert_close(game.discriminator.state_dict(), before, rtol=0, atol=0)
    assert all(parameter.grad is None for parameter in game.discriminator.parameters())


# --- misfits -----------------------------------------------------------------------------------------------------


def test_misfits_are_named():
    game, real, latent, _ = make_game(joint=True)
    with pytest.raises(ValueError, match=r"shape of the batch, \(4, 2, 9, 9\), found \(4, 2, 8, 8\)"):
        play(game, torch.zeros(4, 2, 9, 9), latent)
    game.generator_loss = lambda fake_logits: fake_logits
    with pytest.raises(ValueError, match=r"generator_loss must return a scalar tensor, found \(4,\)"):
        play(game, real, latent)
    game.penalty = lambda real, fake: 1.0
    with pytest.raises(ValueError, match="penalty must return a scalar tensor, found float"):
        play(game, real, latent, who=("discriminator",))
    game.discriminator = nn.Conv2d(2, 1, 3).double()
    with pytest.raises(
        ValueError, match=r"joint=True needs one logit an image, found logits of shape \(8, 1, 6, 6\) for 8"
    ):
        play(game, real, latent)


@pytest.mark.parametrize(("own", "dtype"), [(False, torch.float16), (True, torch.float16), (True, torch.bfloat16)])
def test_autocast_does_not_coarsen_the_gradient_of_a_penalty(own, dtype):
    class Flat(Game):
        def __init__(self):
            self.generator, self.discriminator = nn.Linear(2, 4), nn.Linear(4, 1)
            nn.init.constant_(self.discriminator.weight, 1 / 3)

        def discriminator_loss(self, real_logits, fake_logits):
            return 0 * (real_logits + fake_logits).sum()

        def slope_weights(self):
            return float(not own), 0.0  # R1 is |w|^2 / 2, its gradient w

        def penalty(self, real, fake):
            if not own:
                return None
            points = real.detach().requires_grad_()  # R1 as a user writes it
            (slopes,) = torch.autograd.grad(self.discriminator(points).sum(), points, create_graph=True)
            return 0.5 * slopes.square().sum(1).mean()

    game = Flat()
    with torch.autocast("cpu", dtype=dtype):
        optimizer = torch.optim.SGD(game.discriminator.parameters(), 0.0)
        simultaneous_step(game, torch.ones(4, 4), torch.ones(4, 2), optimizer, None)
    torch.testing.assert_close(game.discriminator.weight.grad, torch.full((1, 4), 1 / 3), rtol=1e-6, atol=0)
