"""Draw images from a generator, also in the middle of its training, without changing anything in it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar

import numpy as np
import torch
from torch import Tensor, nn

from lightning_decgan.data.class_table import ClassTable
from lightning_decgan.gan.calls import call_generator, missing_axes, with_axes
from lightning_decgan.utils.checks import check_integer


@contextmanager
def evaluating(network: nn.Module) -> Iterator[None]:
    """Evaluation mode within the block; afterwards each submodule has its own mode again."""
    training = [module for module in network.modules() if module.training]
    network.eval()
    try:
        yield
    finally:
        for module in training:
            module.training = True


is_seeded = ContextVar("is_seeded", default=False)
"""Whether the code runs within :func:`seeded`."""


@contextmanager
def seeded(seed: int | None, device: torch.device) -> Iterator[None]:
    """Random numbers from ``seed`` on the CPU and on ``device`` within the block; None: from the global state.

    Example:
        >>> with seeded(0, torch.device("cpu")):
        ...     first = torch.rand(3)
        >>> with seeded(0, torch.device("cpu")):
        ...     bool((torch.rand(3) == first).all())
        True
        >>> with seeded(1 << 32, torch.device("cpu")):
        ...     bool((torch.rand(3) == first).any())
        False
    """
    if seed is None:
        yield
        return
    token = is_seeded.set(True)
    try:
        with _forked(seed, device):
            yield
    finally:
        is_seeded.reset(token)


@contextmanager
def _forked(seed: int, device: torch.device) -> Iterator[None]:
    if device.type == "cpu":
        if seed >= 2**32:  # of which torch would use the last 32 bits only
            seed = int(np.random.SeedSequence(seed).generate_state(1)[0])
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            yield
    else:
        module = torch.get_device_module(device)
        with torch.random.fork_rng(devices=[device], device_type=device.type):
            torch.default_generator.manual_seed(seed)  # torch.manual_seed would reseed every device
            # of several GPUs the current one would be seeded, which need not be this one
            with module.device(device) if hasattr(module, "device") else nullcontext():
                module.manual_seed(seed)
            yield


def full_precision(tensor: Tensor) -> Tensor:
    """The tensor in float32 if it has half precision, untouched otherwise."""
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor


def taking_turns(labels: Tensor) -> Tensor:
    """Reorder sorted classes so that they come in turn, each until it is used up.

    Example:
        >>> taking_turns(torch.tensor([0, 0, 0, 1, 2, 2]))
        tensor([0, 1, 2, 0, 2, 0])
    """
    if labels.ndim != 1:
        return labels
    turns = torch.arange(len(labels), device=labels.device) - torch.searchsorted(labels, labels)
    return labels[turns.argsort(stable=True)]


def in_proportion(labels: Tensor, n: int) -> Tensor:
    """``n`` classes, each as often in proportion as among ``labels``: scores compare images that are mixed alike.

    Conditions with more axes, such as vectors, are picked at even distances.

    Example:
        >>> in_proportion(torch.tensor([1, 0, 1, 1]), 8)
        tensor([0, 0, 1, 1, 1, 1, 1, 1])
    """
    ordered = labels.sort().values if labels.ndim == 1 else labels
    return ordered[torch.arange(n, device=labels.device) * len(labels) // n]


class Sampling:
    """What one can draw from a module that has a generator."""

    generator: nn.Module
    ema_generator: nn.Module | None
    latent_dim: int
    num_classes: int | None
    _takes_input = False  # whether the generator maps an input to a sample
    _latent_axes: int | None = None  # 2 if the generator takes (n, z, 1, 1); found out at its first call
    class_table: ClassTable | None = None  # where sites have data of their own; `num_classes` then counts its slots

    def sample_latent(self, n: int) -> Tensor:
        """Latents ``(n, latent_dim)`` from N(0, I), on the generator's device."""
        like = next(self.generator.parameters())
        return torch.randn(n, self.latent_dim, device=like.device, dtype=like.dtype)

    def classes_in_turn(self, n: int) -> Tensor | None:
        """The classes 0, 1, 2, ... in turn for ``n`` images; None without classes.

        If several sites have trained the GAN, each has its share of the images, and its classes come in turn.
        """
        if self.class_table is not None:
            return torch.tensor(self.class_table.draw(n), device=self._sampling_device)
        return None if self.num_classes is None else torch.arange(n, device=self._sampling_device) % self.num_classes

    @torch.no_grad()
    def sample(
        self, n: int, *, labels: Tensor | int | None = None, seed: int | None = None, ema: bool = True
    ) -> Tensor:
        """Generate images in evaluation mode, on the module's device.

        Args:
            n: How many.
            labels: The classes ``(n,)``, or one class for all; None takes all in turn. Pass vectors if your
                ``real_labels`` returns vectors.
            seed: Seeds the latents, and leaves the global random state alone.
            ema: Use the averaged generator, if there is one.
        """
        check_integer("n", n, 1)
        with seeded(seed, self._sampling_device):
            return self.render(self.sample_latent(n), labels=labels, ema=ema)

    @torch.no_grad()
    def render(self, latent: Tensor, *, labels: Tensor | int | None = None, ema: bool = True) -> Tensor:
        """The images of latents ``(n, latent_dim)``; the other arguments and the result are those of :meth:`sample`."""
        if self._takes_input:
            raise ValueError(
                "this generator needs an input: call translate(inputs), and give callbacks that draw samples a function"
                " that does so, as sample=..."
            )
        latent = latent if latent.is_floating_point() else latent.float()
        return self._run_generator(ema, latent, self._classes(len(latent), labels))

    @torch.no_grad()
    def translate(self, inputs: Tensor, *, seed: int | None = None, ema: bool = True) -> Tensor:
        """Like :meth:`sample`, for a generator with an input: generate one sample for each of ``inputs``."""
        if not self._takes_input:
            raise ValueError("translate needs a subclass that overrides generator_input: call sample(n)")
        with seeded(seed, self._sampling_device):
            latent = self.sample_latent(len(inputs)) if self.latent_dim else None
            return self._run_generator(ema, latent, inputs.to(self._sampling_device))

    def _run_generator(self, ema: bool, latent: Tensor | None, labels: Tensor | None) -> Tensor:
        network = self.ema_generator if ema and self.ema_generator is not None else self.generator
        with evaluating(network):
            return full_precision(call_generator(network, *self._arguments_for(network, latent, labels)))

    def _arguments_for(
        self, network: nn.Module, latent: Tensor | None, labels: Tensor | None, *, cast: bool = True
    ) -> list[Tensor]:
        """What to call the generator, or a copy of it, with. ``cast`` converts floats to the dtype of its weights."""
        latent = latent if self.latent_dim or labels is None else None
        arguments = [each for each in (latent, labels) if each is not None]
        if cast:
            dtype = next(network.parameters()).dtype
            arguments = [each.to(dtype) if each.is_floating_point() else each for each in arguments]
        first, *others = arguments
        if not isinstance(first, Tensor) or first.ndim != 2:  # a subclass's latents may be anything
            return arguments
        if self._latent_axes is None:  # also after a first call with wrong arguments
            self._latent_axes = missing_axes(network, first, *others)
        return [with_axes(first, self._latent_axes), *others]

    @property
    def _sampling_device(self) -> torch.device:
        return next(self.generator.parameters()).device

    @property
    def _has_own_labels(self) -> bool:
        """Whether a subclass reads the labels of a batch, which may then be any tensors."""
        return False

    def _classes(self, n: int, labels: Tensor | int | None) -> Tensor | None:
        if self.num_classes is None:
            if labels is not None:
                raise ValueError("labels must be None: the generator has no classes (num_classes)")
            return None
        classes = torch.as_tensor(self.classes_in_turn(n) if labels is None else labels, device=None)
        classes = classes.expand(n) if classes.ndim == 0 else classes
        if classes.ndim > 1 and len(classes) == n and self._has_own_labels:
            return classes.to(self._sampling_device)
        valid = torch.arange(self.num_classes, device="cpu").to(classes)
        if classes.shape != (n,) or not bool(torch.isin(classes, valid).all()):
            raise ValueError(f"labels must be {n} classes from 0 to {self.num_classes - 1}, found {labels!r}")
        return classes.to(self._sampling_device)
