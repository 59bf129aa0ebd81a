"""The ways in which a file of `torch.save` arrives damaged."""

import io
import zipfile

import torch


def damaged_forms(whole: bytes) -> dict[str, bytes]:
    """Return the contents of damaged files, by the kind of damage."""
    archive = zipfile.ZipFile(io.BytesIO(whole))
    tensors = [archive.read(name) for name in archive.namelist() if "/data/" in name]
    numbers = next(each for each in reversed(tensors) if len(each) > 100 and any(each))
    torch.save({"weight": torch.ones(3)}, other := io.BytesIO())
    return {
        "half": whole[: len(whole) // 2],
        "empty": b"",
        "zeros": bytes(len(whole)),
        "a zeroed tensor": whole.replace(numbers, bytes(len(numbers))),
        "text": b"<html>Not found</html>",
        "other tensors": other.getvalue(),
    }
