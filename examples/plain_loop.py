"""A GAN in a hand-written loop that learns a ring of eight Gaussians. The lines with `node` make it decentralized.

decgan run --workers 2 examples/plain_loop.py
torchrun --nproc-per-node 2 examples/plain_loop.py
"""

import argparse
import math
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import softplus

from lightning_decgan import Node
from lightning_decgan.optim import OptimisticAdam


def network(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, outputs))


def real_points(count: int) -> torch.Tensor:
    angles = torch.randint(8, (count, 1)) * math.pi / 4
    return torch.cat([angles.cos(), angles.sin()], 1) + 0.05 * torch.randn(count, 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=4000)
    parser.add_argument("--checkpoint", type=Path, default=Path("plain_loop.pt"), help="where rank 0 saves")
    parser.add_argument("--resume", action="store_true", help="copy the checkpoint to every machine first")
    options = parser.parse_args()

    torch.manual_seed(0)  # the node derives another seed for each worker
    generator, discriminator = players = nn.ModuleList([network(8, 2), network(2, 1)])
    optimizers = [OptimisticAdam(player.parameters(), lr=1e-3, betas=(0.0, 0.99)) for player in players]
    with Node(players, optimizers) as node:  # at its end all workers have their mean
        if options.resume:
            node.load_state_dict(torch.load(options.checkpoint))
        reported = node.progress
        while node.progress < options.steps:
            fake = generator(torch.randn(64, 8))
            fooled = discriminator(fake)
            losses = softplus(-fooled).mean(), (softplus(fooled) + softplus(-discriminator(real_points(64)))).mean()
            players.zero_grad()
            for loss, player in zip(losses, players, strict=True):
                loss.backward(inputs=[*player.parameters()], retain_graph=True)
            for optimizer in optimizers:
                optimizer.step()
            node.step()
            if node.rank == 0 and node.progress >= reported + 200:
                reported, radius = node.progress, fake.norm(dim=1).mean()
                print(f"step {reported}, workers: {node.world_size}, radius {radius:.2f}", flush=True)
                torch.save(node.state_dict(), unfinished := options.checkpoint.with_suffix(".tmp"))
                unfinished.replace(options.checkpoint)
    if node.rank == 0:
        torch.save(generator.state_dict(), options.checkpoint.with_name("generator.pt"))


if __name__ == "__main__":
    main()
