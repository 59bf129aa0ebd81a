"""The LightningModule: it trains, takes turns, averages, samples, logs, saves, and lets a subclass have its way."""

import copy
import functools
import pickle
import re
import warnings

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, LinearLR
from torch.utils.data import DataLoader, TensorDataset

from lightning_decgan.gan import DCGANDiscriminator, DCGANGenerator, DecentralizedGANModule
from lightning_decgan.gan.ema import averaged_copy, update_average
from lightning_decgan.gan.penalties import LazyPenalty, dragan, r2, wgan_gp
from lightning_decgan.optim import OptimisticAdam
from tests.unit.gans import (
    fit,
    loader,
    make,
    quiet,  # noqa: F401
    vector,
)


def snapshot(module):
    return copy.deepcopy(module.state_dict())


def moved(before, module):
    """Which players' parameters differ."""
    changed = [name for name, parameter in module.named_parameters() if not torch.equal(before[name], parameter)]
    return {name.split(".")[0] for name in changed}


class Watch(Callback):
    """Who moved on which batch, what was logged then, and the rates."""

    def __init__(self):
        self.moved, self.logged, self.rates, self.path = [], [], [], []

    def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
        self.before = snapshot(pl_module)

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        self.moved.append("".join(sorted(player[0] for player in moved(self.before, pl_module))))
        self.logged.append({name: float(value) for name, value in trainer.callback_metrics.items()})
        self.rates.append([optimizer.param_groups[0]["lr"] for optimizer in trainer.optimizers])
        self.path.append(vector(pl_module.generator))


# --- training ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "settings",
    [
        {"loss": "hinge", "schedule": "alternating", "optimizer": "RMSprop"},
        {"loss": "relativistic_pairing", "penalty": ["r1", "r2"], "augment": "color,translation,cutout"},
        {"loss": (lambda real, fake: (fake - real).mean(), lambda fake: -fake.mean()), "penalty": "wgan_gp"},
        {"optimizer": "ExtraAdam", "schedule": "extragradient"},
        {"penalty": [LazyPenalty("r1", 1.0, every_steps=2), "dragan"]},
        {"penalty": lambda discriminator, real, fake: next(discriminator.parameters()).square().sum()},
        {"augment": "cutout", "penalty": lambda network, *_: next(network.parameters()).square().sum()},
        {"norm": True},
        {"precision": "bf16-mixed", "penalty": ["r1", "wgan_gp"]},
        {"precision": "bf16-true", "penalty": "r1"},
        {"precision": "64-true", "generator_clip_norm": 1.0, "discriminator_clip_norm": 1.0},
    ],
    ids=lambda value: re.sub(" at 0x[0-9a-f]+", "", str(value)),
)
def test_it_trains_with(settings):
    precision = settings.get("precision", "32-true")
    gan = make(**{name: value for name, value in settings.items() if name != "precision"})
    before, storages = snapshot(gan), [parameter.data_ptr() for parameter in gan.parameters()]
    fit(gan, limit_val_batches=1, precision=precision)
    assert moved(before, gan.float()) >= {"generator", "discriminator"}
    assert all(value.isfinite().all() for value in gan.state_dict().values())
    assert gan.joint != bool(settings.get("norm"))
    assert precision != "32-true" or [parameter.data_ptr() for parameter in gan.parameters()] == storages


def test_a_step_under_a_trainer_is_that_of_the_equations():
    """One batch of SGD, both players' gradients taken by hand at the starting point, in float64."""
    gan = make(loss="least_squares", optimizer="SGD", generator_lr=0.1, discriminator_lr=0.2).double()
    generator, discriminator = copy.deepcopy(gan.generator), copy.deepcopy(gan.discriminator)
    real, latent = torch.rand(4, 1, 8, 8, dtype=torch.float64) - 0.5, torch.randn(4, 4, dtype=torch.float64)
    gan.sample_latent = lambda n: latent
    fit(gan, data=DataLoader(real, batch_size=4))
    fake = generator(latent)
    d_loss = 0.5 * ((discriminator(real) - 1).square().mean() + discriminator(fake).square().mean())
    g_loss = 0.5 * (discriminator(fake) - 1).square().mean()
    for loss, old, new, lr in (
        (d_loss, discriminator, gan.discriminator, 0.2),
        (g_loss, generator, gan.generator, 0.1),
    ):
        gradient = torch.cat([g.flatten() for g in torch.autograd.grad(loss, old.parameters(), retain_graph=True)])
        torch.testing.assert_close(vector(new), vector(old) - lr * gradient, rtol=0, atol=1e-12)


