"""Where the files are: in a folder, a zip or a tar. Lists them and opens them, and knows nothing of images.

Archives are read with zipfile and tarfile, and not with fsspec. Its zip file system is slower, and needs all the same
checks. Its tar file system indexes every member before they can be counted, again in each loader process, and searches
the whole archive for the target of each link.
"""

from __future__ import annotations

import bz2
import gzip
import hashlib
import io
import lzma
import os
import stat
import tarfile
import threading
import zipfile
import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np

from lightning_decgan.data.folder.cache import place_for
from lightning_decgan.data.folder.left_out import LeftOut, printable
from lightning_decgan.utils.files import replaced
from lightning_decgan.utils.terminal import with_progress

MOST_FILES = 10_000_000
MOST_FILE_BYTES = 2**31
MOST_GROWTH, UNPACKED_BYTES_ALLOWED = 100, 2**31
"""An archive may unpack to so many times its size, or to so many bytes if that is more."""

SYSTEM_FOLDERS = {
    "$recycle.bin", "recycler", "system volume information", "lost+found", "__macosx",
    "#recycle", "#snapshot", "@eadir", "@tmp", "@sharebin", "@recycle", "@recently-snapshot", "@__thumb", "~snapshot",
    "network trash folder", "temporary items",
}  # fmt: skip
"""Bins, snapshots and thumbnails of Windows, Linux, a Mac and network disks."""

_CLOUD_ENDINGS = (".icloud", ".nextcloud", ".owncloud")
_PACKERS: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
_DAMAGE = (zipfile.BadZipFile, tarfile.TarError, EOFError, zlib.error, lzma.LZMAError, gzip.BadGzipFile)
_MEGABYTE = 2**20
_OPENING = threading.Lock()


class _File(NamedTuple):
    path: str
    size: int
    version: object  # changes when the content does
    place: int = 0  # in an archive


class Source(ABC):
    """The files that may be images.

    Attributes:
        root: The folder or the archive.
        paths: Relative to it, sorted, with forward slashes.
        sizes: In bytes.
        keys: A number for each file that changes when the file does.
        left_out: What has been passed over.
    """

    def __init__(self, root: Path) -> None:
        self.root, self.left_out = root, LeftOut()
        files = []
        for count, file in enumerate(with_progress(self._list(), None, f"listing {printable(root.name)}"), 1):
            self._check_count(count)
            if self._is_wanted(file):
                version = hashlib.blake2b(repr(file).encode(), digest_size=8).digest()
                files.append((file.path, file.size, int.from_bytes(version), file.place))
        files.sort()
        self.paths = [file[0] for file in files]
        self.sizes, self.keys, self._places = (np.array([file[n] for file in files], np.uint64) for n in (1, 2, 3))

    @abstractmethod
    def open(self, row: int) -> Any:
        """A context manager with the file at this place of `paths`, for reading and seeking."""

    @abstractmethod
    def _list(self) -> Iterator[_File]: ...

    def _check_count(self, count: int) -> None:
        if count > MOST_FILES:
            raise ValueError(f"root must have at most {MOST_FILES:,} files, found more in {self.root}")

    def _is_wanted(self, file: _File) -> bool:
        *folders, name = file.path.split("/")
        if name.lower().endswith(_CLOUD_ENDINGS):
            self.left_out.add(file.path, "yet to be downloaded from the cloud", is_loss=True)
        elif name.startswith(".") or any(map(_is_hidden, folders)):
            self.left_out.add(file.path, "hidden or of the system")
        elif file.size > MOST_FILE_BYTES:
            self.left_out.add(file.path, f"larger than {MOST_FILE_BYTES / 2**30:g} GiB", is_loss=True)
        else:
            return True
        return False


