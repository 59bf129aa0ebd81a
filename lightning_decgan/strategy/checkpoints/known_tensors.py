"""Cuts out of a checkpoint file the tensors that its receiver already has, and puts them back in there.

A file of `torch.save` is a zip archive that holds each tensor's bytes as they are. So this works on bytes alone:
nothing is unpickled, and the file that arrives equals the one that was sent. A file of another format has no `Part`.
"""

from __future__ import annotations

import hashlib
import struct
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, NamedTuple

import torch
from torch import Tensor

from lightning_decgan.utils.casting import as_bytes

_LEAST_BYTES = 1 << 10  # a smaller tensor is not worth its digest
_READ_BYTES = 1 << 20
_HEADER = struct.Struct("<26xHH")  # precedes a member of a zip archive, and ends with the sizes of two more fields
_HALVES = torch.bfloat16, torch.float16


class Part(NamedTuple):
    """A range of a file's bytes, with their SHA-256."""

    offset: int
    size_bytes: int
    digest: str


def find_parts(file: IO[bytes]) -> list[Part]:
    """Return where the tensors of a file lie, in order."""
    try:
        with zipfile.ZipFile(file) as archive:
            members = sorted(archive.infolist(), key=lambda member: member.header_offset)
    except zipfile.BadZipFile:
        return []
    parts = []
    for member in members:
        if member.compress_type == zipfile.ZIP_STORED and member.file_size >= _LEAST_BYTES:
            file.seek(member.header_offset)
            offset = member.header_offset + _HEADER.size + sum(_HEADER.unpack(file.read(_HEADER.size)))
            parts.append(Part(offset, member.file_size, digest_of(file, offset, member.file_size)))
    return parts


def digest_of(file: IO[bytes], offset: int, size_bytes: int) -> str:
    """Return the SHA-256 of a range of a file."""
    file.seek(offset)
    digest = hashlib.sha256()
    for piece in _pieces(file, size_bytes):
        digest.update(piece)
    return digest.hexdigest()


class KnownTensors:
    """Those of a worker's tensors that have the bytes of a part.

    Attributes:
        digests: of the parts that this worker has.
    """

    def __init__(self, tensors: Iterable[Tensor], parts: Sequence[Part]) -> None:
        sizes, wanted = {part.size_bytes for part in parts}, {part.digest for part in parts}
        self._found: dict[str, tuple[Tensor, torch.dtype]] = {}
        for tensor, dtype in _forms(tensors):
            if tensor.numel() * dtype.itemsize in sizes:
                digest = hashlib.sha256(_bytes(tensor, dtype)).hexdigest()
                if digest in wanted:
                    self._found[digest] = tensor, dtype
        self.digests = [*self._found]

    def put_back(self, rest: IO[bytes], parts: Sequence[Part], target: IO[bytes], size_bytes: int) -> None:
        """Write the file of `size_bytes` from which `cut_out` has left `rest`."""
        for part in parts:
            target.writelines(_pieces(rest, part.offset - target.tell()))
            target.write(_bytes(*self._found[part.digest])[: part.size_bytes])
        target.writelines(_pieces(rest, size_bytes - target.tell()))


def cut_out(file: IO[bytes], parts: Sequence[Part], rest: IO[bytes], size_bytes: int) -> None:
    """Write to `rest` all of a file of `size_bytes` but these parts."""
    file.seek(0)
    for part in parts:
        rest.writelines(_pieces(file, part.offset - file.tell()))
        file.seek(part.offset + part.size_bytes)
    rest.writelines(_pieces(file, size_bytes - file.tell()))


def _forms(tensors: Iterable[Tensor]) -> Iterator[tuple[Tensor, torch.dtype]]:
    """Yield each form in which a checkpoint may hold these tensors."""
    storages = set()
    for tensor in (each.data for each in tensors):
        if type(tensor) is not Tensor or tensor.layout != torch.strided or tensor.is_meta or tensor.is_quantized:
            continue
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in storages:  # torch saves the whole storage of a view
            storages.add(storage.data_ptr())
            yield tensor.new_empty(0, dtype=torch.uint8).set_(storage), torch.uint8
        if tensor.nbytes != storage.nbytes():
            yield tensor, tensor.dtype
        if tensor.dtype == torch.float32:  # Lightning loads a checkpoint before it applies `precision="bf16-true"`
            yield from ((tensor, dtype) for dtype in _HALVES)


def _bytes(tensor: Tensor, dtype: torch.dtype) -> memoryview:
    return as_bytes(tensor.cpu().to(dtype)).numpy().data


def _pieces(file: IO[bytes], size_bytes: int) -> Iterator[bytes]:
    while size_bytes > 0 and (piece := file.read(min(size_bytes, _READ_BYTES))):
        size_bytes -= len(piece)
        yield piece