@pytest.mark.parametrize("schedule", ["simultaneous", "alternating"])
def test_16_bit_precision_with_a_loss_scaler_steps_like_32_bit(schedule):
    settings = {"optimizer": "SGD", "generator_lr": 0.05, "discriminator_lr": 0.05, "schedule": schedule}
    exact, half = make(**settings), make(**settings)
    start = copy.deepcopy(exact)
    fit(exact)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**8, growth_interval=1)
    fit(half, plugins=MixedPrecision("16-mixed", "cpu", scaler=scaler))
    assert scaler.get_scale() == 2.0**12
    for player in ("discriminator", "generator"):
        old, new, found = (vector(getattr(gan, player)) for gan in (start, exact, half))
        assert (found - new).norm() < 0.05 * (new - old).norm()


def test_each_player_has_an_optimizer_with_its_rate_the_discriminator_first():
    gan = make(generator_lr=1e-3, discriminator_lr=4e-3)
    for optimizer, player, lr in zip(
        gan.configure_optimizers(), (gan.discriminator, gan.generator), (4e-3, 1e-3), strict=True
    ):
        assert type(optimizer) is OptimisticAdam
        assert (optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["betas"]) == (lr, (0.0, 0.99))
        assert set(optimizer.param_groups[0]["params"]) == set(player.parameters())


@pytest.mark.parametrize(
    ("settings", "frozen", "turns"),
    [
        ({"generator_every_steps": 3}, None, ["deg", "d", "d", "deg", "d"]),
        ({"discriminator_every_steps": 2}, None, ["deg", "eg", "deg", "eg", "deg"]),
        ({}, "generator", ["d"] * 5),
        ({"generator_every_steps": 2}, "discriminator", ["eg", "", "eg", "", "eg"]),
    ],
)
def test_players_take_turns(settings, frozen, turns):
    watch, gan = Watch(), make(**settings)
    if frozen:
        getattr(gan, frozen).requires_grad_(False)
    fit(gan, batches=5, callbacks=[watch])
    assert watch.moved == turns
    assert gan.batches_seen == 5


def test_penalties_are_weighted_each_at_its_own_steps():
    gan = make(penalty=[LazyPenalty("wgan_gp", 1.0, 2), LazyPenalty("dragan", 3.0, 3), LazyPenalty("r1", 0.5, 2), r2])
    real, fake = torch.rand(2, 4, 1, 8, 8)
    for gan.batches_seen in range(7):
        torch.manual_seed(0)
        found = gan.penalty(real, fake)
        torch.manual_seed(0)
        expected = [2 * wgan_gp(gan.discriminator, real, fake)] if gan.batches_seen % 2 == 0 else []
        expected += [9 * dragan(gan.discriminator, real, fake)] if gan.batches_seen % 3 == 0 else []
        assert (found is None) == (not expected)
        if found is not None:
            torch.testing.assert_close(found, sum(expected))
        assert gan.slope_weights() == (1.0 if gan.batches_seen % 2 == 0 else 0.0, 10.0)
    gan = make(penalty="r1", penalty_weight=3.0, penalty_every_steps=2, discriminator_every_steps=2)
    weights = []
    for gan.batches_seen in (0, 2, 4):  # the batches on which the discriminator moves
        weights.append(gan.slope_weights()[0])
    assert weights == [6.0, 0.0, 6.0]


def test_a_rate_schedule_steps_once_per_training_batch_for_both_players():
    watch, halve = Watch(), functools.partial(ExponentialLR, gamma=0.5)
    gan = make(lr_scheduler=halve, discriminator_lr=4e-3, generator_lr=1e-3, generator_every_steps=2)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", ".*lr_scheduler.step.*")  # before any optimizer.step
        fit(gan, batches=3, callbacks=[watch])
    assert watch.rates == [[2e-3, 5e-4], [1e-3, 2.5e-4], [5e-4, 1.25e-4]]


