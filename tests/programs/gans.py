"""Whole models, most of them GANs, from their first batch to their predictions."""

import random
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tests.programs.catalogue import Setting, pl, program
from tests.programs.common import Classifier, gossips_once_a_batch, images, trainer


def conv(channels: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels, 8, 3, padding=1), nn.LeakyReLU(0.2), nn.Conv2d(8, 1, 3, padding=1))


class CycleGAN(pl.LightningModule):
    """Four networks, two optimizers, and a pool of earlier images for the discriminators."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.to_b, self.to_a, self.judge_a, self.judge_b = conv(), conv(), conv(), conv()
        self.pool: list[Tensor] = []

    def from_pool(self, fake: Tensor) -> Tensor:
        self.pool = [*self.pool, fake.detach()][-10:]
        return random.choice(self.pool)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        a, b = batch
        generators, judges = self.optimizers()
        self.toggle_optimizer(generators)
        fake_b, fake_a = self.to_b(a), self.to_a(b)
        cycle = (self.to_a(fake_b) - a).abs().mean() + (self.to_b(fake_a) - b).abs().mean()
        fooled = (self.judge_a(fake_a) - 1).square().mean() + (self.judge_b(fake_b) - 1).square().mean()
        generators.zero_grad()
        self.manual_backward(fooled + 10 * cycle)
        generators.step()
        self.untoggle_optimizer(generators)
        self.toggle_optimizer(judges)
        loss = (self.judge_a(a) - 1).square().mean() + self.judge_a(self.from_pool(fake_a)).square().mean()
        loss = loss + (self.judge_b(b) - 1).square().mean() + self.judge_b(fake_b.detach()).square().mean()
        judges.zero_grad()
        self.manual_backward(loss)
        judges.step()
        self.untoggle_optimizer(judges)
        self.log_dict({"g_loss": fooled, "d_loss": loss}, prog_bar=True)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("cycle", (self.to_a(self.to_b(batch[0])) - batch[0]).abs().mean(), sync_dist=True)

    test_step = validation_step

    def predict_step(self, batch: Any, batch_idx: int) -> Tensor:
        return self.to_b(batch[0])

    def configure_optimizers(self) -> Any:
        generators, judges = [*self.to_b.parameters(), *self.to_a.parameters()], [self.judge_a, self.judge_b]
        return (
            torch.optim.Adam(generators, 2e-4, betas=(0.5, 0.999)),
            torch.optim.Adam(nn.ModuleList(judges).parameters(), 2e-4, betas=(0.5, 0.999)),
        )


class Quantized(CycleGAN):
    """An autoencoder with a codebook, whose discriminator begins late and is weighted by the last layer's gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.to_a = self.judge_b = nn.Identity()
        self.codes = nn.Embedding(16, 1)

    def reconstruct(self, pictures: Tensor) -> tuple[Tensor, Tensor]:
        latent = self.to_b[:1](pictures).mean(1, keepdim=True)
        nearest = self.codes((latent.unsqueeze(-1) - self.codes.weight[:, 0]).square().argmin(-1)).squeeze(-1)
        return self.to_b[1:]((latent + (nearest - latent).detach()).expand(-1, 8, -1, -1)), (
            nearest - latent.detach()
        ).square().mean()

    def training_step(self, batch: Any, batch_idx: int) -> None:
        autoencoder, judge = self.optimizers()
        self.toggle_optimizer(autoencoder)
        found, commitment = self.reconstruct(batch[0])
        error, fooled = (found - batch[0]).abs().mean(), -self.judge_a(found).mean()
        last = self.to_b[-1].weight
        ratio = torch.autograd.grad(error, last, retain_graph=True)[0].norm() / (
            torch.autograd.grad(fooled, last, retain_graph=True)[0].norm() + 1e-4
        )
        begins = float(self.global_step >= 6)
        autoencoder.zero_grad()
        self.manual_backward(error + commitment + begins * ratio.clamp(0, 1e4).detach() * fooled)
        autoencoder.step()
        self.untoggle_optimizer(autoencoder)
        self.toggle_optimizer(judge)
        loss = (
            functional.relu(1 - self.judge_a(batch[0])).mean()
            + functional.relu(1 + self.judge_a(found.detach())).mean()
        )
        judge.zero_grad()
        self.manual_backward(begins * loss)
        judge.step()
        self.untoggle_optimizer(judge)

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("cycle", (self.reconstruct(batch[0])[0] - batch[0]).abs().mean(), sync_dist=True)

    test_step = validation_step

    def predict_step(self, batch: Any, batch_idx: int) -> Tensor:
        return self.reconstruct(batch[0])[0]

    def configure_optimizers(self) -> Any:
        own = [*self.to_b.parameters(), *self.codes.parameters()]
        return [torch.optim.Adam(own, 1e-3), torch.optim.Adam(self.judge_a.parameters(), 1e-3)], []


