"""Chooses the column of a table that has the classes, or the columns of a one-hot table."""

from __future__ import annotations

import re
import shlex
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

from lightning_decgan.data.folder.left_out import listed, printable

LABEL_COLUMNS = ("label", "labels", "class", "class_name", "category", "target")
ROW_NUMBERS = {"", "index", "unnamed:_0"}
NO_LABEL = {"", "NA", "N/A", "#N/A", "NaN", "nan", "NULL", "null"}
PART = r"(train|val|test|dev|eval|pred|holdout|unlabell?ed|extra)(?:ing|id|idation|uation|iction)?(?:set|data|images)?"
"""The name of a part of a data set."""

_YES = re.compile(r"1([.,]0+)?(e\+?0+)?|true|yes|x", re.IGNORECASE)
_NO = re.compile(r"(0|-1)([.,]0+)?(e\+?0+)?|false|no|", re.IGNORECASE)
_LISTS = r"\[.*,.*\]|\{.*\}"
_NO_CLASSES = {
    "parts of a data set": (r"(data_?)?split|subset|partition|k?_?fold|is_(train|valid|val|test)\w*", PART),
    "dates or times": (
        r"(\w+_)?(date|datetime|timestamp)|date_\w+|(created|modified|updated)(_at)?",
        r"(\d{4}[-/.:]\d\d?[-/.:]\d\d?|\d\d?[-/.] ?(\d\d?|[a-z]{3})[-/.] ?\d{2,4}|\d\d?:\d\d)([t ,:].*)?"
        r"|(\d\d?\.? [^\W\d]{3,}\.?|[^\W\d]{3,}\.? \d\d?,) \d{4}",
    ),
    "measurements": (r"(\w+_)?(width|height)|file_?size|bytes", r"-?\d*[.,]\d+(e-?\d+)?"),
    "files or links": (r"(\w+_)?(url|md5|sha\d+|hash)", r"https?://.*|.*\.(png|jpe?g|tiff?|webp|bmp|txt|xml|npy)"),
    "captions": (r"(\w+_)?(caption|prompt)s?|(comment|note|remark)s?", r"(\S+\s+){5,}\S+"),
    "lists": (r"bbox|objects", _LISTS),
}
"""What a column may have instead of classes, with patterns for its name and for its cells."""


class Choice(NamedTuple):
    """What the user has named in `labels`; "" for what is left open. One-hot columns are joined by "+"."""

    file: str
    column: str

    def option(self, column: str) -> str:
        """The option that takes this column instead."""
        return option(f"{self.file}:{column}" if self.file else column)


@dataclass(frozen=True)
class Columns:
    """The columns that give the labels.

    Attributes:
        names: The name of each column, by its place in a row. Several columns are those of a one-hot table.
        doubt: Why the labels may not be classes, for the user; "" if there is no doubt.
    """

    names: Mapping[int, str]
    doubt: str = ""

    def __str__(self) -> str:
        return "one-hot columns" if len(self.names) > 1 else "".join(f"column {n}" for n in self.names.values() if n)

    def label(self, row: Sequence[str], image: str) -> str:
        """The label in the row of an image; a ValueError if a one-hot row has several, or other values."""
        if len(self.names) == 1:
            return _cell(row, *self.names)
        cells = [(self.names[at], _cell(row, at)) for at in range(len(row)) if at in self.names]
        marked = [(name, cell) for name, cell in cells if not _NO.fullmatch(cell)]
        if not marked:
            return ""
        if len(marked) > 1 or not _YES.fullmatch(marked[0][1]):
            found = listed([f"{name}={cell}" for name, cell in marked])
            raise ValueError(
                f"is not one-hot: {printable(image)} has {found}, not a single 1; mend that row, name columns"
                " that exclude each other, joined by +, or name one whose values are the classes, as in"
                f" {option(marked[0][0])}"
            )
        return re.sub(rf"^({'|'.join(LABEL_COLUMNS)})_(?=.)", "", marked[0][0])  # as pandas.get_dummies names them


def option(choice: str) -> str:
    """The option that chooses a table or a column, as it is typed in a shell."""
    return shlex.quote(f"data.labels={printable(choice)}")


def column_key(name: str) -> str:
    """The name of a column without differences in case and spacing."""
    return re.sub(r"[\s-]+", "_", unicodedata.normalize("NFC", name).strip().casefold())


def by_column(rows: Iterable[Sequence[str]]) -> list[list[str]]:
    """Return the cells of each column. Short rows are not padded, so one long row does not make all others slow."""
    columns: list[list[str]] = []
    for row in rows:
        columns += ([] for _ in range(len(row) - len(columns)))
        for column, cell in zip(columns, row, strict=False):
            column.append(cell)
    return columns