def test_a_longer_run_is_told_that_its_rates_follow_the_checkpoint(tmp_path):
    def falling(steps):
        return make(lr_scheduler=functools.partial(LinearLR, start_factor=1.0, end_factor=0.0, total_iters=steps))

    fit(falling(2), tmp_path).save_checkpoint(tmp_path / "two.ckpt")
    with warnings.catch_warnings():
        warnings.filterwarnings("error", message="the learning rates are the checkpoint's")
        fit(falling(2), tmp_path, max_epochs=2, ckpt_path=tmp_path / "two.ckpt")
    with pytest.warns(UserWarning, match="0.0002 until step 2, and not 0.0002 and 0.0002 until step 4"):
        fit(falling(4), tmp_path, max_epochs=2, ckpt_path=tmp_path / "two.ckpt")


def test_a_lower_rate_that_a_checkpoint_overrides_is_told(tmp_path):
    fit(make(), tmp_path).save_checkpoint(tmp_path / "a.ckpt")
    with pytest.warns(UserWarning, match="the checkpoint's, 0.0002 and 0.0002, and not 0.0001 and 0.0002"):
        fit(make(discriminator_lr=1e-4), tmp_path, max_epochs=2, ckpt_path=tmp_path / "a.ckpt")


def test_schedules_of_a_subclass_step_too():
    class Scheduled(DecentralizedGANModule):
        def configure_optimizers(self):
            first, second = super().configure_optimizers()
            return [first, second], [ExponentialLR(first, 0.5), ExponentialLR(second, 0.1)]

    watch = Watch()
    fit(make(Scheduled, discriminator_lr=4e-3, generator_lr=1e-3), callbacks=[watch])
    assert watch.rates == [[pytest.approx(2e-3), pytest.approx(1e-4)], [pytest.approx(1e-3), pytest.approx(1e-5)]]


def test_both_networks_are_compiled_where_they_train(monkeypatch):
    compiled = []
    monkeypatch.setattr(nn.Module, "compile", lambda network: compiled.append(network))
    gan = make(compile_networks=True)
    assert not compiled, "compiled code does not travel"
    fit(gan)
    assert compiled == [gan.generator, gan.discriminator]


# --- losses and weights that are not finite ----------------------------------------------------------------------


def test_a_loss_that_is_not_finite_ends_the_training_and_is_named():
    class Fails(DecentralizedGANModule):
        def generator_loss(self, fake_logits):
            return super().generator_loss(fake_logits) / (self.batches_seen != 2)

    message = r"a loss is not finite: .*g_loss inf.* \(batch 3\); the last finite ones: .*g_loss 0.\d+.* \(batch 2\)"
    with pytest.raises(FloatingPointError, match=message):
        fit(make(Fails), batches=4)
    gan = make(Fails, terminate_on_nan=False)
    fit(gan, batches=4)
    assert gan.batches_seen == 4


def test_weights_that_a_step_has_spoilt_are_not_saved_over_good_ones(tmp_path):
    class Spoils(DecentralizedGANModule):
        def training_step(self, batch, batch_idx):
            super().training_step(batch, batch_idx)
            if self.batches_seen == 4:
                next(self.generator.parameters()).data.fill_(torch.inf)

    checkpoint = ModelCheckpoint(tmp_path, "last", every_n_train_steps=4, enable_version_counter=False)
    with pytest.raises(FloatingPointError, match=r"generator\..* holds values that are not finite"):
        fit(make(Spoils), tmp_path, batches=4, callbacks=[checkpoint], enable_checkpointing=True)
    kept = torch.load(tmp_path / "last.ckpt", weights_only=True)
    assert kept["batches_seen"] == 2
    assert all(value.isfinite().all() for value in kept["state_dict"].values())


def test_a_network_may_hold_a_mask_of_infinities(tmp_path):
    gan = make()
    gan.discriminator.register_buffer("mask", torch.full((2, 2), -torch.inf).triu(1))
    fit(gan, tmp_path, callbacks=[ModelCheckpoint(tmp_path, "last")], enable_checkpointing=True)
    assert (tmp_path / "last.ckpt").exists()


# --- the averaged generator --------------------------------------------------------------------------------------