def open_source(root: Path) -> Source:
    """List a folder, or an archive of whatever name.

    Raises:
        FileNotFoundError: If it is neither.
        ValueError: If it is past a limit, or a damaged archive.
    """
    if root.is_dir():
        return _Folder(root)
    valid = "root must be a folder of images, or a .zip or .tar of one"
    if not root.is_file():
        raise FileNotFoundError(f"{valid}, found no {root}")
    with root.open("rb") as file:
        head = file.read(262)
    try:
        if head.startswith(b"PK"):
            return _Zip(root)
        if head.endswith(b"ustar"):
            return _Tar(root, root)
        for magic, packer in _PACKERS.items():
            if head.startswith(magic):
                return _Tar(root, _unpacked(root, packer))
    except _DAMAGE as error:
        raise ValueError(f"root must be a whole archive, found a damaged one, {root}: {error}") from error
    raise FileNotFoundError(f"{valid}, found another kind of file, {root}")


def _is_hidden(folder: str) -> bool:
    return folder.startswith(".") or folder.lower() in SYSTEM_FOLDERS


class _Folder(Source):
    def open(self, row: int) -> IO[bytes]:
        return open(os.path.join(self.root, self.paths[row]), "rb")

    def _list(self) -> Iterator[_File]:
        seen = {self.root.resolve(), *self.root.resolve().parents}  # links may lead in a circle
        waiting = [""]
        while waiting:
            prefix, folders = waiting.pop(), []
            try:
                entries = os.scandir(self.root / prefix)
            except OSError as error:
                if not prefix:
                    raise
                self.left_out.add(prefix, "cannot be opened", detail=error.strerror or "", is_loss=True, unit="folder")
                continue
            with entries:
                for entry in entries:
                    try:
                        found = entry.stat()
                    except OSError as error:
                        self.left_out.add(
                            prefix + entry.name, "cannot be opened", detail=error.strerror or "", is_loss=True
                        )
                        continue
                    if stat.S_ISDIR(found.st_mode):
                        folders.append((entry.is_symlink(), prefix + entry.name))
                    elif stat.S_ISREG(found.st_mode):
                        yield _File(prefix + entry.name, found.st_size, found.st_mtime_ns)
                    else:  # to read a pipe would never end
                        self.left_out.add(prefix + entry.name, "no ordinary file")
            waiting += reversed([f"{path}/" for _, path in sorted(folders) if self._enters(path, seen)])

    def _enters(self, path: str, seen: set[Path]) -> bool:
        folder = self.root / path
        if _is_hidden(folder.name):
            reason = "hidden or of the system"
        elif _holds_run(folder):
            reason = "results of a run"
        elif (real := folder.resolve()) in seen:
            reason = "a link to what is read already"
        else:
            seen.add(real)
            return True
        self.left_out.add(path, reason, unit="folder")
        return False


def _holds_run(folder: Path) -> bool:
    """Whether `decgan train` has written here: its samples are no data."""
    file = folder / "config.yaml"
    with suppress(OSError):
        return file.is_file() and file.stat().st_size < _MEGABYTE and b"\nrun_dir: " in file.read_bytes()
    return False


class _Archive(Source):
    """Its paths are those of the folder that was packed, so both give the same classes and the same split."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        top = self.paths[0].partition("/")[0] if self.paths else ""
        if all(path.startswith(f"{top}/") for path in self.paths):
            self.paths = [path.removeprefix(f"{top}/") for path in self.paths]

    @contextmanager
    def open(self, row: int) -> Iterator[IO[bytes]]:
        size = int(self.sizes[row])
        with self._member(int(self._places[row]), size) as file:
            yield io.BytesIO(file.read(size)) if size < 64 * _MEGABYTE else file  # decoders seek back and forth

    @abstractmethod
    def _member(self, place: int, size: int) -> Any: ...


def _plain(name: str) -> str:
    """A member's name as a relative path; nothing is ever written under it."""
    return "/".join(part for part in name.replace("\\", "/").split("/") if part not in ("", ".", ".."))


def _check_unpacked(archive: Path, size: int) -> None:
    most = max(MOST_GROWTH * archive.stat().st_size, UNPACKED_BYTES_ALLOWED)
    if size > most:
        raise ValueError(
            f"root must unpack to at most {most:,} bytes, found {size:,} or more in {archive}: if you trust it, unpack"
            " it and give the folder"
        )