def choose_columns(
    header: Sequence[str], rows: Sequence[Sequence[str]], place: int, table: str, choice: Choice
) -> Columns:
    """The columns that the user has named, else one with a usual name, else one-hot columns, else the only other one.

    Args:
        header: The names of the columns; empty if the table has none.
        rows: Some of the rows that name an image.
        place: The column with the names of the images.
        table: The name of the table's file.
        choice: What the user has named.

    Raises:
        ValueError: If no column has classes, or it is not clear which.
    """
    named_cells = zip_longest(header, by_column(rows), fillvalue="")
    columns = [_Column.read(at, name, cells) for at, (name, cells) in enumerate(named_cells) if at != place]
    if named := _named_columns(columns, choice):
        return named
    others = [column for column in columns if (column.key not in ROW_NUMBERS if header else column.cells)]
    if len(others) == 1 and not choice.column:
        return _only_column(others[0], table, choice)
    if not header or not others:
        raise ValueError("needs a row with the names of its columns, one of them 'label'")
    possible = [column for column in others if not column.kind]
    if len(possible) > 1 and all(column.is_binary for column in possible) and not choice.column:
        return Columns({column.place: column.name for column in possible})
    raise _unclear(others, choice)


class _Column(NamedTuple):
    """One column of a table, with those of its cells that are not empty."""

    place: int
    name: str
    cells: list[str]

    @classmethod
    def read(cls, place: int, name: str, cells: Iterable[str]) -> _Column:
        return cls(place, name.strip(), [cell for cell in map(str.strip, cells) if cell not in NO_LABEL])

    @property
    def key(self) -> str:
        return column_key(self.name)

    @property
    def kind(self) -> str:
        """What it has instead of classes, judged by its name or by most of its values; "" if it may have classes."""
        cells = set(self.cells)
        for kind, (name, value) in _NO_CLASSES.items():
            fitting = sum(bool(re.fullmatch(value, cell, re.IGNORECASE)) for cell in cells if not _is_whole(cell))
            if re.fullmatch(name, self.key) or 2 * fitting > len(cells):
                return kind
        return ""

    @property
    def is_binary(self) -> bool:
        """Whether nearly all cells say yes or no. A mistyped one is reported with its row later."""
        return sum(not (_YES.fullmatch(cell) or _NO.fullmatch(cell)) for cell in self.cells) <= len(self.cells) / 10


def _named_columns(columns: Sequence[_Column], choice: Choice) -> Columns | None:
    """Return the columns that the user has named. If the user has named none, return one with a usual name."""
    wanted = choice.column
    for names in [[wanted], wanted.split("+")] if wanted else [[name] for name in LABEL_COLUMNS]:
        found = [[column for column in columns if column.key == column_key(name)] for name in names]
        if all(len(alike) == 1 for alike in found):
            first = found[0][0]
            if not wanted and any(re.fullmatch(_LISTS, cell) for cell in first.cells):
                raise _refusal("lists", first.name, choice.option(first.name))
            return Columns({column.place: column.name for (column,) in found})
    return None


def _only_column(column: _Column, table: str, choice: Choice) -> Columns:
    """Take the only column beside the images' names. It must look like classes, unless the user has named the table."""
    name, kind = column.name, column.kind
    if kind and not choice.file:
        raise _refusal(kind, name, option(name or table))
    doubt = f"has no column 'label', so {printable(name)} gives the classes; if it has none: data.labels=false"
    return Columns({column.place: name}, doubt if name and (kind or not choice.file) else "")


def _unclear(columns: Sequence[_Column], choice: Choice) -> ValueError:
    """Return the error for a table in which the user must choose, with options to type."""
    found = f"has the columns {listed([column.name for column in columns])}"
    possible = [column for column in columns if not column.kind]
    if not possible:
        kinds = " and ".join(dict.fromkeys(column.kind for column in columns))
        return ValueError(
            f"{found}, which look like {kinds}, not classes; to take one all the same: {choice.option(columns[0].name)}"
        )
    binary = [column.name for column in possible if column.is_binary]
    choices = [column.name for column in possible if not column.is_binary or len(binary) == 1][:1]
    if len(binary) > 1:
        choices.append("+".join(binary))
    return ValueError(f"{found}; choose one, as in {' or '.join(map(choice.option, choices))}")


def _cell(row: Sequence[str], place: int) -> str:
    cell = row[place].strip() if place < len(row) else ""
    return "" if cell in NO_LABEL else cell


def _is_whole(cell: str) -> bool:
    return bool(re.fullmatch(r"-?\d+[.,]0+", cell))


def _refusal(kind: str, name: str, remedy: str) -> ValueError:
    where = f"the column {printable(name)}" if name else "its only other column"
    return ValueError(f"has {kind} in {where}, not classes; to take them as classes all the same: {remedy}")
