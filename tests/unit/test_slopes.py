"""The second derivatives that a GPU takes of convolutions, against torch's own in float64."""

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from lightning_decgan.gan import slopes


class Checkpointed(nn.Conv2d):
    def forward(self, maps):
        return checkpoint(super().forward, maps, use_reentrant=False)


LAYERS = {
    "plain": (2, lambda: nn.Conv2d(4, 4, 3, padding=1)),
    "strided with a rest": (2, lambda: nn.Conv2d(4, 4, 4, stride=(2, 3), padding=1)),
    "grouped and dilated": (2, lambda: nn.Conv2d(4, 4, 2, groups=2, dilation=2, bias=False)),
    "depthwise and frozen": (2, lambda: nn.Conv2d(4, 4, 3, groups=4).requires_grad_(False)),
    "reflected": (2, lambda: nn.Conv2d(4, 4, 3, padding="same", padding_mode="reflect")),
    "transposed": (2, lambda: nn.ConvTranspose2d(4, 4, 3, stride=2, padding=1, output_padding=1, groups=2)),
    "spectral": (2, lambda: spectral_norm(nn.Conv2d(4, 4, 3)).eval()),
    "checkpointed": (2, lambda: Checkpointed(4, 4, 3)),
    "of sequences": (1, lambda: nn.Conv1d(4, 4, 3, stride=2)),
    "of volumes": (3, lambda: nn.Conv3d(4, 4, 2)),
}


@pytest.fixture
def as_on_a_gpu(monkeypatch):
    monkeypatch.setattr(slopes, "_has_slow_second_derivatives", lambda device: True)


def torchs_slopes(totals, points):
    return torch.autograd.grad(totals, points, create_graph=True)


def penalized(name, take_slopes):
    """Return a loss with a penalty, of a network that calls its layer twice, and all that it has a gradient in."""
    torch.manual_seed(0)
    dimensions, make = LAYERS[name]
    layer, points = make().double(), torch.randn(2, 4, *[9] * dimensions, dtype=torch.float64, requires_grad=True)
    total = layer(layer(points).tanh_()).sin().sum()
    (found,) = take_slopes([total], [points])
    return total + found.square().sum(), [points, *(each for each in layer.parameters() if each.requires_grad)]


@pytest.mark.parametrize("name", LAYERS)
def test_the_gradients_of_a_penalty_are_torchs(name, as_on_a_gpu):
    found, expected = (torch.autograd.grad(*penalized(name, take)) for take in (slopes.slopes_of, torchs_slopes))
    torch.testing.assert_close(found, expected, rtol=1e-10, atol=1e-10)


def test_they_can_be_differentiated_once_more(as_on_a_gpu):
    def derivatives(take_slopes):
        loss, inputs = penalized("grouped and dilated", take_slopes)
        second = torch.autograd.grad(loss, inputs, create_graph=True)
        return torch.autograd.grad(sum(each.square().sum() for each in second), inputs)

    torch.testing.assert_close(derivatives(slopes.slopes_of), derivatives(torchs_slopes), rtol=1e-10, atol=1e-10)


def test_no_convolution_has_a_feature_map_as_its_kernel(as_on_a_gpu):
    def kernel_sizes(take_slopes):
        sizes = set()

        class Watching(TorchDispatchMode):
            def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
                if function is torch.ops.aten.convolution.default:
                    sizes.add(arguments[1].shape[-1])
                return function(*arguments, **keywords or {})

        loss, _ = penalized("plain", take_slopes)
        with Watching():
            loss.backward()
        return sizes

    assert (kernel_sizes(slopes.slopes_of), kernel_sizes(torchs_slopes)) == ({3}, {3, 9})
