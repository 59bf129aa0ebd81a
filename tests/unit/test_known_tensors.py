"""A checkpoint file is cut and completed byte for byte."""

import io

import pytest
import torch

from lightning_decgan.strategy.checkpoints.known_tensors import KnownTensors, cut_out, find_parts


def travel(saved, own):
    """Return how many bytes of a file with `saved` travel to a worker that has the tensors `own`."""
    torch.save(saved, file := io.BytesIO())
    size_bytes, parts = len(file.getvalue()), find_parts(file)
    known = KnownTensors(own, parts)
    left_out = [part for part in parts if part.digest in known.digests]
    cut_out(file, left_out, rest := io.BytesIO(), size_bytes)
    rest.seek(0)
    known.put_back(rest, left_out, arrived := io.BytesIO(), size_bytes)
    assert arrived.getvalue() == file.getvalue()
    return len(rest.getvalue())


@pytest.mark.parametrize(
    ("save", "keep"),
    [
        (torch.clone, torch.nn.Parameter),
        (torch.t, torch.t),
        (lambda base: base[:50], lambda base: base[:50]),
        (torch.clone, lambda base: torch.stack([base, -base])[0]),
        (torch.Tensor.bfloat16, torch.clone),
    ],
    ids=["a parameter", "transposed", "a view in both", "a view in the model", "converted after loading"],
)
def test_a_tensor_that_the_receiver_has_does_not_travel(save, keep):
    base, adapter = torch.randn(100, 100), torch.randn(500)
    saved = {"base": save(base), "adapter": adapter, "twin": save(base.clone())}
    own = [keep(base), torch.randn(500), torch.empty(100, 100, device="meta"), torch.eye(100).to_sparse()]
    assert adapter.nbytes < travel(saved, own) < 3 * adapter.nbytes


def test_a_tensor_that_differs_in_one_number_travels():
    base = torch.randn(100, 100)
    own = base.clone()
    own[37, 5] += 1
    assert travel(base, [own]) > base.nbytes


def test_a_file_of_another_format_is_sent_whole():
    assert find_parts(io.BytesIO(b"encrypted" * 1000)) == []
