"""Turns a figure of Matplotlib into a file, or into an element of a page."""

from __future__ import annotations

import io
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

from lightning_decgan.utils.files import write_bytes_atomically

INK, PAPER, MUTED = "#16324f", "#ffffff", "#5f7388"


def save_figure(figure: Figure, path: Path) -> Path:
    """Writes a figure in the format that the ending of the path says."""
    buffer = io.BytesIO()
    figure.savefig(buffer, format=path.suffix[1:])
    return write_bytes_atomically(path, buffer.getvalue())


def inline_svg(figure: Figure) -> str:
    """Return a figure as an `<svg>` element for a page. Its text stays text, and it links to nothing."""
    buffer = io.StringIO()
    with rc_context({"svg.fonttype": "none"}):
        figure.savefig(buffer, format="svg", metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
    svg = buffer.getvalue()
    return svg[svg.index("<svg") :]