def test_the_average_of_a_path_is_its_closed_form_for_weights_and_statistics():
    network, decay = nn.BatchNorm1d(3).double(), 0.9
    ema, path = averaged_copy(network), torch.randn(20, 3, dtype=torch.float64)
    for step, point in enumerate(path):
        network.weight.data.copy_(point)
        network.running_mean.fill_(step)
        network.num_batches_tracked.fill_(step)
        update_average(ema, network, decay)
    shares = (1 - decay) * decay ** torch.arange(19.0, -1, -1, dtype=torch.float64)
    torch.testing.assert_close(ema.weight, decay**20 + shares @ path, rtol=0, atol=1e-14)
    mean = shares @ torch.arange(20.0, dtype=torch.float64)
    torch.testing.assert_close(ema.running_mean, mean.expand(3), rtol=0, atol=1e-12)
    assert ema.num_batches_tracked == 19


@pytest.mark.parametrize(("warmup", "decays"), [(False, [0.8] * 3), (True, [1 / 10, 2 / 11, 3 / 12])])
def test_the_average_follows_the_generator_with_a_short_memory_at_first(warmup, decays):
    gan, watch = make(ema_decay=0.8, ema_warmup=warmup, generator_every_steps=2), Watch()
    expected = vector(gan.generator)
    fit(gan, batches=5, callbacks=[watch])
    for point, decay in zip(watch.path[::2], decays, strict=True):
        expected = decay * expected + (1 - decay) * point
    torch.testing.assert_close(vector(gan.ema_generator), expected, rtol=0, atol=5e-7)
    assert not any(p.requires_grad or p.grad is not None for p in gan.ema_generator.parameters())


@pytest.mark.filterwarnings("ignore:.*weight_norm.* is deprecated")
@pytest.mark.parametrize("normalize", [nn.utils.weight_norm, nn.utils.spectral_norm])
def test_a_network_with_an_older_normalisation_can_be_averaged_after_a_forward(normalize):
    network, latent = normalize(nn.Linear(4, 3)), torch.randn(2, 4)
    network(latent)
    average = averaged_copy(network)
    torch._foreach_mul_([parameter.data for parameter in network.parameters()], 2)
    update_average(average, network, decay=0.0)
    torch.testing.assert_close(average.eval()(latent), network.eval()(latent))


def test_an_average_of_half_precision_weights_is_kept_in_single_also_through_a_resume(tmp_path):
    settings = {"ema_decay": 0.999, "ema_warmup": False, "generator_lr": 0.01}
    gan, found = make(**settings), {}
    start = vector(gan.ema_generator)
    fit(gan, tmp_path, precision="bf16-true").save_checkpoint(tmp_path / "two.ckpt")
    average = vector(gan.ema_generator)
    assert next(gan.generator.parameters()).dtype == torch.bfloat16
    assert average.dtype == torch.float32
    assert not torch.equal(average, start)

    class Note(Callback):
        def on_train_start(self, trainer, pl_module):
            found["average"] = vector(pl_module.ema_generator)

    again = {"max_epochs": 2, "ckpt_path": tmp_path / "two.ckpt", "precision": "bf16-true"}
    fit(make(**settings), tmp_path, callbacks=[Note()], **again)
    assert torch.equal(found["average"], average)


# --- classes -----------------------------------------------------------------------------------------------------


class ConditionalGenerator(nn.Module):
    """Images whose brightness is their class."""

    latent_dim, num_classes = 4, 3

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 64)

    def forward(self, latent, labels):
        return torch.tanh(self.layer(latent)).view(-1, 1, 8, 8) * 1e-3 + labels.view(-1, 1, 1, 1).float() - 1


class ConditionalDiscriminator(nn.Module):
    num_classes = 3

    def __init__(self):
        super().__init__()
        self.layer, self.classes, self.asked = nn.Linear(64, 1), nn.Embedding(3, 64), []

    def forward(self, images, labels):
        self.asked.append(labels)
        return self.layer(images.flatten(1)).flatten() + (self.classes(labels) * images.flatten(1)).sum(1)


def conditional(**settings):
    torch.manual_seed(0)
    return DecentralizedGANModule(ConditionalGenerator(), ConditionalDiscriminator(), **settings)


def test_the_generator_is_asked_for_the_classes_that_the_discriminator_is_told():
    asked, gan = [], conditional(joint=False)
    gan.generator.register_forward_pre_hook(lambda _, inputs: asked.append(inputs[1].clone()))
    labels = torch.arange(16) % 3
    fit(gan, data=DataLoader(TensorDataset(torch.rand(16, 1, 8, 8) * 2 - 1, labels), batch_size=4))
    assert torch.equal(torch.cat(asked)[:16], labels)


