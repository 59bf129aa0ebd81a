"""What does the GAN of `support/clothes_gan.py` learn without labels, if each of four sites has its own classes?

    python benchmarks/real_gan_sites.py

Fashion-MNIST is cut into four parts, either sorted by class or mixed. `support/simulated_sites.py` plays the sites with
the package's defaults for own data, on a link of 0.15 bit for each weight and step. All images have the same label.
The score is that GAN's, for the mean of the sites' averaged generators.
"""

from __future__ import annotations

import copy

import torch
from support.clothes_gan import LATENT, Clothes, Discriminator, Generator
from support.harness import Result, make_parser, markdown_table, measure_all, write_report
from support.homes import BATCH_SIZE, BITS
from support.simulated_sites import gossiping
from support.site_tasks import clothes
from torch import Tensor, nn
from torch.optim.swa_utils import update_bn

from lightning_decgan.gan.ema import averaged_copy, update_average
from lightning_decgan.gan.module import DEFAULT_OPTIMIZER
from lightning_decgan.malloc import keep_freed_memory

MACHINES, RATE, AVERAGE_DECAY, SCORES = 4, 1.5e-3, 0.995, 4


class Unlabelled(Generator):
    """The generator with a single class."""

    def forward(self, latents: Tensor, labels: Tensor | None = None) -> Tensor:
        return super().forward(latents, torch.zeros(len(latents), dtype=torch.long))


def take_gradients(players: nn.ModuleList, real: Tensor) -> None:
    """Give both players the gradients of their hinge losses."""
    discriminator, generator = players
    labels = torch.zeros(len(real), dtype=torch.long)
    players.zero_grad()
    with nn.utils.parametrize.cached():
        real_logits = discriminator(real, labels)
        fake_logits = discriminator(generator(torch.randn(len(real), LATENT)), labels)
    hinge = (1 - real_logits).relu().mean() + (1 + fake_logits).relu().mean()
    hinge.backward(inputs=[*discriminator.parameters()], retain_graph=True)
    fake_logits.mean().neg().backward(inputs=[*generator.parameters()])


def measure(case: Result) -> Result:
    """Return the `scores`, the last one with `fresh` BatchNorm statistics, and the last `damping` of the rates."""
    torch.set_flush_denormal(True)
    torch.manual_seed(case["seed"])
    images, _ = clothes(size=28)
    if case["data"] == "mixed":
        images = images[torch.randperm(len(images))]
    parts = images.view(MACHINES, -1, 1, 28, 28)
    first = nn.ModuleList([Discriminator(), Unlabelled()])
    sites = [copy.deepcopy(first) for _ in parts]
    optimizers = [[DEFAULT_OPTIMIZER(player.parameters(), lr=RATE) for player in players] for players in sites]
    average, scores = averaged_copy(first[1]), []
    with gossiping(sites, optimizers, BITS, is_corrected=True) as gossip:
        for step in range(1, case["steps"] + 1):
            for players, own, part in zip(sites, optimizers, parts, strict=True):
                take_gradients(players, part[torch.randint(len(part), (BATCH_SIZE,))])
                for optimizer in own:
                    optimizer.step()
            damping = gossip()
            update_average(average, sites[step % MACHINES][1], min(AVERAGE_DECAY, step / (step + 9)))  # in turns
            if step % (case["steps"] // SCORES) == 0:
                scores.append(Clothes().score(average))
    update_bn(torch.randn(10, 100, LATENT), average)
    return {"scores": scores, "fresh": Clothes().score(average), "damping": damping}


def table(results: list[Result]) -> str:
    """Return a row for each run."""
    rows = [
        [run["data"], str(run["seed"]), ", ".join(f"{each:.1f}" for each in run["scores"]),
         f"{run['fresh']:.1f}", f"{run['damping']:.2f}"]
        for run in results
    ]  # fmt: skip
    return markdown_table(["data", "seed", "after each quarter", "with fresh statistics", "damping"], rows)


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__, "real_gan_sites")
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    keep_freed_memory()
    cases = [
        {"data": data, "steps": options.steps, "seed": seed}
        for seed in range(options.seeds)
        for data in ("sorted", "mixed")
    ]
    write_report(table(measure_all(cases, measure, options)), options)


if __name__ == "__main__":
    main()
