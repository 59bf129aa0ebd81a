"""Tiny trainings on Fashion-MNIST at 8 x 8 pixels, for runs that are long enough to level off.

The networks are functions of weights whose first dimension is the site, so one call computes all sites' gradients.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from functools import cache

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils.data import DataLoader

from lightning_decgan.data import FashionMNISTDataModule

Weights = Sequence[Tensor]
LATENT, SITES = 16, 4


@cache
def clothes(is_test: bool = False, size: int = 8) -> tuple[Tensor, Tensor]:
    """Return the flat pictures and their labels, sorted by class."""
    data = FashionMNISTDataModule()
    batches = DataLoader(data.load_test() if is_test else data.load(), 5000, generator=torch.Generator())
    small = [(functional.adaptive_avg_pool2d(pictures, size).flatten(1), labels) for pictures, labels in batches]
    pictures, labels = map(torch.cat, zip(*small, strict=True))
    order = labels.argsort(stable=True)
    return pictures[order], labels[order]


def dense_weights(*widths: int) -> list[Tensor]:
    """Return the initial weights and biases of a perceptron."""
    layers = (torch.nn.Linear(*pair) for pair in itertools.pairwise(widths))
    return [tensor.detach().contiguous() for layer in layers for tensor in (layer.weight.T, layer.bias[None])]


def dense(weights: Weights, values: Tensor) -> Tensor:
    """Apply each site's perceptron to its values, `(sites, batch, features)`."""
    for layer, (weight, bias) in enumerate(zip(weights[::2], weights[1::2], strict=True)):
        values = bias.baddbmm(functional.leaky_relu(values, 0.2) if layer else values, weight)
    return values


class Classifier:
    """A perceptron whose learning rate falls to zero. Its score is the accuracy in percent."""

    batch_size, rate, betas, steps, average_decay = 32, 2e-3, (0.9, 0.999), 6000, 0.0

    def data(self) -> tuple[Tensor, Tensor]:
        """Return the training pictures and their labels, sorted by class."""
        return clothes(False, 8)

    def initial_weights(self) -> list[list[Tensor]]:
        """Return the weights of each network."""
        return [dense_weights(64, 64, 64, 10)]

    def rate_at(self, step: int) -> float:
        """Return the learning rate of a step."""
        return self.rate * min(1, (step + 1) / 50, 2 * (1 - step / self.steps))

    def losses(self, networks: Sequence[Weights], pictures: Tensor, labels: Tensor) -> Iterator[Tensor]:
        """Yield each network's loss, as a mean over the sites. Its optimizer steps before the next is computed."""
        yield functional.cross_entropy(dense(networks[0], pictures).flatten(0, 1), labels.flatten())

    def score(self, weights: Weights) -> float:
        """Score the last network on the test pictures."""
        pictures, labels = clothes(is_test=True)
        return 100 * float((dense(weights, pictures[None])[0].argmax(1) == labels).float().mean())


@cache
def _feature_weights(size: int) -> Weights:
    pictures, labels = clothes(False, size)
    with torch.random.fork_rng(), torch.enable_grad():
        torch.manual_seed(0)
        weights = [tensor[None].requires_grad_() for tensor in dense_weights(size**2, 64, 64, 10)]
        optimizer = torch.optim.Adam(weights, 3e-3, fused=True)
        for chosen in torch.randint(len(labels), (1000, 1, 64)):
            optimizer.zero_grad()
            next(Classifier().losses([weights], pictures[chosen], labels[chosen])).backward()
            optimizer.step()
    return [tensor.detach() for tensor in weights[:4]]


def frechet_distance(*both: Tensor) -> float:
    """Return the Frechet distance between two sets of flat pictures, on the features of a classifier of clothes."""
    if not all(pictures.isfinite().all() for pictures in both):  # `eigvals` would crash
        return math.inf
    weights = _feature_weights(round(both[0].shape[1] ** 0.5))
    one, other = (dense(weights, pictures[None])[0].relu().double().T for pictures in both)
    shared = torch.linalg.eigvals(one.cov() @ other.cov()).sqrt().real.sum()
    return float(one.mean(1).dist(other.mean(1)) ** 2 + one.var(1).sum() + other.var(1).sum() - 2 * shared)


