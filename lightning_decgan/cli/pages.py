"""Writes the HTML pages of `decgan compare` and `decgan report`."""

from __future__ import annotations

import shlex
import time
from datetime import datetime, timedelta
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_decgan.utils.files import write_bytes_atomically

if TYPE_CHECKING:
    from jinja2 import Environment


def write_page(template: Path, output: Path, **content: Any) -> None:
    """Fill a template, which may include those in `commands/`, and write the page."""
    from lightning_decgan.cli.drawing import race_charts

    page = (
        _templates(template.parent).get_template(template.name).render(figures=race_charts, now=time.time(), **content)
    )
    write_bytes_atomically(output, page.encode(errors="backslashreplace"))  # a file's name may be no text


@cache
def _templates(folder: Path) -> Environment:
    from jinja2 import Environment, FileSystemLoader, StrictUndefined

    pages = Environment(
        loader=FileSystemLoader([folder, Path(__file__).with_name("commands")]),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    pages.filters |= {"number": number, "duration": duration, "quoted": shlex.quote, "clock": clock, "option": option}
    return pages


def number(value: Any) -> str:
    """A number for people.

    Example:
        >>> number(192000), number(8.81234), number(0.00012345), number(None)
        ('192,000', '8.812', '0.0001234', '-')
    """
    if value is None:
        return "-"
    return f"{value:,.0f}" if isinstance(value, int) or abs(value) >= 1000 else f"{value:.4g}"


def duration(seconds: float) -> str:
    """Hours, minutes and seconds.

    Example:
        >>> duration(184.3)
        '0:03:04'
    """
    return str(timedelta(seconds=round(seconds)))


def clock(seconds: float) -> str:
    """A moment, given in seconds since the epoch, in local time."""
    return f"{datetime.fromtimestamp(seconds):%Y-%m-%d %H:%M:%S}"


def option(value: Any) -> str:
    """An option as it is written in a configuration file.

    Example:
        >>> option(None), option(True), option(0.002)
        ('null', 'true', '0.002')
    """
    return "null" if value is None else str(value).lower() if isinstance(value, bool) else str(value)
