"""Trains one case of the quality benchmark in one thread, with the package's exchange, codec and factor on rates."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from contextlib import closing

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_decgan.gossip.compression import auto
from lightning_decgan.gossip.compression.line import Size
from lightning_decgan.gossip.optimizers.lr_scale import LearningRateScale
from lightning_decgan.gossip.optimizers.momentum import Momentum
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.tensors.fragments import Blocks
from lightning_decgan.optim import OptimisticAdam
from lightning_decgan.utils.temporary import changed
from support import quality_tasks, site_tasks
from support.simulated_sites import Site, message
from support.site_tasks import LATENT, Weights

ALONE, DDP, GOSSIP = "one machine", "DDP", "gossip"
_MOST_PART = 0.5  # of the model in one message, as in real runs
_AVERAGE_EVERY = 5  # steps between two updates of a generator's moving average


class Transformer:
    """The task of `quality_tasks.py`. Its score is the loss of the last weights."""

    rates, batch_size, average_decay = quality_tasks.RATES, quality_tasks.BATCH_SIZE, 0.0
    optimizer, schedule = staticmethod(quality_tasks.make_optimizer), staticmethod(quality_tasks.schedule)

    def initial_weights(self) -> list[list[Tensor]]:
        """Return the weights of each network."""
        return [quality_tasks.initial_weights()]

    def gradients(self, networks: Sequence[Weights], workers: int, size: int) -> Iterable[Weights]:
        """Return each network's gradients on a new batch of each worker."""
        batches = quality_tasks.draw(workers * size).view(workers, size, -1)
        return [torch.autograd.grad(workers * quality_tasks.loss(networks[0], batches), networks[0])]

    def score(self, weights: Weights) -> float:
        """Score the last network."""
        return quality_tasks.score(tensor[0] for tensor in weights)


class DCGAN(site_tasks.DCGAN):
    """A DCGAN without classes, whose players take turns with Adam at a constant rate."""

    rates, batch_size = {"best": 2e-3, "usual": 2e-4}, 8

    def optimizer(self, parameters: Iterable[Tensor], rate: float) -> Optimizer:
        return torch.optim.Adam(parameters, rate, self.betas, fused=True)

    def schedule(self, step: int, steps: int) -> float:
        return 1.0

    def gradients(self, networks: Sequence[Weights], workers: int, size: int) -> Iterable[Weights]:
        for network, loss in zip(networks, self.losses(networks, *_draw_clothes(workers, size)), strict=True):
            yield torch.autograd.grad(workers * loss, network)


class OptimisticGAN(site_tasks.GAN):
    """The paper's method on two perceptrons: the loss of WGAN-GP, and simultaneous steps of optimistic Adam."""

    rates, batch_size = {"best": 2e-3, "usual": 2e-4}, 8
    schedule = DCGAN.schedule

    def optimizer(self, parameters: Iterable[Tensor], rate: float) -> Optimizer:
        return OptimisticAdam(parameters, rate, self.betas)

    def gradients(self, networks: Sequence[Weights], workers: int, size: int) -> Iterable[Weights]:
        critic, generator = networks
        real, _ = _draw_clothes(workers, size)
        fakes = self.generate(generator, torch.randn(workers, size, LATENT))
        pictures = torch.cat([real, fakes, real.lerp(fakes, torch.rand(workers, size, 1))], 1)
        values = self.discriminate(critic, pictures)
        _, fake_slopes, slopes_between = torch.autograd.grad(values.sum(), pictures, create_graph=True)[0].chunk(3, 1)
        real_values, fake_values, _ = values.chunk(3, 1)
        losses = fake_values - real_values + 10 * (slopes_between.norm(dim=2, keepdim=True) - 1).square()
        for_critic = torch.autograd.grad(losses.sum() / size, critic)
        return for_critic, torch.autograd.grad(fakes, generator, fake_slopes.detach() / -size)


TASKS = {"transformer": Transformer(), "DCGAN": DCGAN(), "optimistic GAN": OptimisticGAN()}


def _draw_clothes(workers: int, size: int) -> tuple[Tensor, Tensor]:
    pictures, labels = site_tasks.clothes(False, 8)
    chosen = torch.randint(len(labels), (workers, size))
    return pictures[chosen], labels[chosen]


def _views(rows: Tensor, like: Weights) -> list[Tensor]:
    parts = rows.split([*map(Tensor.numel, like)], 1)
    return [part.unflatten(1, each.shape).data for part, each in zip(parts, like, strict=True)]


def _step(optimizer: Optimizer, gradients: Weights, rate: float) -> None:
    (group,) = optimizer.param_groups
    group["lr"] = rate
    for parameter, row in zip(group["params"], torch.cat([each.flatten(1) for each in gradients], 1), strict=True):
        parameter.grad = row
    optimizer.step()


