"""Pictures: labelled rows of images and animations, each written whole or not at all."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from matplotlib.figure import Figure
from PIL import Image

from lightning_decgan.cli.drawing.figures import INK, MUTED, PAPER, save_figure
from lightning_decgan.utils.files import write_bytes_atomically

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Rows:
    """Rows of images with a label at each row and above each column.

    Args:
        images: (rows, columns, C, H, W) with values in [-1, 1].
        row_labels: one a row.
        column_labels: one a column, or none.
        title: above them.
    """

    images: Tensor
    row_labels: Sequence[str]
    column_labels: Sequence[str] = ()
    title: str = ""


def draw_rows(path: Path, title: str, *panels: Rows, footing: str = "") -> Path:
    """Draws labelled rows of images, one panel beside the other.

    Example:
        >>> import tempfile, torch
        >>> rows = Rows(torch.zeros(2, 5, 1, 8, 8), ["worker 0", "worker 1"])
        >>> draw_rows(Path(tempfile.mkdtemp()) / "rows.png", "workers", rows).name
        'rows.png'
    """
    # animations are made without torch, which takes seconds to import
    from lightning_decgan.callbacks.sample_grid import image_grid, to_pil

    columns, rows = sum(panel.images.shape[1] for panel in panels), max(len(panel.images) for panel in panels)
    labels = sum(max(1.1, 0.4 + 0.07 * max(map(len, panel.row_labels))) for panel in panels)  # their width
    size_inches = (max(0.62 * columns + labels, 4.0), 0.62 * rows + 1.2)
    dpi = max(120, 2 * max(panel.images.shape[-1] for panel in panels))  # large images keep their pixels
    figure = Figure(size_inches, dpi=dpi, facecolor=PAPER, layout="constrained")
    figure.suptitle(title, color=INK, fontsize=11)
    figure.supxlabel(footing, color=MUTED, fontsize=8)
    for axes, panel in zip(figure.subplots(1, len(panels), squeeze=False).flat, panels, strict=True):
        rows, columns = panel.images.shape[:2]
        grid = to_pil(image_grid(panel.images.flatten(0, 1), columns))
        axes.imshow(grid, cmap="gray", vmin=0, vmax=255)
        axes.set_title(panel.title, color=INK, fontsize=9)
        axes.set_yticks([(row + 0.5) * grid.height / rows for row in range(rows)], panel.row_labels, parse_math=False)
        places = [(column + 0.5) * grid.width / columns for column in range(len(panel.column_labels))]
        axes.set_xticks(places, panel.column_labels)
        axes.tick_params(length=0, labelsize=8, labelcolor=MUTED, labeltop=True, labelbottom=False)
        axes.spines[:].set_visible(False)
    return save_figure(figure, path)


def save_animation(frames: Sequence[Image.Image], path: Path, milliseconds: int) -> Path:
    """Writes a .gif or .webp that begins again at its end.

    Example:
        >>> import tempfile
        >>> frames = [Image.new("L", (16, 16), shade) for shade in (0, 255)]
        >>> path = save_animation(frames, Path(tempfile.mkdtemp()) / "blink.gif", milliseconds=200)
        >>> Image.open(path).n_frames
        2
    """
    buffer = io.BytesIO()
    first, *others = frames
    first.save(
        buffer, path.suffix[1:], save_all=True, append_images=others, duration=milliseconds, loop=0, quality=90
    )  # fmt: skip
    return write_bytes_atomically(path, buffer.getvalue())