@pytest.mark.parametrize("schedule", ["simultaneous", "alternating"])
def test_classes_reach_both_players_in_training_penalties_validation_and_samples(schedule):
    gan = conditional(schedule=schedule, penalty="wgan_gp")
    before = snapshot(gan)
    fit(gan, data=loader(2, torch.full((8,), 2)), limit_val_batches=1)
    assert moved(before, gan) == {"generator", "discriminator", "ema_generator"}
    assert any(bool((labels == 2).all()) for labels in gan.discriminator.asked if len(labels) == 4), "the penalty's"
    assert gan.sample(6, seed=0).mean((1, 2, 3)).round().tolist() == [-1, 0, 1, -1, 0, 1]
    assert gan.sample(2, labels=2, seed=0).mean().round() == 1
    assert gan.sample(2, labels=torch.tensor([1, 0]), seed=0).mean((1, 2, 3)).round().tolist() == [0, -1]


def test_a_subclass_may_make_classes_of_a_batch_itself():
    class Thirds(DecentralizedGANModule):
        def real_labels(self, batch):
            return batch[1] % 3

    gan = Thirds(ConditionalGenerator(), ConditionalDiscriminator(), joint=False)
    fit(gan, data=loader(1, torch.arange(3, 7)))
    assert [labels.tolist() for labels in gan.discriminator.asked] == [[0, 1, 2, 0]] * 2


# --- samples, validation, logs -----------------------------------------------------------------------------------


def test_mirroring_flips_about_half_of_the_real_images():
    seen = []
    picture = torch.linspace(-1, 1, 8).expand(1, 8, 8)
    gan = make(mirror=True, joint=False, augment=lambda images: seen.extend(images.detach()) or images)
    fit(gan, data=DataLoader([picture] * 200, 200))
    flipped = sum(torch.equal(image, picture.flip(2)) for image in seen)
    assert 75 < flipped < 125
    assert sum(torch.equal(image, picture) for image in seen) == 200 - flipped


def test_samples_of_a_seed_are_the_same_and_leave_no_trace():
    gan = make()
    torch._foreach_mul_([parameter.data for parameter in gan.generator.parameters()], 3)
    gan.generator.layers[2].eval()
    modes, state = [module.training for module in gan.modules()], torch.get_rng_state()
    first = gan.sample(5, seed=11)
    assert torch.equal(gan.sample(5, seed=11), first)
    assert not torch.equal(gan.sample(5, seed=12), first)
    assert torch.equal(torch.get_rng_state(), state)
    assert [module.training for module in gan.modules()] == modes
    torch.manual_seed(5)
    latent = gan.sample_latent(6)
    for ema, network in ((True, gan.ema_generator), (False, gan.generator)):
        torch.manual_seed(5)
        assert torch.equal(gan.sample(6, ema=ema), copy.deepcopy(network).eval()(latent))


def test_validation_logs_both_losses_and_changes_nothing_in_the_training():
    alone, validated = make(), make()
    fit(alone, max_epochs=2)
    trainer = fit(validated, max_epochs=2, limit_val_batches=2, num_sanity_val_steps=1)
    found = {name: float(value) for name, value in trainer.callback_metrics.items() if name.startswith("val/")}
    assert set(found) == {"val/d_loss", "val/g_loss", "val/d_real", "val/d_fake"}
    torch.testing.assert_close(alone.state_dict(), validated.state_dict(), rtol=0, atol=0)


def test_training_logs_losses_penalty_and_mean_logits():
    watch = Watch()
    trainer = fit(make(penalty="r1", loss="wasserstein"), callbacks=[watch])
    for logged in watch.logged:
        assert set(logged) == {"d_loss", "g_loss", "penalty", "d_real", "d_fake"}
        assert logged["g_loss"] == pytest.approx(-logged["d_fake"])
        assert logged["d_loss"] == pytest.approx(logged["d_fake"] - logged["d_real"], abs=1e-6)
        assert logged["penalty"] > 0
    assert set(trainer.progress_bar_metrics) == {"d_loss", "g_loss"}


