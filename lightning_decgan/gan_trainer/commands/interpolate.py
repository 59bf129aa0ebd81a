"""`decgan interpolate`: walks through the latent space of a run's generator.

A generator that has learned the data rather than a few images changes smoothly on the way.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from lightning_decgan.cli.arguments import announce_torch, integer
from lightning_decgan.gan_trainer.arguments import RunParser
from lightning_decgan.gan_trainer.runs.folder import run_folder
from lightning_decgan.utils.errors import UsageError

if TYPE_CHECKING:
    from torch import Tensor

MOST_FRAMES = 1000


def main(argv: Sequence[str]) -> int:
    """Runs `decgan interpolate`."""
    parser = RunParser(
        "interpolate",
        "Draw walks between latent points: as rows of images (.png), or as an animation that comes back to its start.",
    )
    parser.add_model()
    parser.add_argument("--walks", type=integer(1, 256), default=8, metavar="N", help="side by side (default: 8)")
    parser.add_argument(
        "--points", type=integer(2, 100), metavar="N", help="latent points of a walk (default: 2; of animations 5)"
    )
    parser.add_argument(
        "--steps", type=integer(1, 100), default=9, metavar="N", help="from a point to the next (default: 9)"
    )
    parser.add_argument(
        "--milliseconds",
        type=integer(10, 10_000),
        default=80,
        help="how long each frame is shown (default: 80)",
    )
    parser.add_drawing()
    parser.add_output("interpolation.png", ".png", ".gif", ".webp")
    arguments = parser.parse_args(argv)
    path = arguments.output or run_folder(arguments.run) / "interpolation.png"
    moves = path.suffix.lower() != ".png"
    points = arguments.points or (5 if moves else 2)
    if points * arguments.steps > MOST_FRAMES:
        raise UsageError(f"points * steps must be at most {MOST_FRAMES}, found {points * arguments.steps}")
    announce_torch("interpolate")
    import torch

    from lightning_decgan.callbacks.sample_grid import image_grid, save_png, to_pil
    from lightning_decgan.gan_trainer.drawing.pictures import save_animation
    from lightning_decgan.gan_trainer.drawn import check_picture_size, latents_of, truncated
    from lightning_decgan.gan_trainer.runs.trained import load_trained

    trained = load_trained(arguments.run, trust_targets=arguments.trust_targets)
    model, label = trained.model, trained.label(arguments.label)
    frame_count = points * arguments.steps if moves else (points - 1) * arguments.steps + 1
    check_picture_size(model, arguments.walks * frame_count, "--walks, --points or --steps")
    # Walk n begins at sample n of `decgan sample`, and is the same beside any number of others.
    anchors = torch.stack([latents_of(model, arguments.seed, point)[: arguments.walks] for point in range(points)])
    # A subclass may draw latents with more axes, and angles are those between whole latents.
    latents = walk(anchors.flatten(2), arguments.steps, closed=moves).unflatten(2, anchors.shape[2:])
    torch.manual_seed(arguments.seed)  # for a generator that draws noise of its own
    how: dict[str, Any] = {"labels": label, "ema": not arguments.no_ema}
    frames = [model.render(truncated(model, latent, arguments.truncation), **how) for latent in latents]
    if moves:
        columns = math.ceil(math.sqrt(arguments.walks))
        save_animation([to_pil(image_grid(frame, columns)) for frame in frames], path, arguments.milliseconds)
    else:
        save_png(image_grid(torch.stack(frames, 1).flatten(0, 1), len(frames)), path)
    print(path)
    return 0


def slerp(start: Tensor, end: Tensor, fraction: float) -> Tensor:
    r"""Spherical linear interpolation between latents.

    .. math:: \frac{\sin((1-f)\,\omega)}{\sin\omega}\, a + \frac{\sin(f\,\omega)}{\sin\omega}\, b,
        \qquad \cos\omega = \frac{\langle a, b\rangle}{|a||b|}

    Gaussian latents of many dimensions lie near a sphere; the straight line between two of them passes through lengths
    that the generator has hardly ever met.

    Args:
        start: (n, d), a.
        end: (n, d), b.
        fraction: f, from 0 (a) to 1 (b).

    Returns:
        (n, d). Where the two are parallel: on the straight line between them.

    Source: White 2016, "Sampling Generative Networks" (arXiv:1609.04468), section 2.1.

    Example:
        >>> import torch
        >>> a, b = torch.tensor([[1.0, 0.0]]), torch.tensor([[0.0, 1.0]])
        >>> [round(value, 3) for value in slerp(a, b, 0.5)[0].tolist()]
        [0.707, 0.707]
    """
    import torch

    a, b = start.double(), end.double()
    angle = torch.nn.functional.cosine_similarity(a, b, dim=-1).clamp(-1, 1).arccos().unsqueeze(-1)
    curved = (((1 - fraction) * angle).sin() * a + (fraction * angle).sin() * b) / angle.sin()
    return torch.where(angle.sin() < 1e-6, (1 - fraction) * a + fraction * b, curved).to(start.dtype)


def walk(points: Tensor, steps: int, *, closed: bool) -> Tensor:
    """Latents on the way from point to point.

    Args:
        points: (points, n, d): n walks side by side.
        steps: from a point to the next.
        closed: from the last point back to the first, which is not repeated; else the last point ends the walk.

    Returns:
        (frames, n, d); frames are `points * steps` of a closed walk, else `(points - 1) * steps + 1`.

    Example:
        >>> import torch
        >>> points = torch.randn(3, 2, 16)
        >>> walk(points, 4, closed=True).shape, walk(points, 4, closed=False).shape
        (torch.Size([12, 2, 16]), torch.Size([9, 2, 16]))
    """
    import torch

    pairs = zip(points, points.roll(-1, 0) if closed else points[1:], strict=False)
    frames = [slerp(start, end, step / steps) for start, end in pairs for step in range(steps)]
    return torch.stack(frames if closed else [*frames, points[-1]])