class GAN(Classifier):
    """Two perceptrons that take turns at a constant rate. The score is the averaged generator's Frechet distance."""

    batch_size, rate, betas, steps, average_decay = 16, 1e-3, (0.5, 0.999), 6000, 0.995

    def initial_weights(self) -> list[list[Tensor]]:
        return [dense_weights(64, 64, 32, 1), dense_weights(LATENT, 48, 64)]

    def rate_at(self, step: int) -> float:
        return self.rate

    def generate(self, weights: Weights, latents: Tensor) -> Tensor:
        """Return flat pictures for each site's latents."""
        return dense(weights, latents).tanh()

    def discriminate(self, weights: Weights, pictures: Tensor) -> Tensor:
        """Return the logits of each site's pictures."""
        return dense(weights, pictures)

    def losses(self, networks: Sequence[Weights], pictures: Tensor, labels: Tensor) -> Iterator[Tensor]:
        discriminator, generator = networks
        fakes = self.generate(generator, torch.randn(*labels.shape, LATENT))
        real, fake = self.discriminate(discriminator, torch.cat([pictures, fakes.detach()], 1)).chunk(2, 1)
        yield (functional.softplus(-real) + functional.softplus(fake)).mean()
        yield functional.softplus(-self.discriminate([each.detach() for each in discriminator], fakes)).mean()

    def score(self, weights: Weights) -> float:
        latents = torch.randn(1, 5000, LATENT, generator=torch.Generator().manual_seed(0))
        return frechet_distance(self.generate(weights, latents)[0], clothes(is_test=True)[0])


class DCGAN(GAN):
    """The same with strided convolutions, and batch normalization in the generator.

    Its convolutions are computed as products with matrices, which is faster for pictures this small.
    """

    def initial_weights(self) -> list[list[Tensor]]:
        kernels = [(16, 1, 4, 4), (16, 16, 4, 4)]
        networks = [*kernels, (64, 1)], [(LATENT, 64), *reversed(kernels)]
        return [[torch.randn(shape) / 20 for shape in shapes] for shapes in networks]

    def generate(self, weights: Weights, latents: Tensor) -> Tensor:
        maps = latents.bmm(weights[0])
        for kernels, side in zip(weights[1:], (4, 8), strict=True):
            channels = maps.transpose(0, 1).reshape(maps.shape[1], -1, side**2 // 4)
            channels = functional.batch_norm(channels, None, None, training=True).relu_()
            maps = channels.view(len(channels), len(maps), -1).transpose(0, 1).bmm(_as_matrix(kernels, side))
        return maps.tanh()

    def discriminate(self, weights: Weights, pictures: Tensor) -> Tensor:
        for kernels, side in zip(weights[:2], (8, 4), strict=True):
            pictures = functional.leaky_relu(pictures.bmm(_as_matrix(kernels, side).mT), 0.2)
        return pictures.bmm(weights[2])


@cache
def _taps(side: int) -> Tensor:
    """Return a one where a kernel's tap joins an output pixel to an input pixel, `(16, outputs * inputs)`."""
    pixels = torch.eye(side**2).view(-1, 1, side, side)
    return functional.unfold(pixels, 4, stride=2, padding=1).permute(1, 2, 0).flatten(1)


def _as_matrix(kernels: Tensor, side: int) -> Tensor:
    """Return each worker's strided convolution of maps with this side, `(workers, outputs, inputs)`."""
    workers, outputs, inputs = kernels.shape[:3]
    entries = kernels.reshape(-1, 16).mm(_taps(side)).view(workers, outputs, inputs, -1, side**2)
    return entries.transpose(2, 3).reshape(workers, -1, inputs * side**2)


TASKS = {"GAN": GAN(), "DCGAN": DCGAN(), "classifier": Classifier()}
