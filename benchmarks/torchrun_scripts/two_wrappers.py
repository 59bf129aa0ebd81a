"""A GAN on scikit-learn's digits, with a DDP wrapper for each network. The arguments are seeds."""

import sys

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import softplus
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, NOISE, WIDTH = 40, 16, 64


def frechet_distance(one: torch.Tensor, other: torch.Tensor) -> float:
    """The distance between two Gaussians that are fitted to the pixels."""
    first, second = one.double().T.cov(), other.double().T.cov()
    shared = torch.linalg.eigvals(first @ second).real.clamp(min=0).sqrt().sum()
    return float((one.mean(0) - other.mean(0)).square().sum() + first.trace() + second.trace() - 2 * shared)


def network(inputs: int, outputs: int, *last: nn.Module) -> DistributedDataParallel:
    """A perceptron with one hidden layer."""
    layers = nn.Linear(inputs, WIDTH), nn.LeakyReLU(0.2), nn.Linear(WIDTH, outputs)
    return DistributedDataParallel(nn.Sequential(*layers, *last))


dist.init_process_group("gloo")
images = torch.tensor(load_digits().data, dtype=torch.float32) / 8 - 1
for seed in map(int, sys.argv[1:]):
    torch.manual_seed(100 * seed + dist.get_rank())
    generator, critic = network(NOISE, 64, nn.Tanh()), network(64, 1)
    optimizers = [torch.optim.Adam(each.parameters(), 0.003, (0.5, 0.99)) for each in (critic, generator)]
    schedules = [torch.optim.lr_scheduler.LinearLR(each, 1.0, 0.0, EPOCHS) for each in optimizers]
    sampler = DistributedSampler(images, seed=100 * seed)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for real in DataLoader(images, 32, sampler=sampler, drop_last=True):
            fake = generator(torch.randn(len(real), NOISE))
            on_real, on_fake = critic(torch.cat([real, fake.detach()])).chunk(2)
            optimizers[0].zero_grad()
            (softplus(-on_real) + softplus(on_fake)).mean().backward()
            optimizers[0].step()
            optimizers[1].zero_grad()
            with critic.no_sync():
                softplus(-critic(fake)).mean().backward()
            optimizers[1].step()
        for schedule in schedules:
            schedule.step()
    if dist.get_rank() == 0:
        print("score", frechet_distance(generator.module(torch.randn(10_000, NOISE)).detach(), images))
dist.destroy_process_group()
