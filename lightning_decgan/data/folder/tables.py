"""Labels from StyleGAN's `dataset.json`, JSON Lines, and CSV files as programs and spreadsheets save them."""

from __future__ import annotations

import bisect
import csv
import io
import json
import os
import re
import sys
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Any, NamedTuple

import chardet

from lightning_decgan.data.folder.columns import (
    LABEL_COLUMNS,
    NO_LABEL,
    ROW_NUMBERS,
    Choice,
    Columns,
    by_column,
    choose_columns,
    column_key,
    option,
)
from lightning_decgan.data.folder.left_out import listed, printable
from lightning_decgan.data.folder.sources import Source
from lightning_decgan.utils import label_table

_EXPORTS = ("metadata.jsonl", "_classes.csv")
"""The tables of Hugging Face and Roboflow. They are read only if the user has no other table that gives classes."""

TABLES = ("dataset.json", "labels.csv", "metadata.csv", *_EXPORTS)
MOST_TABLE_BYTES = 2**28

_TRIED_ROWS = 2000
_MOST_CELL_CHARACTERS = 4096
_MOST_KEYS_FOR_EACH_VALUE = 256  # all keys of a JSON Lines file, over those of an average line


class _File(NamedTuple):
    path: str
    folder: str  # whose images it labels
    size_bytes: int
    open: Callable[[], Any]


class _Table(NamedTuple):
    pairs: list[tuple[int, str]]  # an image's row and its label
    columns: Columns
    about: str  # how it was read
    notes: list[str]


def read_tables(
    source: Source, paths: Sequence[str], labels_option: str, encoding: str | None
) -> tuple[list[str] | None, str, list[str]]:
    """Read the labels of the images. A table labels the images in its folder and below.

    If none does, one that `labels_option` asks for may label the images beside its folder.

    Args:
        source: Has the tables.
        paths: Of the images, sorted.
        labels_option: "FILE", "COLUMN" or "FILE:COLUMN"; without a file, those of `TABLES` are read.
        encoding: The code page of tables that are not Unicode; None: it is guessed.

    Returns:
        The label of each image ("" if it has none), or None if there is no table; where the labels are from; and notes
        for the user on what was guessed.

    Raises:
        ValueError: If the tables give no classes, or it is not clear which.
    """
    named = re.fullmatch(r"(.+\.(?:csv|tsv|jsonl?))(?::(.*))?", labels_option, re.IGNORECASE)
    choice = Choice(named[1], named[2] or "") if named else Choice("", labels_option)
    problems: dict[str, str] = {}
    for names in [[choice.file]] if choice.file else [[name for name in TABLES if name not in _EXPORTS], _EXPORTS]:
        if found := _read_all(_tables_named(source, names), paths, choice, encoding, problems):
            return found
    # Earlier releases did not read these tables. So that their runs keep their classes, the user must ask for one.
    beside = [_widened(file, paths) for file in _tables_named(source, [choice.file] if choice.file else TABLES)]
    files = [*filter(None, beside)] or _outside(source, choice.file)
    if found := _read_all(files, paths, choice, encoding, problems):
        if labels_option:
            return found
        name = found[1].partition(",")[0]
        raise ValueError(f"{name} lies in another folder than the images; to take its classes: {option(name)}")
    if problems or labels_option:
        raise ValueError(next(iter(problems.values()), "there is no such table"))
    return None, "", []


def _tables_named(source: Source, names: Iterable[str]) -> list[_File]:
    """Return the tables of a source whose paths end in one of these names. Each labels the images in its own folder."""
    endings = tuple(f"/{name.lower()}" for name in names)
    return [
        _File(path, path[: path.rfind("/") + 1], int(source.sizes[place]), partial(source.open, place))
        for place, path in enumerate(source.paths)
        if f"/{path.lower()}".endswith(endings)
    ]


def _widened(file: _File, paths: Sequence[str]) -> _File | None:
    """Return a table as one for the nearest folder above it that has more images; None if there is no such folder."""
    folder = file.folder
    while folder:
        folder = folder[: folder.rfind("/", 0, -1) + 1]
        if len(_rows_below(folder, paths)) > len(_rows_below(file.folder, paths)):
            return file._replace(folder=folder)
    return None