def test_every_method_that_a_subclass_overrides_is_used():
    calls = []

    class Mine(DecentralizedGANModule):
        def discriminator_loss(self, real_logits, fake_logits):
            calls.append("discriminator_loss")
            return (real_logits - 3).square().mean() + (fake_logits + 3).square().mean()

        def generator_loss(self, fake_logits):
            calls.append("generator_loss")
            return (fake_logits - 3).square().mean()

        def penalty(self, real, fake):
            calls.append("penalty")
            return 7 * self.discriminator(real).square().mean()

        def sample_latent(self, n):
            calls.append("sample_latent")
            return torch.rand(n, 4)

        def real_images(self, batch):
            calls.append("real_images")
            return batch["pixels"].float() / 127.5 - 1

    watch = Watch()
    data = [{"pixels": torch.randint(256, (1, 8, 8), dtype=torch.uint8)} for _ in range(4)]
    fit(make(Mine), data=DataLoader(data, batch_size=4), callbacks=[watch])
    assert sorted(calls) == ["discriminator_loss", "generator_loss", "penalty", "real_images", "sample_latent"]
    assert watch.logged[0]["d_loss"] == pytest.approx(18, abs=0.5)  # logits are near zero at the start


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"loss": "hinge"}, "loss Hinge"),
        ({"penalty": "r1", "penalty_weight": 2}, "penalty r1: weight 2, every 1 steps"),
        ({"generator_every_steps": 5}, "generator_every_steps: 5"),
    ],
)
def test_workers_that_play_another_game_differ_in_a_line(settings, line):
    assert {*make(**settings).same_for_all} - {*make().same_for_all} == {line}


def test_a_subclass_may_compare_generated_with_real_logits():
    class Paired(DecentralizedGANModule):
        relative = True

        def generator_loss(self, fake_logits, real_logits):
            return (real_logits - fake_logits).mean()

    watch = Watch()
    fit(make(Paired), limit_val_batches=1, callbacks=[watch])
    for logged in watch.logged:
        assert logged["g_loss"] == pytest.approx(logged["d_real"] - logged["d_fake"], abs=1e-6)


# --- checkpoints -------------------------------------------------------------------------------------------------


def test_a_checkpoint_loads_with_the_networks_alone_and_keeps_the_settings(tmp_path):
    settings = {"loss": "hinge", "augment": ["color", "cutout"], "ema_decay": 0.9}
    settings["generator_every_steps"] = np.int64(2)
    gan = make(**settings, penalty=["r1", "r2"], optimizer="RMSprop", generator_lr=np.float64(1e-4))
    fit(gan, tmp_path, batches=3).save_checkpoint(tmp_path / "gan.ckpt")
    fresh = make()
    loaded = DecentralizedGANModule.load_from_checkpoint(
        tmp_path / "gan.ckpt", generator=fresh.generator, discriminator=fresh.discriminator, weights_only=True
    )
    assert dict(loaded.hparams) == dict(gan.hparams)
    assert loaded.hparams.augment == "color,cutout"
    assert loaded.hparams.penalty == ["r1", "r2"]
    assert type(loaded.configure_optimizers()[0]).__name__ == "RMSprop"
    assert (loaded.ema_decay, loaded.generator_every_steps, loaded.batches_seen) == (0.9, 2, 3)
    assert torch.equal(loaded.sample(3, seed=0), gan.sample(3, seed=0))
    assert torch.equal(pickle.loads(pickle.dumps(gan)).sample(2, seed=0), gan.sample(2, seed=0))


def test_objects_that_a_checkpoint_lacks_are_named_unless_they_are_given_again(tmp_path):
    objects, fresh = {"penalty": r2, "optimizer": torch.optim.SGD}, make()
    fit(make(loss="hinge", **objects), tmp_path, batches=1).save_checkpoint(tmp_path / "gan.ckpt")
    networks = {"generator": fresh.generator, "discriminator": fresh.discriminator}
    with pytest.warns(UserWarning, match="keeps no objects: give penalty and optimizer again"):
        DecentralizedGANModule.load_from_checkpoint(tmp_path / "gan.ckpt", **networks)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", message="a checkpoint keeps no objects")
        DecentralizedGANModule.load_from_checkpoint(tmp_path / "gan.ckpt", **networks, **objects)


class Faces(DecentralizedGANModule):
    """Makes its networks itself."""

    def __init__(self, width=2, **settings):
        networks = DCGANGenerator(latent_dim=4, width=width), DCGANDiscriminator(width=width)
        super().__init__(*networks, penalty="r1", **settings)
        self.save_hyperparameters()


