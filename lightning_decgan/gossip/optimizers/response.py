"""Estimates a parameter's *response*: how far it moves in one batch for each unit that is added to its gradient.

That is the learning rate for plain SGD, and the learning rate over the root of the second moment for Adam. The
correction for sites (`correction/correction.py`) needs it to turn a distance between two workers back into a gradient.
SOAP's second moment is in rotated coordinates, which belong to no block, so all blocks of a parameter get its mean.

Of any other optimizer, such as Lion or Muon, some steps are measured. If gradients that are mostly noise of size g give
steps of size s, the response is `s / g * √((1 + b) / (1 - b))`: momentum b shrinks noise by that root, but not a bias.

All that touches tensors takes many parameters at once, because each operation on a GPU costs the host time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.profile import DIVISORS, SECOND_MOMENTS, OptimizerProfile
from lightning_decgan.gossip.tensors.device import CPU, bundles
from lightning_decgan.gossip.tensors.fragments import BLOCK, read_elements
from lightning_decgan.utils.local_state import LOCAL_KEY, has_local_state

# When a learning rate falls, workers are still apart by earlier steps and by rounding. So the rate that is assumed
# falls by at most this factor in a batch, and not below this fraction of its peak.
_RATE_DECAY, _LEAST_RATE = 0.98, 0.05
_SIZE_STEPS, _SIZE_DECAY = 8, 0.9  # the gradient's size is measured this rarely, and falls by at most this factor
_MOST_DIVISOR = 2.0  # as a multiple of that size
# A site's bias adds to the divisor with this weight, and raises it by at most this factor. With a larger weight, sites
# that do not differ would amplify the noise in their corrections. With a larger factor, a flat loss would be unstable.
_BIAS_WEIGHT, _MOST_RISE = 2.0, 2.0
_MEASURED = "<measured>"  # stands for the divisor of an optimizer whose state has no known one
_FREQUENCY_STEPS = 256  # the memory of `frequency`


class Piece(NamedTuple):
    """Some consecutive blocks of one parameter, for `Response.write_blocks`.

    Attributes:
        response: follows the parameter.
        elements: the parameter's real numbers in these blocks.
        biases: the size of the correction in each block. Where it is large, the response counts as smaller.
        factor: multiplies the response.
        target: gets the product for each block.
    """

    response: Response
    elements: slice
    biases: Tensor
    factor: float
    target: Tensor


class Response:
    """Follows the optimizer steps of one parameter.

    Attributes:
        sign: -1 if the optimizer maximizes, else 1.
        lag_steps: by how many steps momentum delays the effect of a gradient.
        frequency: the fraction of the optimizer's recent steps in which the parameter had a gradient.
        idle_steps: how often the optimizer has stepped since the parameter last had a gradient.
        has_gradient: whether each of the parameter's real numbers has ever had a gradient other than zero. It is None
            unless the optimizer has a divisor, because only such an optimizer magnifies a tiny gradient.
    """

    def __init__(self) -> None:
        self.sign, self.lag_steps = 1, 0.0
        self.frequency, self.idle_steps, self._seen_steps = 1.0, 0, 0
        self.has_gradient: Tensor | None = None
        self._batch_rate = self._rate = self._peak_rate = 0.0
        self._state: Mapping[str, Any] = {}
        self._divisor: str | None = None  # a key of the state
        self._beta = self._eps = 0.0
        self._steps = 0
        self._size: Tensor | None = None  # the root mean square of recent gradients, before their correction
        self._measured: Tensor | None = None  # that of corrected gradients, and of the steps that a rate of 1 gives

    @staticmethod
    def see_gradients(gradients: Mapping[Response, Tensor], loss_scale: Tensor | None) -> None:
        """Record the sizes and the zeros of gradients that have not been corrected yet."""
        for bundle in bundles(gradients.items(), itemgetter(1)):
            if divided := {each: gradient for each, gradient in bundle if each._divisor is not None}:
                Response._see_zeros(divided)
            if due := {each: gradient for each, gradient in bundle if each._is_size_due}:
                Response._see_sizes(due, loss_scale)

    @property
    def _is_size_due(self) -> bool:
        return self._size is None or self._steps % _SIZE_STEPS == 0

    @staticmethod
    def _see_zeros(gradients: Mapping[Response, Tensor]) -> None:
        reals = [torch.view_as_real(each.resolve_conj()) if each.is_complex() else each for each in gradients.values()]
        found, masks = [torch.empty_like(real, dtype=torch.bool) for real in reals], []
        for response, new in zip(gradients, found, strict=True):
            if response.has_gradient is None:
                response.has_gradient = torch.zeros_like(new)
            masks.append(response.has_gradient.view(torch.uint8))
        torch._foreach_copy_(found, reals)
        # A logical or. torch has none for lists, and adding booleans is slow on the CPU.
        torch._foreach_maximum_(masks, [new.view(torch.uint8) for new in found])

    @staticmethod
    def _see_sizes(gradients: Mapping[Response, Tensor], loss_scale: Tensor | None) -> None:
        sizes = torch.stack(torch._foreach_norm([*gradients.values()])).float()
        torch._foreach_div_(sizes.unbind(), [math.sqrt(gradient.numel()) for gradient in gradients.values()])
        sizes = (sizes if loss_scale is None else sizes / loss_scale).nan_to_num(0.0, 0.0)
        earlier = [size if each._size is None else each._size for each, size in zip(gradients, sizes, strict=True)]
        for response, size in zip(gradients, torch.maximum(sizes, _SIZE_DECAY * torch.stack(earlier)), strict=True):
            response._size = size

    def see_step(
        self, optimizer: Optimizer, group: Mapping[str, Any], parameter: Tensor, profile: OptimizerProfile
    ) -> None:
        """Record the step that an optimizer is about to take."""
        self.idle_steps = 0 if parameter.grad is not None else self.idle_steps + 1
        self._seen_steps += 1
        self.frequency += ((not self.idle_steps) - self.frequency) / min(self._seen_steps, _FREQUENCY_STEPS)
        state = getattr(optimizer, "state", {}).get(parameter, {})
        rate, divisor = group.get("lr"), _divisor_in(state, parameter)
        momentum = min(float(group.get("momentum") or 0.0), 0.999)
        first_beta, second_beta, *_ = (float(each or 0.0) for each in group.get("betas") or (momentum, 0.0))
        gain = 1 / (1 - momentum)
        if rate is None or not (divisor or profile.step == "proportional"):
            if profile.state_names and not state:  # the first step has yet to make it
                return
            if profile.state_names.isdisjoint(DIVISORS):  # then the second beta may be momentum too, as Lion's is
                first_beta = max(first_beta, second_beta)
            divisor, gain = _MEASURED, math.sqrt((1 + first_beta) / (1 - first_beta))
        self._state, self._divisor = state, divisor
        self.lag_steps = first_beta / (1 - first_beta) + 1 / self.frequency - 1
        self._beta = second_beta if divisor in (*SECOND_MOMENTS, LOCAL_KEY) else 0.0
        self._eps = eps if isinstance(eps := group.get("eps"), float) else 0.0
        self.sign = -1 if group.get("maximize") else 1
        self._batch_rate += gain * (1.0 if rate is None else float(rate))
        self._steps += parameter.grad is not None

    def measure_step(self, parameter: Tensor, rate: float | Tensor | None) -> list[Callable[[], None]]:
        """Begin to measure a step whose gradient has been corrected, if that is due; returns what to call after it."""
        is_due = self._divisor == _MEASURED and (self._measured is None or self._steps % _SIZE_STEPS == 0)
        if not is_due or parameter.grad is None or not (unit := 1.0 if rate is None else float(rate)):
            return []
        gradient_size, before = _root_mean_square(parameter.grad.to_dense()), parameter.detach().clone()

        def end() -> None:
            sizes = torch.stack([gradient_size, _root_mean_square(before.sub_(parameter.detach())) / unit])
            earlier = sizes if self._measured is None else self._measured
            self._measured = torch.where(sizes.isfinite(), earlier.lerp(sizes, 0.5), earlier).nan_to_num(0.0, 0.0)

        return [end]

    def end_batch(self) -> None:
        """Update the learning rate from the steps of a batch, of which there may be several or none."""
        self._peak_rate = max(self._peak_rate, self._batch_rate)
        self._rate = max(self._batch_rate, _RATE_DECAY * self._rate, _LEAST_RATE * self._peak_rate)
        self._batch_rate = 0.0

    @property
    def is_known(self) -> bool:
        """Whether an optimizer has moved the parameter, and it is known how far."""
        return self._rate > 0 and self._steps > 0 and (self._divisor != _MEASURED or self._measured is not None)

    @staticmethod
    def write_blocks(pieces: Sequence[Piece]) -> None:
        """Write the response of each block, times its piece's factor, to the piece's target."""
        for bundle in bundles(pieces, Response._source, key=lambda piece: (piece.factor, piece.response._settings)):
            first, counts = bundle[0], [len(piece.target) for piece in bundle]
            values = first.response._of_blocks(bundle) * first.factor
            if not isinstance(values, Tensor):
                values = first.target.new_full((sum(counts),), values)
            torch._foreach_copy_([piece.target for piece in bundle], values.split(counts))

    @staticmethod
    def _source(piece: Piece) -> Tensor:
        """Return the largest tensor that is touched for a piece: the divisor in the optimizer's state, if any."""
        divisor = piece.response._state.get(piece.response._divisor or "", piece.target)
        source: Tensor = divisor["exp_avg_sq"] if isinstance(divisor, Mapping) else divisor
        return source

    @property
    def _settings(self) -> Hashable:
        """All that `_of_blocks` takes from this response for the others of its bundle too."""
        step = None if isinstance(self._step, Tensor) else self._step
        return self._rate, self._divisor, self._divisor in self._state, self._size is None, self._beta, self._eps, step

    @property
    def _step(self) -> Any:
        """The optimizer's count of steps. It stays a tensor on a device, where reading it would wait for the batch."""
        state = self._state.get(LOCAL_KEY, {}) if self._divisor == LOCAL_KEY else self._state
        step = state.get("step", self._steps)
        return float(step) if isinstance(step, Tensor) and step.is_cpu else step

    def _of_blocks(self, pieces: Sequence[Piece]) -> Tensor | float:
        """Return the response of each block of pieces that share this one's settings, or one number for all."""
        if self._divisor is None or self._size is None:
            return self._rate
        if self._divisor not in (_MEASURED, *self._state):  # the program has cleared the state
            return math.inf

        def for_each_block(numbers: Iterable[Any]) -> Tensor:
            return torch.cat([each.expand(len(piece.target)) for each, piece in zip(numbers, pieces, strict=True)])

        rates: Tensor | float = self._rate
        if self._divisor == _MEASURED:
            measured: list[Any] = [piece.response._measured for piece in pieces]
            divisors, step_sizes = map(for_each_block, torch.stack(measured).T)
            rates = self._rate * step_sizes
        elif self._divisor == LOCAL_KEY:
            means = torch._foreach_norm([*map(self._source, pieces)], 1)  # the moments are not negative
            torch._foreach_div_(means, [self._source(piece).numel() for piece in pieces])
            divisors = for_each_block(means).sqrt_().to(self._size)
        else:
            moments = [read_elements(self._source(piece), piece.elements) for piece in pieces]
            divisors = _block_means(moments, DIVISORS[self._divisor]).to(self._size.device)
        if isinstance(step := self._step, Tensor):
            step = for_each_block(piece.response._step for piece in pieces)
        divisors /= (1 - self._beta**step) ** 0.5  # Adam's bias correction
        # A correction that swings raises the second moment. Without the limit that would make it swing ever more.
        sizes = for_each_block(piece.response._size for piece in pieces)
        divisors.clamp_(max=_MOST_DIVISOR * sizes).add_(self._eps)
        biases = torch.cat([piece.biases for piece in pieces])
        return rates / torch.hypot(divisors, _BIAS_WEIGHT * biases).clamp_(max=_MOST_RISE * divisors)

    def state_dict(self) -> dict[str, Any]:
        """Return all that was measured, on the CPU."""
        state = {name: value for name, value in vars(self).items() if name != "_state"}
        return _on_device(state, CPU)

    def load_state_dict(self, state: Mapping[str, Any], parameter: Tensor, optimizers: Iterable[Optimizer]) -> None:
        """Restore `state_dict`, after the optimizers have been restored."""
        vars(self).update(_on_device(state, parameter.device))
        states = (getattr(optimizer, "state", {}).get(parameter) for optimizer in optimizers)
        self._state = next(filter(None, states), {})