def _outside(source: Source, name: str) -> list[_File]:
    """Return the table that a name such as `../labels/train.csv` leads to, if it lies outside the source."""
    path = source.root / os.path.expanduser(name)
    if not name or name in source.paths or not path.is_file():
        return []
    return [_File(name, "", path.stat().st_size, partial(path.open, "rb"))]


def _rows_below(folder: str, paths: Sequence[str]) -> range:
    """Return the rows of the sorted paths that are in a folder or below it."""
    end = bisect.bisect_left(paths, f"{folder[:-1]}0") if folder else len(paths)  # "0" follows "/"
    return range(bisect.bisect_left(paths, folder), end)


def _read_all(
    files: Iterable[_File], paths: Sequence[str], choice: Choice, encoding: str | None, problems: dict[str, str]
) -> tuple[list[str], str, list[str]] | None:
    """Return the result of `read_tables` for these tables, or None. `problems` gets what is wrong with each."""
    labels, origin, column = [""] * len(paths), "", ""
    notes: list[str] = []
    images_below: dict[str, _Images] = {}  # many tables may label one folder
    for file in files:
        rows, name = _rows_below(file.folder, paths), file.path.removeprefix(file.folder)
        if file.folder not in images_below:
            images_below[file.folder] = _Images(paths[row].removeprefix(file.folder) for row in rows)
        problems.pop(file.path, None)
        try:
            table = _read(file, images_below[file.folder], choice, encoding)
        except ValueError as error:
            problems[file.path] = f"{printable(file.path)} {error}"
            continue
        for place, label in table.pairs:
            row = rows[place]
            if labels[row] not in ("", label):
                both = printable(f"{paths[row]} has two labels, {labels[row]} and {label}")
                raise ValueError(f"{both}, in {printable(file.path)}")
            labels[row] = label
        notes += [f"{printable(name)} {note}" for note in table.notes]
        if table.pairs and not origin:
            origin = printable(name + table.about)
            column = "+".join(table.columns.names.values())
    if not origin:
        return None
    classes, labelled = len(set(labels) - {""}), len(labels) - labels.count("")
    if 2 * classes > labelled > 20 and not choice.column:
        advice = column and f"; if they are classes: {choice.option(column)}"
        raise ValueError(f"{origin} has {classes:,} different values for {labelled:,} images{advice}")
    if labelled == len(paths):
        problems = {}
    return labels, origin, [*dict.fromkeys(notes), *problems.values()][:5]


