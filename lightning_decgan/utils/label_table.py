"""The table of classes that `decgan sample` writes, in which no spreadsheet takes a name for a formula."""

from __future__ import annotations

import re

HEADER = "file,label\r\n"
"""The first line of such a table."""

_FORMULA = re.compile(r"'*[=+\-@\s]")  # apostrophes before it are escaped too, so that every name can be restored


def escape(name: str) -> str:
    """Return a name as a cell that spreadsheets show as text.

    Example:
        >>> escape("=1+1"), escape("cat")
        ("'=1+1", 'cat')
    """
    return f"'{name}" if _FORMULA.match(name) else name


def unescape(cell: str) -> str:
    """Return the name for which `escape` has returned this cell."""
    return cell.removeprefix("'") if _FORMULA.match(cell) else cell