class PortedDCGAN(CycleGAN):
    """From a Lightning that called `training_step` once for each optimizer."""

    def training_step(self, batch: Any, batch_idx: int) -> None:
        for optimizer_idx, optimizer in enumerate(self.optimizers()):
            self.toggle_optimizer(optimizer)
            loss = self.old_training_step(batch, batch_idx, optimizer_idx)
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def old_training_step(self, batch: Any, batch_idx: int, optimizer_idx: int) -> Tensor:
        fake = self.to_b(torch.randn_like(batch[0]))
        if optimizer_idx == 0:
            return functional.softplus(-self.judge_a(fake)).mean()
        return (
            functional.softplus(-self.judge_a(batch[0])).mean()
            + functional.softplus(self.judge_a(fake.detach())).mean()
        )

    def configure_optimizers(self) -> Any:
        return [torch.optim.Adam(network.parameters(), 2e-4) for network in (self.to_b, self.judge_a)]


def whole_life(module: type, folder: Path) -> None:
    """Fit, validate, checkpoint, resume, test, predict."""
    path = folder / f"{module.__name__}.ckpt"
    first = trainer()
    first.fit(module(), images(), images(16))
    assert first.callback_metrics, "nothing was logged"
    first.save_checkpoint(path)
    second, model = trainer(max_epochs=2), module()
    second.fit(model, images(), images(16), ckpt_path=path)
    assert second.global_step == 2 * first.global_step
    (found,) = second.validate(model, images(16), verbose=False)
    (again,) = second.test(model, images(16), ckpt_path=path, weights_only=True, verbose=False)
    assert all(value == value for value in [*found.values(), *again.values()])
    assert len(second.predict(model, images(16))) == 2
    module.load_from_checkpoint(path, weights_only=True)


@program(Setting.SCRIPT)
def classifier(folder: Path) -> None:
    whole_life(Classifier, folder)


@program(Setting.SCRIPT)
def cyclegan_with_four_networks_and_a_pool(folder: Path) -> None:
    whole_life(CycleGAN, folder)


@program(Setting.SCRIPT)
def autoencoder_with_codes_and_a_late_discriminator(folder: Path) -> None:
    whole_life(Quantized, folder)


@program(Setting.SCRIPT)
def dcgan_ported_from_optimizer_idx(folder: Path) -> None:
    whole_life(PortedDCGAN, folder)


@program(Setting.ROUNDS)
def critic_steps_three_times_and_moving_average_and_buffers_stay_local(folder):
    from tests.distributed.models import UsersGAN

    # A Wasserstein critic's last bias cancels out of its loss; the EMA copy is in no optimizer.
    first, second = gossips_once_a_batch(
        lambda: UsersGAN(n_critic=3), 4 * (4 * 24 + 24 + 2 * 24 + 24 * 16 + 16 + 16 * 24 + 24 + 24 + 1), swaps=16,
        still="discriminator.2.bias", limit_train_batches=16, limit_val_batches=0,
    )  # fmt: skip
    assert not any(name.startswith("ema.") for name in first["gossiped"])
    assert not torch.equal(first["buffers"]["generator.1.running_mean"], second["buffers"]["generator.1.running_mean"])
    # Its input, the generator, agrees after every batch; what the copy averages was taken before the gossip.
    assert not torch.equal(first["parameters"]["ema.0.weight"], second["parameters"]["ema.0.weight"])
