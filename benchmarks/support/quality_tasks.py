"""The transformer of `learning.py` and `quality_rivals.py`. It needs only torch, so other libraries can train it.

It has one layer and 34,000 weights, and predicts the next letter of the English dictionary in Debian's dict-gcide.
"""

from __future__ import annotations

import gzip
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

LETTERS, CONTEXT, WIDTH, HEAD_WIDTH = 64, 8, 48, 16
STEPS, WARMUP_STEPS, BATCH_SIZE = 3000, 50, 6
RATES = {"best": 1.5e-3, "usual": 5e-4}
"""The learning rate that is best for one machine, and one that scripts often have."""


@cache
def pieces(is_held_back: bool = False) -> Tensor:
    """Return all runs of `CONTEXT + 1` letters in a quarter of the dictionary. Every tenth page is held back."""
    book = gzip.decompress(Path("/usr/share/dictd/gcide.dict.dz").read_bytes())
    pages = [book[start : start + 20_000] for start in range(0, len(book), 80_000)]
    chosen = (page for number, page in enumerate(pages) if (number % 10 == 0) == is_held_back)
    text = bytearray().join(b" ".join(page.upper().split()) for page in chosen)
    letters = torch.frombuffer(text, dtype=torch.uint8) - ord(" ")
    return letters.clamp(max=LETTERS - 1).unfold(0, CONTEXT + 1, 1)


def draw(size: int = BATCH_SIZE, generator: torch.Generator | None = None) -> Tensor:
    """Return a random batch for training, `(size, CONTEXT + 1)`."""
    return pieces()[torch.randint(len(pieces()), (size,), generator=generator)].long()


def initial_weights(width: int = WIDTH) -> list[Tensor]:
    """Return the embeddings of letters and of positions, the layer's four matrices, and the output's matrix."""
    layer = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    matrices = [nn.Linear(*shape).weight.detach().T.contiguous() for shape in [*layer, (width, LETTERS)]]
    return [torch.randn(LETTERS, width) / 20, torch.randn(CONTEXT, width) / 20, *matrices]


def loss(weights: Sequence[Tensor], batches: Tensor) -> Tensor:
    """Return the mean cross-entropy of each worker's model on its batch, `(workers, size, CONTEXT + 1)`."""

    def project(values: Tensor, matrix: Tensor) -> Tensor:
        return functional.layer_norm(values, [width]).bmm(matrix)

    letters, positions, attend, merge, widen, narrow, output = weights
    width = letters.shape[-1]
    rows = batches[..., :-1] + LETTERS * torch.arange(len(batches)).view(-1, 1, 1)
    stream = (functional.embedding(rows, letters.reshape(-1, width)) + positions.unsqueeze(1)).flatten(1, 2)
    query, key, value = (
        project(stream, attend).view(-1, CONTEXT, 3 * width // HEAD_WIDTH, HEAD_WIDTH).transpose(1, 2).chunk(3, 1)
    )
    heads = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
    stream = stream.baddbmm(heads.transpose(1, 2).reshape_as(stream), merge)
    stream = stream.baddbmm(project(stream, widen).relu_(), narrow)
    return functional.cross_entropy(project(stream, output).view(-1, LETTERS), batches[..., 1:].flatten())


def held_back() -> Tensor:
    """Return 8,000 runs of letters that no training sees."""
    text = pieces(is_held_back=True)
    return text[:: len(text) // 8000][:8000].long()


@torch.no_grad()
def score(weights: Iterable[Tensor]) -> float:
    """Return one model's loss on 64,000 letters that were held back. Lower is better."""
    batches, model = held_back().split(200), [tensor[None] for tensor in weights]
    return float(sum(loss(model, batch[None]) for batch in batches) / len(batches))


def make_optimizer(parameters: Iterable[Tensor], rate: float) -> torch.optim.Optimizer:
    """Return the script's optimizer."""
    return torch.optim.AdamW(parameters, rate, betas=(0.9, 0.99), weight_decay=0.05, fused=True)


def schedule(step: int, steps: int = STEPS) -> float:
    """Return the factor on the learning rate: it warms up, and falls to zero in the second half of the run."""
    return max(0.0, min(1.0, (step + 1) / WARMUP_STEPS, 2 * (1 - step / steps)))
