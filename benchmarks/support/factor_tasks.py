"""The trainings of `factor.py`. Each has one Adam with its usual momentum, and a score for which lower is better.

A loss takes the weights of all workers, stacked along a first dimension, and draws a batch for each of them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from support import quality_tasks
from support.site_tasks import clothes, dense, dense_weights

Weights = Sequence[Tensor]
_CENTRE = torch.tensor([1.0, -1.0, 0.5, 2.0])


class Task(NamedTuple):
    """A training.

    Attributes:
        start: returns one worker's initial weights.
        loss: takes all workers' weights and the size of a batch, and returns their mean loss.
        score: takes one model's weights.
        batch_size: of one machine.
        rates: the learning rates among which one machine chooses.
        bits: what the line carries for each weight and step.
        is_game: a game has a constant rate, and its score is a mean over the last third of the run.
    """

    start: Callable[[], Weights]
    loss: Callable[[Weights, int], Tensor]
    score: Callable[[Weights], float]
    batch_size: int
    rates: Sequence[float]
    bits: float = 0.15
    is_game: bool = False


def _reverse_gradient(values: Tensor) -> Tensor:
    return 2 * values.detach() - values


def _letters_loss(weights: Weights, size: int) -> Tensor:
    workers = len(weights[0])
    return quality_tasks.loss(weights, quality_tasks.draw(workers * size).view(workers, size, -1))


def _draw_clothes(classes: range, workers: int, size: int) -> tuple[Tensor, Tensor]:
    pictures, labels = clothes()
    per_class = len(pictures) // 10
    chosen = torch.randint(classes.start * per_class, classes.stop * per_class, (workers, size))
    return pictures[chosen], labels[chosen]


def _clothes_loss(classes: range, weights: Weights, size: int) -> Tensor:
    pictures, labels = _draw_clothes(classes, len(weights[0]), size)
    return functional.cross_entropy(dense(weights, pictures).flatten(0, 1), labels.flatten())


@cache
def _pretrained() -> Weights:
    """Return a perceptron that has learned five of the ten classes."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        weights = [tensor[None].requires_grad_() for tensor in dense_weights(64, 64, 64, 10)]
        optimizer = torch.optim.Adam(weights, 3e-3)
        for _ in range(600):
            optimizer.zero_grad()
            _clothes_loss(range(5), weights, 128).backward()
            optimizer.step()
    return [tensor.detach()[0] for tensor in weights]


def _with_new_head() -> Weights:
    return [*_pretrained()[:-2], *dense_weights(64, 10)]


def _test_loss(weights: Weights) -> float:
    pictures, labels = clothes(is_test=True)
    return float(functional.cross_entropy(dense([each[None] for each in weights], pictures[None])[0], labels))


def _shift_loss(weights: Weights, size: int) -> Tensor:
    """A generator shifts noise onto the data, and a linear critic with a penalty tells the two apart."""
    shift, critic = weights
    real, noise = 0.5 * torch.randn(2, len(shift), size, len(_CENTRE))
    judged_real, judged_fake = (real + _CENTRE) @ critic, _reverse_gradient(noise + shift) @ critic
    penalty = 0.1 * critic.square().sum() / len(shift)
    return functional.softplus(-judged_real).mean() + functional.softplus(judged_fake).mean() + penalty


def _faded(pictures: Tensor) -> Tensor:
    return 0.5 * pictures + 0.4


def _domains_loss(weights: Weights, size: int) -> Tensor:
    """Domain-adversarial training: the features of labelled pictures and of faded ones should not be told apart."""
    pictures, labels = _draw_clothes(range(10), len(weights[0]), 2 * size)
    features = dense(weights[:2], torch.cat([pictures[:, :size], _faded(pictures[:, size:])], 1)).tanh()
    classes = dense(weights[2:4], features[:, :size])
    judged_plain, judged_faded = dense(weights[4:], _reverse_gradient(features)).chunk(2, 1)
    of_critic = functional.softplus(-judged_plain).mean() + functional.softplus(judged_faded).mean()
    return functional.cross_entropy(classes.flatten(0, 1), labels[:, :size].flatten()) + of_critic


def _faded_error(weights: Weights) -> float:
    pictures, labels = (each[::4] for each in clothes(is_test=True))
    model = [each[None] for each in weights]
    classes = dense(model[2:4], dense(model[:2], _faded(pictures)[None]).tanh())[0]
    return 100 * float((classes.argmax(1) != labels).float().mean())


TASKS = {
    "language model (loss)": Task(
        partial(quality_tasks.initial_weights, 32), _letters_loss, quality_tasks.score, 6, (2e-3, 4e-3, 8e-3)
    ),
    "fine-tuning (loss)": Task(_with_new_head, partial(_clothes_loss, range(10)), _test_loss, 16, (4e-3, 8e-3, 16e-3)),
    "game of a shift (distance)": Task(
        lambda: [torch.zeros(1, 4), torch.zeros(4, 1)],
        _shift_loss,
        lambda weights: float((weights[0] - _CENTRE).norm()),
        32,
        (2.5e-3, 5e-3, 1e-2, 2e-2),
        bits=1000,  # eight weights cannot be sent in parts
        is_game=True,
    ),
    "game of two domains (error in %)": Task(
        lambda: [*dense_weights(64, 48), *dense_weights(48, 10), *dense_weights(48, 16, 1)],
        _domains_loss,
        _faded_error,
        16,
        (5e-4, 1e-3, 2e-3, 4e-3),
        is_game=True,
    ),
}