class Line:
    """Lets each worker send what a real run does at `bits` for each weight and step. A message takes a step.

    Encoding a tiny message costs more than training these models. So if `is_bundled`, the messages of several steps
    go as one, which holds up to half of the model. Each weight is still swapped as often, and as late.
    The `sharing` workers of one machine divide the `bits`, and swap whole models with each other.
    """

    def __init__(
        self,
        modules: nn.ModuleList,
        optimizers: Sequence[Optimizer],
        bits: float,
        is_bundled: bool = True,
        momentum: Momentum | None = None,
        sharing: int = 1,
    ) -> None:
        boxes = defaultdict(deque)
        self._sites = [
            Site(worker, len(modules), module, optimizers, boxes, momentum or Momentum())
            for worker, module in enumerate(modules)
        ]
        part, number_bits = message(bits / sharing)
        self._every, self._sharing = max(int(_MOST_PART / part), 1) if is_bundled and sharing == 1 else 1, sharing
        self.size = Size(round(self._every * part * Blocks(self._sites[0].vector).count), number_bits)

    def _choose(self, room_bytes: float, blocks: int, exact_bits: int) -> Size:
        return Size(blocks, exact_bits) if math.isinf(room_bytes) and self._sharing > 1 else self.size

    @torch.no_grad()
    def end_step(self, step: int) -> None:
        """Add the answers to the last step's messages, and send those that are due."""
        with changed(auto, choose=self._choose):
            for is_sending, sent_at in ((False, step - 1), (True, step)):
                if sent_at % self._every == 0:
                    for worker, site in enumerate(self._sites):
                        site.exchange(is_sending)
                        site.free_links_to(range(first := worker - worker % self._sharing, first + self._sharing))


def train(
    task: str,
    rate: float,
    form: str,
    workers: int,
    bits: float,
    steps: int,
    seed: int,
    lr_scale: float | None = None,
    is_bundled: bool = True,
    has_forecast: bool = True,
    devices: int = 1,
    is_grouped: bool = True,
) -> list[tuple[int, float]]:
    """Return pairs of a run's length in steps and the score of the workers' mean, the whole run's last.

    Each machine has `devices` of the workers. A group is one model with its members' batches, which is the package's
    arithmetic to 1e-10 (tests/core/test_groups.py). DDP is one model with all workers' batches.
    A GAN's rate is constant, so its run contains the shorter runs too.
    Its score at a length is the mean of its averaged generator's scores at 80, 90 and 100 % of that length.
    """
    torch.manual_seed(seed)
    script, members = TASKS[task], devices if is_grouped else 1
    models = workers // members if form == GOSSIP else 1
    initial = script.initial_weights()
    # To save time, the package sees each network as one flat parameter, and one optimizer steps all its copies.
    rows = [nn.utils.parameters_to_vector(tensors).repeat(models, 1) for tensors in initial]
    networks = [[*map(Tensor.requires_grad_, views)] for views in map(_views, rows, initial)]
    modules = nn.ModuleList(nn.ParameterList(network[model] for network in rows) for model in range(models))
    optimizers = [script.optimizer(copies, rate) for copies in zip(*modules, strict=True)]

    has_shorter_runs = script.average_decay and form == ALONE
    lengths = [steps * eighths // 8 for eighths in (1, 2, 4, 6, 8)] if has_shorter_runs else [steps]
    tenths = (8, 9, 10) if script.average_decay else (10,)
    scores = {length * tenth // 10: 0.0 for length in lengths for tenth in tenths}
    average = rows[-1][:1].clone()
    with closing(Optimizers(modules, optimizers.copy, LearningRateScale(lr_scale))) as hooks:
        momentum = hooks.momentum if has_forecast else None
        line = Line(modules, optimizers, bits, is_bundled, momentum, devices // members) if form == GOSSIP else None
        hooks.is_training, hooks.scale.workers = form == GOSSIP, models
        for step in range(1, steps + 1):
            hooks.scale.steps = step - 1
            gradients = script.gradients(networks, models, script.batch_size * workers // models)
            for optimizer, parts in zip(optimizers, gradients, strict=True):
                _step(optimizer, parts, rate * script.schedule(step - 1, steps))
            if line:
                line.end_step(step)
                hooks.momentum.end_batch()
            if step % _AVERAGE_EVERY == 0:
                average.lerp_(rows[-1].mean(0), 1 - script.average_decay**_AVERAGE_EVERY)
            if step in scores:
                scores[step] = script.score(_views(average, initial[-1]))
    return [(each, round(statistics.fmean(scores[each * tenth // 10] for tenth in tenths), 4)) for each in lengths]