class _Images:
    """Finds the image that a cell names: by its path, the end of that, or without its ending, if only one fits."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._whole = {path: row for row, path in enumerate(paths)}
        self._plain: dict[str, int | None] = {}
        self._short: dict[str, int | None] = {}

    def __len__(self) -> int:
        return len(self._whole)

    def find(self, cell: str) -> int | None:
        if cell in self._whole:
            return self._whole[cell]
        if not self._plain:  # most tables have exact paths, and never come here
            self._index()
        name = _key(cell)
        tails = (self._plain[tail] for tail in _tails(name) if tail in self._plain)  # it may be an absolute path
        return next(tails, self._short.get(name))

    def _index(self) -> None:
        for path, row in self._whole.items():
            name = _key(path)
            self._plain[name] = None if name in self._plain else row
            for short in {*_tails(name)[1:], *map(_key, _tails(name.rpartition(".")[0]))} - {""}:
                self._short[short] = None if short in self._short else row


def _key(name: str) -> str:
    """A name without what Windows, a Mac or a spreadsheet changes; the last drops the zeros of 0042."""
    name = unicodedata.normalize("NFC", name.strip()).casefold().replace("\\", "/")
    return name.lstrip("0") or "0" if name.isdecimal() else name


def _tails(path: str) -> list[str]:
    parts = path.split("/")
    return ["/".join(parts[first:]) for first in range(len(parts))]


def _read(file: _File, images: _Images, choice: Choice, encoding: str | None) -> _Table:
    """Read one table."""
    if file.size_bytes > MOST_TABLE_BYTES:
        raise ValueError(f"is larger than {MOST_TABLE_BYTES // 2**20} MiB")
    try:
        with file.open() as opened:
            content = opened.read(MOST_TABLE_BYTES)
    except Exception as error:  # of the disk, or of a damaged archive
        raise ValueError(f"cannot be read: {error}") from error
    text, guess = _decode(content, encoding)
    name = file.path.rpartition("/")[2]
    try:
        if name.lower().endswith(".json"):
            columns, cells = Columns({}), iter(_of_json(text))
        else:
            text = _jsonl_as_csv(text) if name.lower().endswith(".jsonl") else text
            columns, cells = _of_csv(text, images, name, choice)
        pairs = _pairs(cells, images)
    except ValueError as error:
        raise ValueError(f"{error}; it {_doubt(guess, [])}" if guess else str(error)) from error
    classes = {label for _, label in pairs}
    if len(columns.names) > 1 and len(classes) == 1 and len(pairs) < len(images) and not choice.column:
        (only,) = classes
        raise ValueError(
            f"marks images only in the column {printable(only)}; to take its values: {choice.option(only)}"
        )
    notes = [columns.doubt] * bool(columns.doubt)
    if guess and (len(pairs) < len(images) or not all(map(str.isascii, classes))):
        notes.append(_doubt(guess, classes))
    if lost := sorted(label for label in classes if re.search(r"\?[\w?]|^\?|\ufffd", label)):
        notes.append(f"may have lost letters when it was saved ({listed(lost)}); save the original as UTF-8")
    about = [str(columns), guess and f"read as {guess}"]
    return _Table(pairs, columns, "".join(f", {part}" for part in about if part), notes)


def _decode(content: bytes, encoding: str | None) -> tuple[str, str]:
    """Return the text of a table, and its code page if that was guessed. `encoding` does not apply to Unicode."""
    found = chardet.detect(content, max_bytes=MOST_TABLE_BYTES, compat_names=False)["encoding"]
    is_unicode = found is not None and found.startswith(("ascii", "utf-8", "utf-16", "utf-32"))
    chosen = found if is_unicode else encoding or found
    if chosen is None:
        raise ValueError("does not look like text; save it as CSV in UTF-8, or set data.encoding")
    try:
        return content.decode(chosen), "" if is_unicode or encoding else chosen
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"is not {chosen} in line {line}; set another data.encoding, or save it as UTF-8") from None


def _doubt(guess: str, classes: Iterable[str]) -> str:
    """Show the user how a guessed code page spells the classes."""
    names = listed(sorted(name for name in classes if not name.isascii()))
    reading = f"{guess} ({names})" if names else guess
    return (
        f"is not UTF-8, so its code page was guessed: {reading}; if that is wrong, save it as UTF-8, or name the right"
        " one, as in data.encoding=cp1250"
    )


def _pairs(cells: Iterable[tuple[str, str]], images: _Images) -> list[tuple[int, str]]:
    """The row of each image that has a label, with that label."""
    pairs, has_rows = [], False
    for name, cell in cells:
        has_rows = True
        label = re.sub(r"^(-?\d+)[.,]0+$", r"\1", unicodedata.normalize("NFC", cell.replace("\0", "").strip()))
        if label not in NO_LABEL and (row := images.find(name)) is not None:
            pairs.append((row, sys.intern(label)))
    if has_rows and not pairs:
        raise ValueError("labels none of the images")
    return pairs


def _of_json(text: str) -> list[tuple[str, str]]:
    """``{"labels": [["00000/img00000000.png", 6], ...]}``, or null for no labels."""
    try:
        labels = json.loads(text)["labels"] or []
        pairs = [(name, label) for name, label in (labels.items() if isinstance(labels, dict) else labels)]
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise ValueError('is not of the form {"labels": [[FILE, LABEL], ...]}') from error
    if other := [label for _, label in pairs if not isinstance(label, int | str)]:
        raise ValueError(f"must have a whole number or a text for each image, found {str(other[0])[:40]}")
    return [(str(name), str(label)) for name, label in pairs]


def _jsonl_as_csv(text: str) -> str:
    """Convert one JSON object a line, such as ``{"file_name": "1.png", "label": "cat"}``, to a column for each key."""
    uses, lines = Counter[str](), 0
    for record in _records(text):
        uses.update(record.keys())
        lines += 1
    keys = [*uses]
    if len(keys) * lines > _MOST_KEYS_FOR_EACH_VALUE * uses.total():  # nearly all cells would be empty
        keys = [key for key in uses if _MOST_KEYS_FOR_EACH_VALUE * uses[key] > lines]
    if uses and not keys:
        raise ValueError(
            f'must have the same keys in its lines, as in {{"file_name": "1.png", "label": "cat"}}, found {len(uses):,}'
            f" different keys in {lines:,} lines"
        )
    table = io.StringIO()
    writer = csv.writer(table, quoting=csv.QUOTE_ALL)
    writer.writerow(keys)
    writer.writerows([_json_cell(record.get(key)) for key in keys] for record in _records(text))
    return table.getvalue()


def _records(text: str) -> Iterator[dict[str, object]]:
    for number, line in enumerate(io.StringIO(text, newline=None), 1):
        try:
            record = json.loads(line.lstrip("\ufeff")) if line.strip() else {}
        except (ValueError, RecursionError):
            record = None
        if not isinstance(record, dict):
            raise ValueError(f"must have one JSON object in each line, found {line.strip()[:40]!r} in line {number}")
        if record:
            yield record


def _json_cell(value: object) -> str:
    if isinstance(value, list) and len(value) < 2:
        value = value[0] if value else None
    cell = "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return cell if len(cell) <= _MOST_CELL_CHARACTERS else f"{cell[:_MOST_CELL_CHARACTERS]}{cell[-1]}"


def _rows(text: str, separator: str) -> Iterator[list[str]]:
    try:
        rows = csv.reader(io.StringIO(text, newline=None), delimiter=separator, skipinitialspace=True)
        yield from (row for row in rows if any(map(str.strip, row)))
    except csv.Error as error:
        raise ValueError(f"is no table: {error}") from error


def _of_csv(text: str, images: _Images, table: str, choice: Choice) -> tuple[Columns, Iterator[tuple[str, str]]]:
    """The separator and the column of names are those that name the most images."""
    step = max(1, min(text.count("\n"), len(images)) // _TRIED_ROWS)
    found = []
    for separator in filter(text.__contains__, ",;\t|"):
        tried = [row for row in islice(_rows(text, separator), 0, None, step) if len(row) > 1]
        top = [*map(_TopRow.of, islice(_rows(text, separator), 100))]
        for place, cells in enumerate(by_column(tried)):
            if names := [cell for cell in set(cells) if images.find(cell) is not None]:
                header = _header(top, place, images)
                words = sum(not name.strip().isdecimal() for name in names)  # numbers may be anything
                if words or not header or column_key("".join(header[place : place + 1])) not in ROW_NUMBERS:
                    found.append(((words, len(names)), separator, place, header, tried))
    if not found:
        raise ValueError("has no column with the names of the images, beside one with labels")
    score, separator, place, header, tried = max(found, key=lambda each: each[0])
    if not score[0] and sum(each[0] == score for each in found) > 1:
        raise ValueError("has several columns of numbers that may be the names of the images: add their endings")
    named = [row for row in tried if len(row) > place and images.find(row[place]) is not None]
    columns = choose_columns(header, named, place, table, choice)

    def pairs() -> Iterator[tuple[str, str]]:
        for row in _rows(text, separator):
            if len(row) > place and images.find(row[place]) is not None:
                if header and any(row[len(header) :]):
                    raise ValueError(printable(f"has more cells than columns in the row of {row[place]}"))
                cells = [*map(label_table.unescape, row)] if text.startswith(label_table.HEADER) else row
                yield row[place], columns.label(cells, row[place])

    return columns, pairs()


class _TopRow(NamedTuple):
    """One of the first rows of a table, which may be its header."""

    cells: list[str]
    filled: int  # how many cells are not empty
    names_labels: bool  # whether a cell is a usual name for the column of labels

    @classmethod
    def of(cls, cells: list[str]) -> _TopRow:
        filled = sum(bool(cell.strip()) for cell in cells)
        return cls(cells, filled, any(column_key(cell) in LABEL_COLUMNS for cell in cells))


def _header(top: Sequence[_TopRow], place: int, images: _Images) -> list[str]:
    """Of the rows above the first image: the fullest, as titles have few cells. In a tie, one that names the labels."""
    above = takewhile(lambda row: len(row.cells) <= place or images.find(row.cells[place]) is None, top)
    best = max(above, key=lambda row: (row.filled, row.names_labels), default=_TopRow.of([]))
    return best.cells if best.filled > 1 or best.names_labels else []
