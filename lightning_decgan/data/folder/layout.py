"""Which image is of which class: by the folders, or else by a table of labels."""

from __future__ import annotations

import re
import shlex
import sys
import unicodedata
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from lightning_decgan.data.folder.columns import PART, option
from lightning_decgan.data.folder.left_out import counted, printable
from lightning_decgan.data.folder.sources import Source
from lightning_decgan.data.folder.spellings import merge_spellings
from lightning_decgan.data.folder.tables import read_tables

MOST_BESIDE = 0.02
"""The share of images that may lie beside the folders of the classes, such as a cover. They are left out."""

_PART = re.compile(rf"(?<![a-z]){PART}(?![a-z])")
_NAMED_SHARD = re.compile(r"(shard|part|chunk|batch|fold|data|images|imgs)[-_ ]?\d+")


@dataclass
class Layout:
    """The classes of some images.

    Attributes:
        classes: The name of each image's class; "" for one that is left out. None: there are no classes.
        origin: The table that they are from, if any.
        notes: What a user should know, each with the option that changes it.
        beside: Images beside the folders at the top, if that is why there are no classes.
    """

    classes: list[str] | None = None
    origin: str = ""
    notes: list[str] = field(default_factory=list)
    beside: int = 0

    @property
    def names(self) -> list[str]:
        """Of the classes, in the order of their numbers."""
        names = set(self.classes or ()) - {""}
        if self.origin and all(re.fullmatch(r"-?[0-9]{1,18}", name) for name in names):
            return sorted(names, key=lambda name: (int(name), name))
        # In folders that a Mac has packed, an umlaut is two characters: classes have the same numbers there.
        return sorted(names, key=lambda name: (unicodedata.normalize("NFC", name), name))


def find_layout(
    source: Source, paths: Sequence[str], labels: bool | str, encoding: str | None, ignore_case: bool | None
) -> Layout:
    """The classes of these images of a source, as `ImageFolderDataModule` describes the arguments.

    Raises:
        ValueError: If `labels` names something that gives no classes.
    """

    def merged(layout: Layout) -> Layout:
        if layout.classes:
            layout.classes, notes = merge_spellings(layout.classes, ignore_case, is_table=bool(layout.origin))
            layout.notes += notes
        return layout

    if not labels:
        return Layout()
    if labels == "folders":
        return merged(_by_folders(source, paths, is_forced=True))
    if isinstance(labels, str):
        try:
            return merged(Layout(*read_tables(source, paths, labels, encoding)))
        except ValueError as error:
            raise ValueError(
                f"labels must be true, false, folders, a table or its column, found {labels!r}: {error}"
            ) from None
    folders = merged(_by_folders(source, paths))
    try:
        table = merged(Layout(*read_tables(source, paths, "", encoding)))
    except ValueError as error:
        folders.notes += [f"no classes from a table: {error}"] * (len(folders.names) < 2)
        return folders
    if table.classes is None:
        return folders
    remedy = option(table.origin.partition(",")[0])
    labelled = len(paths) - table.classes.count("")
    if folders.classes and len(folders.names) > 1:
        pairs = {pair for pair in zip(folders.classes, table.classes, strict=True) if all(pair)}
        if not len(pairs) == len(folders.names) == len(table.names):
            folders.notes.append(f"the folders are the classes, but a table has others; to take those: {remedy}")
    elif 2 * labelled <= len(paths):
        folders.notes.append(f"a table labels only {labelled:,} of {len(paths):,} images; to train on those: {remedy}")
        folders.notes += table.notes  # a wrong code page may have misspelt the names of the other images
    else:
        return table
    return folders


def _by_folders(source: Source, paths: Sequence[str], is_forced: bool = False) -> Layout:
    """Goes down through a single folder, the parts of a data set and shards, to the first folders that are classes."""
    notes: list[str] = []
    depth, top, part = 0, "", ""
    while True:
        classes = [_folder(path, depth) for path in paths]
        sizes = Counter(classes)
        beside = sizes.pop("", 0)
        is_mixed = beside > MOST_BESIDE * len(paths)
        listed = printable(", ".join(sorted(sizes)[:3])) + ", ..." * (len(sizes) > 3)
        if not sizes:
            break
        if len(sizes) == 1 and not is_mixed:
            top += "" if notes else f"{next(iter(sizes))}/"
        elif not is_forced and _are_parts(sizes):
            if not notes:
                part = f"{top}{sizes.most_common(1)[0][0]}/"
                one = f"; to train on one: {shlex.quote(f'data={source.root / part}')}" * source.root.is_dir()
                notes.append(f"the folders are parts of a data set ({listed}), and all are read{one}")
        elif not is_forced and _are_shards(sizes):
            notes.append(f"the folders look like shards ({listed}); if they are classes: data.labels=folders")
        elif is_mixed and not is_forced:
            notes.append(
                f"no classes: {counted(beside, 'image')} beside the folders, not in the folder of a class; to leave"
                " those out: data.labels=folders"
            )
            return Layout(notes=notes, beside=0 if depth else beside)
        elif {name for name, path in zip(classes, paths, strict=True) if path.startswith(part)} >= sizes.keys():
            return Layout(classes, notes=notes)
        else:
            notes.append("no classes: the parts have different folders in them")
            return Layout(notes=notes)
        depth += 1
    if notes:
        return Layout(notes=[*notes[:-1], f"no classes: {notes[-1]}"])
    only = top.partition("/")[0]  # one class, as in torchvision
    return Layout([only] * len(paths) if only else None)


def _folder(path: str, depth: int) -> str:
    """The name of the folder that a file is in, so many levels below the top; "" if it lies higher."""
    parts = path.split("/", depth + 1)
    return sys.intern(parts[depth]) if len(parts) > depth + 1 else ""


def _are_parts(sizes: Counter[str]) -> bool:
    """Train and test, training_set and test_set, train2017 and val2017; but not steam_train and freight_train."""
    found = [_PART.search(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()) for name in sizes]
    return all(found) and len({match[1] for match in found if match}) > 1


def _are_shards(sizes: Counter[str]) -> bool:
    """Some data sets number their classes 00000, 00001 too, but those differ in size."""
    names = sorted(sizes)
    full = [sizes[name] for name in names[:-1]]
    are_numbers = all(re.fullmatch(r"[0-9]{4,}", name) for name in names) and names[0].startswith("00")
    are_full = bool(full) and 3 * min(full) >= 2 * max(sizes.values())
    return (are_numbers and are_full) or all(_NAMED_SHARD.fullmatch(name.lower()) for name in names)
