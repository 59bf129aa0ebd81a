"""Codebooks with the tensors' names of well-known libraries, and a tokenizer as people write it."""

from __future__ import annotations

import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn.functional import mse_loss, one_hot, relu
from torch.nn.utils.parametrizations import weight_norm
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

CODES = WIDTH = 8
CENTRES = 4 + 10 * torch.eye(WIDTH)


def points(count, generator=None):
    """Of eight tight clusters, 14 apart. The middle between two of them is 7 away from all data."""
    centres = CENTRES[torch.randint(CODES, (count,), generator=generator)]
    return centres + 0.1 * torch.randn(count, WIDTH, generator=generator)


def library(codes=CODES, **settings):
    from vector_quantize_pytorch import VectorQuantize

    return VectorQuantize(WIDTH, codes, **settings)


class AsParameters(nn.Module):
    """Keeps its state in frozen parameters, as taming-transformers does. A code that nobody uses becomes huge."""

    def __init__(self):
        super().__init__()
        start = torch.cat([CENTRES + 1, -CENTRES])
        self.weight, self.embed_avg = (nn.Parameter(start.clone(), requires_grad=False) for _ in range(2))
        self.cluster_size = nn.Parameter(torch.zeros(len(start)), requires_grad=False)

    def forward(self, vectors):
        chosen = one_hot(torch.cdist(vectors[0], self.weight).argmin(1), len(self.weight)).float()
        self.cluster_size.data.lerp_(chosen.sum(0), 0.2)
        self.embed_avg.data.lerp_(chosen.T @ vectors[0], 0.2)
        self.weight.data.copy_(self.embed_avg / (self.cluster_size[:, None] + 1e-5))


class AsBuffers(nn.Module):
    """Has EnCodec's names and starts from its first batch. It binds new tensors in each batch."""

    def __init__(self):
        super().__init__()
        self.register_buffer("inited", torch.zeros(1))
        self.register_buffer("cluster_size", torch.ones(CODES))
        self.register_buffer("embed", torch.zeros(CODES, WIDTH))
        self.register_buffer("embed_avg", torch.zeros(CODES, WIDTH))

    def forward(self, vectors):
        if not self.inited:
            self.embed = self.embed_avg = CENTRES[torch.randperm(CODES)]
            self.inited.fill_(1)
        chosen = one_hot(torch.cdist(vectors[0], self.embed).argmin(1), CODES).float()
        self.cluster_size = self.cluster_size.lerp(chosen.sum(0), 0.2)
        self.embed_avg = self.embed_avg.lerp(chosen.T @ vectors[0], 0.2)
        self.embed = self.embed_avg / self.cluster_size[:, None]


def state_of(layer):
    """Copies of the codes, counts and sums, a row for each code."""
    layer = getattr(layer, "_codebook", layer)
    codes = layer.embed if hasattr(layer, "embed") else layer.weight
    rows = layer.cluster_size.numel()
    return [each.detach().reshape(rows, -1).clone() for each in (codes, layer.cluster_size, layer.embed_avg)]


class Tokenizer(LightningModule):
    """With `weight_norm`, a frozen perceptual network, an averaged copy, and a discriminator that starts late."""

    def __init__(self, codes=CODES, discriminator_from=10):
        super().__init__()
        self.automatic_optimization, self.discriminator_from = False, discriminator_from
        encoder, decoder, self.discriminator = (weight_norm(nn.Linear(WIDTH, size)) for size in (WIDTH, WIDTH, 1))
        quantizer = library(codes, kmeans_init=True, dead_code_threshold_ratio=0.2)
        self.generator = nn.ModuleList([encoder, quantizer, decoder])
        self.averaged = AveragedModel(self.generator, multi_avg_fn=get_ema_multi_avg_fn(0.8)).requires_grad_(False)
        self.perceptual = nn.Linear(WIDTH, 32).requires_grad_(False)
        self.errors = []

    def training_step(self, real, batch_idx):
        (encoder, quantizer, decoder), (own, other) = self.generator, self.optimizers()
        quantized, _, commitment = quantizer(encoder(real[None]))
        drawn, is_adversarial = decoder(quantized[0]), self.global_step >= self.discriminator_from
        error = mse_loss(self.perceptual(drawn), self.perceptual(real))
        fooled = self.discriminator(drawn).mean() if is_adversarial else 0
        own.zero_grad()
        self.manual_backward(error + commitment.sum() - 0.01 * fooled)
        own.step()
        if is_adversarial:
            other.zero_grad()
            hinge = relu(1 - self.discriminator(real)) + relu(1 + self.discriminator(drawn.detach()))
            self.manual_backward(hinge.mean())
            other.step()
        self.errors.append(error.item())

    def on_train_batch_end(self, *_):
        self.averaged.update_parameters(self.generator)

    def on_train_epoch_end(self):  # with `evaluate="fast"` it sees this worker's own model
        self.own = {name: value.clone() for name, value in self.state_dict().items()}

    def configure_optimizers(self):
        return [torch.optim.Adam(player.parameters(), 0.02) for player in (self.generator, self.discriminator)]

    def train_dataloader(self):
        return DataLoader((points(2560, torch.Generator().manual_seed(0)) - 5) / 4, 32, shuffle=True)
