"""Finds the parameters that some worker has trained. Only those gossip, and they do so for the rest of the run.

A worker trains a parameter if

- an optimizer holds it while it requires or has a gradient, or
- no optimizer holds it, a backward pass has reached it, and the program has changed it by hand.

These are the parameters that DDP keeps equal by averaging their gradients. All others start equal, and either stay so
or follow the trained ones, as a moving average does. Workers that find different parameters tell each other.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterable, Sequence

from torch import Tensor
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_decgan.gossip.optimizers.probe import held, is_dense
from lightning_decgan.gossip.tensors.views import sample
from lightning_decgan.utils.checksum import checksums

_LOOK_STEPS = 32  # changes by hand are looked for after so many steps, and at the powers of two before
_SAMPLED_NUMBERS = 4096


class TrainedParameters:
    """The parameters of a module that this worker knows to be trained.

    Args:
        module: the model.
        optimizers: returns the optimizers that train it.
        declared: parameters that count as trained from the start, although their optimizers are not known yet.

    Attributes:
        changes: grows whenever `current` may have changed.
    """

    def __init__(
        self, module: Module, optimizers: Callable[[], Sequence[Optimizer]], declared: Iterable[Tensor] = ()
    ) -> None:
        self._module, self._optimizers = module, optimizers
        self._declared = {*declared}
        self._known = {*self._declared}
        self._has_begun = False
        self.changes = 0
        self._outside: list[Tensor] = []  # the parameters that no optimizer holds, and that have had no gradient
        self._hooks: dict[Tensor, RemovableHandle] = {}
        self._reached: dict[Tensor, str | None] = {}  # those that have had one, each with a checksum from that time
        self._find_outside()

    def current(self) -> set[Tensor]:
        """Return the trained parameters. Until the first step, that is an estimate, as hooks may still freeze some."""
        if self._has_begun:
            return self._known
        in_optimizers = held(self._optimizers())
        return self._known.union([*filter(_can_step, in_optimizers)] or in_optimizers)  # players may all begin frozen

    def in_optimizers(self) -> set[Tensor]:
        """Return the parameters that optimizers hold or will hold, whether or not they are frozen."""
        return self._declared.union(held(self._optimizers()))

    def see_optimizers(self, optimizers: Sequence[Optimizer]) -> list[Tensor]:
        """Add the parameters that these optimizers can change now, and return those that are new."""
        new = [each for each in held(optimizers) if each not in self._known and _can_step(each)]
        if new or not self._has_begun:
            self._has_begun = True
            self._add(new)
        return new

    def see_batch(self, steps: int) -> None:
        """Add the parameters that the batch with this number has trained. This rarely waits for a GPU."""
        self.see_optimizers(self._optimizers())
        is_due = steps.bit_count() == 1 or steps % _LOOK_STEPS == 0
        if is_due:
            self._find_outside()
        self._watch_gradients()
        if reached := [each for each, before in self._reached.items() if is_due or before is None]:
            samples = {str(index): sample(each, _SAMPLED_NUMBERS) for index, each in enumerate(reached)}
            now = checksums(samples)
            for index, parameter in enumerate(reached):
                before, self._reached[parameter] = self._reached[parameter], now[str(index)]
                if before not in (None, now[str(index)]):
                    self._add([parameter])

    def add_names(self, names: Collection[str]) -> None:
        """Add the parameters that have gossiped in the run which this worker resumes or joins."""
        self._has_begun = True
        self._add([parameter for name, parameter in self._module.named_parameters() if name in names])

    def encode(self, names: Collection[str]) -> str:
        """Return a short text from which another worker's `add_encoded` learns the parameters among these names."""
        own = [name for name, _ in self._module.named_parameters()]
        bits = sum(1 << index for index, name in enumerate(own) if name in names)
        return f"{zlib.crc32(' '.join(own).encode()):x} {bits:x}"

    def add_encoded(self, text: str) -> None:
        """Add the parameters of another worker's `encode`, unless its model has other parameters at present."""
        model, bits = (int(part, 16) for part in text.split())
        if model == int(self.encode(()).split()[0], 16):
            self._add([each for index, each in enumerate(self._module.parameters()) if bits >> index & 1])

    def names(self) -> set[str]:
        """Return the names of the trained parameters."""
        trained = self.current()
        return {name for name, parameter in self._module.named_parameters() if parameter in trained}

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _add(self, parameters: Sequence[Tensor]) -> None:
        self._known.update(parameters)
        for parameter in parameters:
            self._reached.pop(parameter, None)
        self.changes += 1

    def _find_outside(self) -> None:
        present = [each for each in self._module.parameters() if not is_lazy(each) and is_dense(each)]
        outside = {*present} - self._known - self.in_optimizers()
        self._reached = {each: before for each, before in self._reached.items() if each in outside}
        self._outside = [each for each in present if each in outside and each.is_leaf]
        self.close()
        self._watch_gradients()

    def _watch_gradients(self) -> None:
        """Put a hook on the parameters outside the optimizers, as the program may clear their gradients at once."""
        for parameter in self._outside:
            if parameter.grad is not None:
                self._see_gradient(parameter)
            elif parameter.requires_grad and parameter not in self._hooks and parameter not in self._reached:
                self._hooks[parameter] = parameter.register_post_accumulate_grad_hook(self._see_gradient)

    def _see_gradient(self, parameter: Tensor) -> None:
        if parameter not in self._known:
            self._reached.setdefault(parameter, None)


def _can_step(parameter: Tensor) -> bool:
    return parameter.requires_grad or parameter.grad is not None
