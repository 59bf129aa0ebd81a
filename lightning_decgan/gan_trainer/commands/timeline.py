"""`decgan timeline`: the sample grids of a run, one after another, as an animation."""

from __future__ import annotations

import math
from collections.abc import Sequence

from lightning_decgan.cli.arguments import integer
from lightning_decgan.gan_trainer.arguments import RunParser
from lightning_decgan.gan_trainer.runs.folder import run_folder, sample_grids
from lightning_decgan.utils.errors import UsageError

LAST_FRAMES = 5
"""How often the last grid is repeated, so that it is seen."""

MOST_FRAMES, MOST_PIXELS = 300, 400_000_000
"""The limits of an animation. If a run's grids exceed one, fewer are taken from its whole course."""


def main(argv: Sequence[str]) -> int:
    """Runs `decgan timeline`."""
    parser = RunParser("timeline", "Make an animation of the sample grids that a run has drawn.")
    parser.add_run()
    parser.add_argument(
        "--milliseconds", type=integer(10, 10_000), default=400, help="that a grid is shown (default: 400)"
    )
    parser.add_output("timeline.webp", ".gif", ".webp")
    arguments = parser.parse_args(argv)
    folder = run_folder(arguments.run)
    grids = list(sample_grids(folder).values())
    if not grids:
        raise UsageError(f"{folder} has no sample grids (samples/step-*.png); the callback SampleGrid draws them")
    from PIL import Image

    from lightning_decgan.gan_trainer.drawing.pictures import save_animation

    with Image.open(grids[-1], formats=("PNG",)) as last:
        most_frames = min(MOST_FRAMES, math.ceil(MOST_PIXELS / (last.width * last.height)))
    every = math.ceil(len(grids) / most_frames)
    frames = [Image.open(grid, formats=("PNG",)).copy() for grid in grids[::-every][::-1]]  # the last one always
    path = arguments.output or folder / "timeline.webp"
    print(save_animation([*frames, *frames[-1:] * LAST_FRAMES], path, arguments.milliseconds))
    return 0