def _block_means(tensors: Sequence[Tensor], power: float) -> Tensor:
    """Return the mean of a power of the numbers in each block of flat tensors, each of which begins a new block."""
    zeros, parts, ends, blocks = tensors[0].new_zeros(BLOCK), [], {}, 0
    for tensor in tensors:
        parts.append(tensor)
        blocks += math.ceil(len(tensor) / BLOCK)
        if tail := len(tensor) % BLOCK:
            parts.append(zeros[tail:])
            ends[blocks - 1] = BLOCK / tail
    means = torch.cat(parts).float().pow_(power).view(-1, BLOCK).mean(1)
    if ends:  # their padding must not count
        torch._foreach_mul_([means[block] for block in ends], [*ends.values()])
    return means


def _root_mean_square(tensor: Tensor) -> Tensor:
    return torch.linalg.vector_norm(tensor.detach()).float() / math.sqrt(tensor.numel())


def _on_device(state: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
    return {name: value.to(device, copy=True) if isinstance(value, Tensor) else value for name, value in state.items()}


def _divisor_in(state: Mapping[str, Any], parameter: Tensor) -> str | None:
    """Return the entry of a parameter's state by which its optimizer divides the steps, if it is a known one."""
    divisors = (name for name in DIVISORS if name in state and _is_like(state[name], parameter))
    return next(divisors, LOCAL_KEY if has_local_state(state) else None)


def _is_like(value: object, parameter: Tensor) -> bool:
    """Whether a value of an optimizer's state is a plain tensor with one number for each of the parameter's."""
    is_plain = type(value) is Tensor and (value.is_floating_point() or value.is_complex())
    return is_plain and getattr(value, "shape", None) == parameter.shape