def test_a_subclass_with_arguments_of_its_own_is_loaded_with_them(tmp_path):
    gan = Faces(width=3, loss="hinge", generator_every_steps=2)
    fit(gan, tmp_path).save_checkpoint(tmp_path / "gan.ckpt")
    loaded = Faces.load_from_checkpoint(tmp_path / "gan.ckpt")
    assert loaded.generator_every_steps == 2
    assert torch.equal(loaded.sample(3, seed=0), gan.sample(3, seed=0))


def test_new_data_in_another_range_is_refused_by_a_trained_gan():
    gan = make()
    fit(gan)
    with pytest.raises(ValueError, match=r"values in \[-1, 1\]"):
        fit(gan, data=DataLoader(TensorDataset(255 * torch.rand(8, 1, 8, 8)), batch_size=4))


def test_stopping_and_going_on_takes_the_same_turns_and_reaches_the_same_parameters(tmp_path):
    class Counted(DecentralizedGANModule):
        def sample_latent(self, n):  # latents that do not depend on where the random state was left
            return torch.randn(n, 4, generator=torch.Generator().manual_seed(self.batches_seen))

    settings = {"generator_every_steps": 3, "penalty": "r1", "penalty_every_steps": 2, "ema_decay": 0.9}
    straight, first, second, watch = (
        make(Counted, **settings),
        make(Counted, **settings),
        make(Counted, **settings),
        Watch(),
    )
    fit(straight, tmp_path, batches=4, max_epochs=2)
    fit(first, tmp_path, batches=4).save_checkpoint(tmp_path / "half.ckpt")
    fit(second, tmp_path, batches=4, max_epochs=2, callbacks=[watch], ckpt_path=tmp_path / "half.ckpt")
    assert watch.moved == ["d", "d", "deg", "d"]  # batches 4 to 7
    torch.testing.assert_close(straight.state_dict(), second.state_dict(), rtol=0, atol=0)


# --- what is refused ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"ema_decay": 1.0}, r"ema_decay must be a number in \[0, 1\), found 1.0"),
        ({"generator_every_steps": 0}, "generator_every_steps must be an integer >= 1, found 0"),
        ({"generator_every_steps": 2, "discriminator_every_steps": 3}, "must be 1, .*, found 2 and 3"),
        ({"penalty": "r1", "penalty_weight": -1.0}, r"penalty_weight must be a number in \[0, inf\), found -1.0"),
        ({"penalty": "r3"}, "penalty must be one of r1, r2, wgan_gp, dragan, or a callable .*, found 'r3'"),
        ({"loss": "hing"}, "loss must be one of non_saturating"),
        ({"schedule": "random"}, "schedule must be one of simultaneous, alternating, extragradient, found 'random'"),
        ({"optimizer": "adam"}, "optimizer must be a callable .* or torch.optim, .* found 'adam'"),
        ({"generator_clip_norm": 0}, r"generator_clip_norm must be a number in \(0, inf\), found 0"),
        ({"augment": "colour"}, "augment must be names of color, translation, .* found 'colour'"),
        ({"schedule": "extragradient"}, "found schedule='extragradient' with OptimisticAdam"),
        ({"optimizer": "ExtraAdam"}, "found schedule='simultaneous' with ExtraAdam"),
        ({"optimizer": functools.partial(torch.optim.Adam, lr=-1)}, "optimizer must not set lr"),
        ({"generator_lr": -1.0}, r"lr must be a number in \[0, inf\), found -1.0"),
    ],
    ids=lambda value: re.sub(" at 0x[0-9a-f]+", "", str(value)),
)
def test_a_bad_setting_is_named(settings, message):
    with pytest.raises(ValueError, match=message):
        make(**settings).configure_optimizers()


def test_optimizers_in_the_wrong_order_are_refused():
    class Swapped(DecentralizedGANModule):
        def configure_optimizers(self):
            return super().configure_optimizers()[::-1]

    with pytest.raises(ValueError, match="must return two optimizers, the discriminator's first"):
        fit(make(Swapped))


