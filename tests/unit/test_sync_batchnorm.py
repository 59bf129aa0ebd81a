"""The layers of `sync_batchnorm=True` against BatchNorm on the whole batch. Threads stand for a group's members."""

import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from lightning_decgan.strategy.sync_batchnorm import _normalize

SIZES = (5, 1, 3)


class Threads:
    """What the layers need of a group."""

    def __init__(self):
        self._barrier, self._parts = threading.Barrier(len(SIZES), timeout=60), {}

    def gather(self, what, value):
        self._barrier.wait()

    def average(self, tensors, divisor):
        (tensor,) = tensors
        self._parts[threading.get_ident()] = tensor.clone()
        self._barrier.wait()
        tensor.copy_(sum(self._parts.values()) / divisor)


@pytest.mark.parametrize(("kind", "shape"), [(nn.BatchNorm1d, ()), (nn.BatchNorm2d, (2, 3))])
@pytest.mark.parametrize(
    "settings", [{}, {"momentum": None}, {"affine": False}, {"track_running_stats": False}], ids=str
)
def test_outputs_gradients_and_statistics_are_those_of_the_whole_batch(kind, shape, settings):
    generator = torch.Generator().manual_seed(0)
    inputs, slopes = 3 + torch.randn(2, sum(SIZES), 4, *shape, dtype=torch.float64, generator=generator)
    whole, group = kind(4, dtype=torch.float64, **settings), Threads()
    for parameter in whole.parameters():
        nn.init.normal_(parameter, generator=generator)
    layers = [copy.deepcopy(whole) for _ in SIZES]

    def two_passes(layer, batch, its_slopes):
        batch = batch.clone().requires_grad_()
        for factor in (1, 2):
            outputs = layer(factor * batch) if layer is whole else _normalize(layer, factor * batch, group)
            (outputs * its_slopes).square().sum().backward()
        return outputs, batch.grad

    with ThreadPoolExecutor(len(SIZES)) as pool:
        outputs, gradients = zip(*pool.map(two_passes, layers, inputs.split(SIZES), slopes.split(SIZES)), strict=True)
    exact = {"rtol": 1e-10, "atol": 1e-10}
    torch.testing.assert_close((torch.cat(outputs), torch.cat(gradients)), two_passes(whole, inputs, slopes), **exact)
    for name, parameter in whole.named_parameters():
        torch.testing.assert_close(sum(layer.get_parameter(name).grad for layer in layers), parameter.grad, **exact)
    for layer in layers:
        torch.testing.assert_close([*layer.buffers()], [*whole.buffers()], **exact)
