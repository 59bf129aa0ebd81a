"""A GAN in Lightning Fabric that learns a ring of eight Gaussians. Only the strategy's name makes it decentralized.

python examples/fabric_gan.py --devices 2
torchrun --nproc-per-node 2 examples/fabric_gan.py --devices 2
decgan run --workers 2 examples/fabric_gan.py
"""

import argparse
import math
from pathlib import Path

import torch
from lightning.fabric import Fabric
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader


def player(fabric: Fabric, inputs: int, outputs: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    network = nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, outputs))
    return fabric.setup(network, torch.optim.Adam(network.parameters(), lr=1e-3, betas=(0.0, 0.99)))


def ring(count: int) -> torch.Tensor:
    angles = torch.randint(8, (count, 1)) * math.pi / 4
    return torch.cat([angles.cos(), angles.sin()], 1) + 0.05 * torch.randn(count, 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", default="auto")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--checkpoint", type=Path, default=Path("fabric_gan.pt"), help="is resumed if it exists")
    options = parser.parse_args()

    fabric = Fabric(strategy="decentralized_gossip", devices=options.devices)  # it was "ddp"
    fabric.launch()
    fabric.seed_everything(0)
    loader = fabric.setup_dataloaders(DataLoader(ring(8192), batch_size=64, shuffle=True))
    generator, generator_optimizer = player(fabric, 8, 2)
    discriminator, discriminator_optimizer = player(fabric, 2, 1)
    state = {"generator": generator, "generator_optimizer": generator_optimizer, "epoch": 0}
    state |= {"discriminator": discriminator, "discriminator_optimizer": discriminator_optimizer}
    if options.checkpoint.exists():
        fabric.load(options.checkpoint, state)

    torch.manual_seed(1000 * state["epoch"] + fabric.global_rank)  # each worker draws its own latents
    while state["epoch"] < options.epochs:
        for real in loader:
            fake = generator(torch.randn(len(real), 8, device=fabric.device))
            discriminator_optimizer.zero_grad()
            fabric.backward((softplus(discriminator(fake.detach())) + softplus(-discriminator(real))).mean())
            discriminator_optimizer.step()
            generator_optimizer.zero_grad()
            fabric.backward(softplus(-discriminator(fake)).mean())
            generator_optimizer.step()  # both have stepped: the workers gossip
        state["epoch"] += 1
        radius = fabric.all_gather(fake.norm(dim=1).mean()).mean()
        fabric.print(f"epoch {state['epoch']}, workers: {fabric.world_size}, radius {radius:.2f}", flush=True)
        fabric.save(options.checkpoint, state)  # the mean of all workers


if __name__ == "__main__":
    main()