def test_networks_that_cannot_play_are_named():
    linear, discriminator = nn.Linear(4, 64), DCGANDiscriminator(width=2)
    with pytest.raises(TypeError, match="latent_dim must be an integer >= 1, found None"):
        DecentralizedGANModule(linear, discriminator)
    with pytest.raises(ValueError, match=r"must not share parameters, found 0.weight, 0.bias in both"):
        DecentralizedGANModule(linear, nn.Sequential(linear), latent_dim=4)
    with pytest.raises(ValueError, match="must have the same num_classes, found 3 and None"):
        DecentralizedGANModule(ConditionalGenerator(), discriminator)
    discriminator = nn.Sequential(nn.Flatten(), nn.Linear(64, 1))
    discriminator.num_classes = 1  # as torchvision's transformers have it
    DecentralizedGANModule(linear, discriminator, latent_dim=4)
    with pytest.raises(ValueError, match=r"cannot be compiled as a whole: make it with compile_networks=True"):
        fit(torch.compile(make(), backend="eager"))


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        ({"text": "a cat"}, "batch must be floating-point images .*, found dict"),
        (torch.zeros(2, 8, 8), r"found torch.float32 of shape \(2, 8, 8\)"),
        ((torch.zeros(2, 1, 8, 8, dtype=torch.uint8), None), r"\[-1, 1\], .*found torch.uint8 of shape"),
    ],
)
def test_a_batch_that_is_not_images_is_named(batch, message):
    with pytest.raises(TypeError, match=message):
        make().real_images(batch)


def test_images_and_labels_that_do_not_fit_are_named():
    with pytest.raises(ValueError, match=r"images must have values in \[-1, 1\], .* found 0 to 255: scale them"):
        fit(make(), data=DataLoader(torch.tensor([0.0, 255.0]).repeat(8, 1, 8, 4), batch_size=8))
    with pytest.warns(UserWarning, match="from 0.* a discriminator could tell the two apart by their range"):
        fit(make(), data=DataLoader(torch.rand(8, 1, 8, 8), batch_size=8))
    with pytest.raises(TypeError, match=r"batch must be \(images, labels\) .* found NoneType for labels"):
        fit(conditional(), data=DataLoader(torch.zeros(2, 1, 8, 8), batch_size=2))
    with pytest.raises(ValueError, match="labels must be from 0 to 2, found 0 to 3"):
        fit(conditional(), data=loader(2, torch.arange(8)))
    with pytest.raises(ValueError, match="labels must be 2 classes from 0 to 2, found 3"):
        conditional().sample(2, labels=3)
    with pytest.raises(ValueError, match="labels must be None: the generator has no classes"):
        make().sample(2, labels=1)
    with pytest.raises(ValueError, match="n must be an integer >= 1, found 0"):
        make().sample(0)


@pytest.mark.parametrize(
    ("make", "classes", "size", "message"),
    [
        (conditional, None, 8, "the networks have 3 classes, but the images of Labelled have no labels"),
        (conditional, 10, 8, "num_classes must be 10, the classes of Labelled, found 3"),
        (make, None, 16, "the generator's image_size must be 16, that of the images of Labelled, found 8"),
    ],
)
def test_data_of_other_classes_or_sizes_is_refused_before_anything_is_trained(make, classes, size, message):
    class Labelled(LightningDataModule):
        num_classes, image_size, channels = classes, size, 1

        def train_dataloader(self):
            return loader(1)

    with pytest.raises(ValueError, match=message):
        fit(make(), data=Labelled())


def test_data_without_a_single_batch_is_an_error_and_not_a_finished_run():
    data = DataLoader(TensorDataset(torch.rand(6, 1, 8, 8)), batch_size=8, drop_last=True)
    with pytest.raises(ValueError, match=r"must give each worker at least one batch, found none: .* needs 1 times"):
        fit(make(), data=data)
    fit(make(), data=data, limit_train_batches=0)  # as was asked


@pytest.mark.parametrize("is_the_users", [False, True])
def test_only_the_average_of_our_own_generator_measures_its_statistics(is_the_users):
    kind = type("Own", (DCGANGenerator,), {}) if is_the_users else DCGANGenerator
    gan, seen = DecentralizedGANModule(kind(width=4), DCGANDiscriminator(width=4)), []
    norm = gan.ema_generator.layers[2]
    norm.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].mean((0, 2, 3))))
    Trainer(accelerator="cpu", max_epochs=1, barebones=True).fit(gan, DataLoader(torch.rand(24, 1, 8, 8) * 2 - 1, 4))
    assert len(seen) == (0 if is_the_users else 2)
    if seen:
        torch.testing.assert_close(norm.running_mean, 0.2 * seen[0] + 0.8 * seen[1])