class _Zip(_Archive):
    def _list(self) -> Iterator[_File]:
        private: Any = zipfile  # ZipFile takes memory for all members before it tells their number
        with self.root.open("rb") as file:
            if end := private._EndRecData(file):
                self._check_count(max(end[private._ECD_ENTRIES_TOTAL], end[private._ECD_SIZE] // 256))
        with zipfile.ZipFile(self.root) as archive:
            members = archive.infolist()
        self._stamp = self.root.stat().st_mtime_ns
        _check_unpacked(self.root, sum(member.file_size for member in members))
        for place, member in enumerate(members):
            name = member.filename
            if not member.flag_bits & 0x800:
                with suppress(UnicodeError):  # a Mac writes UTF-8 and does not say so
                    name = name.encode("cp437").decode()
            if member.flag_bits & 1 or member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
                raise ValueError(
                    f"root must be a zip without a password, stored or deflated, found {printable(name)} packed in"
                    f" another way in {self.root}: unpack it and give the folder"
                )
            if not name.endswith(("/", "\\")):
                yield _File(_plain(name), member.file_size, member.CRC, place)

    def _member(self, place: int, size: int) -> IO[bytes]:
        with _OPENING:
            archive = _open_zip(self.root, self._stamp, os.getpid())
        return archive.open(archive.filelist[place])


@lru_cache(maxsize=2)
def _open_zip(path: Path, stamp: int, process: int) -> zipfile.ZipFile:
    """One for each process: forked loaders would move each other's place in the file."""
    return zipfile.ZipFile(path)


class _Headers(io.BufferedReader):
    """A tar that is being listed: tarfile takes as much memory for a name as the header asks for."""

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size < _MEGABYTE:  # newer Pythons read a larger header a megabyte at a time
            raise tarfile.ReadError(f"a header of {size} bytes")
        return super().read(size)


class _Tar(_Archive):
    def __init__(self, root: Path, plain: Path) -> None:
        self._plain = plain
        super().__init__(root)

    def _list(self) -> Iterator[_File]:
        stamp = self.root.stat().st_mtime_ns
        with _Headers(io.FileIO(self._plain)) as file, tarfile.open(fileobj=file, mode="r:") as archive:
            while member := archive.next():
                vars(archive)["members"].clear()  # it would keep them all
                if member.isreg() and not member.issparse():
                    yield _File(_plain(member.name), member.size, stamp, member.offset_data)
                elif not member.isdir():
                    self.left_out.add(member.name, "a link or no ordinary file", is_loss=True)
            file.seek(archive.offset)
            if any(file.read(512)):  # tarfile takes a damaged header for the end
                raise tarfile.ReadError(f"no header at byte {archive.offset:,}")

    @contextmanager
    def _member(self, place: int, size: int) -> Iterator[Any]:
        member = tarfile.TarInfo()
        member.offset_data, member.size = place, size
        with tarfile.open(self._plain, "r:") as archive:
            yield archive.extractfile(member)


def _unpacked(archive: Path, packer: Any) -> Path:
    """A compressed tar as a plain one in the cache folder: the compressed one can only be read from its beginning."""
    found = archive.stat()
    target = place_for(archive) / f"{found.st_size}-{found.st_mtime_ns}.tar"
    if target.is_file():
        return target
    target.parent.mkdir(0o700, parents=True, exist_ok=True)
    for older in target.parent.glob("*.tar"):
        if older != target:
            older.unlink(missing_ok=True)
    with replaced(target) as temporary, archive.open("rb") as raw, packer(raw) as packed, temporary.open("wb") as plain:
        megabytes = range(1, found.st_size // _MEGABYTE + 2)
        for megabyte in with_progress(megabytes, len(megabytes), f"unpacking {printable(archive.name)}, megabytes"):
            while raw.tell() < megabyte * _MEGABYTE and (block := packed.read(_MEGABYTE)):
                _check_unpacked(archive, plain.tell() + len(block))
                plain.write(block)
    return target
