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
from itertools import accumulate
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_decgan.gossip.optimizers.profile import DIVISORS, SECOND_MOMENTS, OptimizerProfile
from lightning_decgan.gossip.tensors.device import CPU, bundles, upload
from lightning_decgan.gossip.tensors.fragments import read_elements
from lightning_decgan.gossip.tensors.spans import BLOCK, divide_up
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
        rows: the place of these blocks in their span.
        factor: multiplies the response.
    """

    response: Response
    elements: slice
    rows: slice
    factor: float


class GroupStep:
    """The settings with which an optimizer is about to step a parameter group, read once for all its parameters."""

    def __init__(self, group: Mapping[str, Any], profile: OptimizerProfile) -> None:
        self.profile = profile
        self.rate = None if (rate := group.get("lr")) is None else float(rate)
        self.momentum = min(float(group.get("momentum") or 0.0), 0.999)
        self.betas = [float(each or 0.0) for each in group.get("betas") or (self.momentum, 0.0)][:2]
        self.eps = eps if isinstance(eps := group.get("eps"), float) else 0.0
        self.sign = -1 if group.get("maximize") else 1


class Response:
    """Follows the optimizer steps of one parameter.

    Attributes:
        sign: -1 if the optimizer maximizes, else 1.
        lag_steps: by how many steps momentum delays the effect of a gradient.
        frequency: the fraction of the optimizer's recent steps in which the parameter had a gradient.
        idle_steps: how often the optimizer has stepped since the parameter last had a gradient.
    """

    def __init__(self) -> None:
        self.sign, self.lag_steps = 1, 0.0
        self.frequency, self.idle_steps, self._seen_steps = 1.0, 0, 0
        self._batch_rate = self._rate = self._peak_rate = 0.0
        self._state: Mapping[str, Any] = {}
        self._divisor: str | None = None  # a key of the state
        self._beta = self._eps = 0.0
        self._steps = 0
        self._size: Tensor | None = None  # the root mean square of recent gradients, before their correction
        self._measured: Tensor | None = None  # that of corrected gradients, and of the steps that a rate of 1 gives

    @property
    def has_divisor(self) -> bool:
        """Whether the optimizer divides its steps by the size of the gradients, and so magnifies a tiny one."""
        return self._divisor is not None

    @staticmethod
    def see_gradients(responses: Sequence[Response], gradients: Sequence[Tensor], loss_scale: Tensor | None) -> None:
        """Record the sizes of dense gradients of one device and dtype, which have not been corrected yet."""
        pairs = zip(responses, gradients, strict=True)
        if due := {each: gradient for each, gradient in pairs if each._size is None or each._steps % _SIZE_STEPS == 0}:
            Response._see_sizes(due, loss_scale)

    @staticmethod
    def _see_sizes(gradients: Mapping[Response, Tensor], loss_scale: Tensor | None) -> None:
        sizes = torch.stack(torch._foreach_norm([*gradients.values()])).float()
        torch._foreach_div_(sizes.unbind(), [math.sqrt(gradient.numel()) for gradient in gradients.values()])
        sizes = (sizes if loss_scale is None else sizes / loss_scale).nan_to_num(0.0, 0.0)
        earlier = [size if each._size is None else each._size for each, size in zip(gradients, sizes, strict=True)]
        for response, size in zip(gradients, torch.maximum(sizes, _SIZE_DECAY * torch.stack(earlier)), strict=True):
            response._size = size

    def see_step(self, parameter: Tensor, state: Mapping[str, Any], step: GroupStep) -> None:
        """Record the step that an optimizer with this `state` of the parameter is about to take."""
        has_gradient = parameter.grad is not None
        self.idle_steps = 0 if has_gradient else self.idle_steps + 1
        self._seen_steps += 1
        self.frequency += (has_gradient - self.frequency) / min(self._seen_steps, _FREQUENCY_STEPS)
        rate, profile, divisor = step.rate, step.profile, self._divisor
        if state is not self._state or divisor not in state:
            divisor = _divisor_in(state, parameter)
        first_beta, second_beta = step.betas
        gain = 1 / (1 - step.momentum)
        if rate is None or not (divisor or profile.step == "proportional"):
            if profile.state_names and not state:  # the first step has yet to make it
                return
            if profile.state_names.isdisjoint(DIVISORS):  # then the second beta may be momentum too, as Lion's is
                first_beta = max(first_beta, second_beta)
            divisor, gain = _MEASURED, math.sqrt((1 + first_beta) / (1 - first_beta))
        self._state, self._divisor = state, divisor
        self.lag_steps = first_beta / (1 - first_beta) + 1 / self.frequency - 1
        self._beta = second_beta if divisor in (*SECOND_MOMENTS, LOCAL_KEY) else 0.0
        self._eps, self.sign = step.eps, step.sign
        self._batch_rate += gain * (1.0 if rate is None else rate)
        self._steps += has_gradient

    @property
    def is_measured(self) -> bool:
        """Whether the optimizer's state does not tell the response, so that some steps must be measured."""
        return self._divisor == _MEASURED

    def measure_step(self, parameter: Tensor, rate: float | None) -> list[Callable[[], None]]:
        """Begin to measure a step whose gradient has been corrected, if that is due; returns what to call after it."""
        is_due = self._measured is None or self._steps % _SIZE_STEPS == 0
        if not is_due or parameter.grad is None or not (unit := 1.0 if rate is None else rate):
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
    def write_blocks(pieces: Sequence[Piece], biases: Tensor, targets: Tensor) -> None:
        """Write the response of each block of the pieces, times its piece's factor.

        Args:
            pieces: some of a span's pieces.
            biases: the size of the correction in each block of the span. Where it is large, the response is smaller.
            targets: gets the product for each block of the span.
        """
        sources = [piece.response._source for piece in pieces]
        pairs = [(it, targets[it.rows] if its is None else its) for it, its in zip(pieces, sources, strict=True)]
        for bundle in bundles(pairs, itemgetter(1), key=lambda pair: (pair[0].factor, pair[0].response._settings)):
            alike, its_sources = zip(*bundle, strict=True)
            owners, rows = _index_blocks(alike, targets.device)
            values = alike[0].response._of_blocks(alike, its_sources, owners, biases[rows]) * alike[0].factor
            if not isinstance(values, Tensor):
                values = targets.new_full(rows.shape, values)
            targets.index_copy_(0, rows, values.to(targets.dtype))

    @property
    def _source(self) -> Tensor | None:
        """The divisor in the optimizer's state, if there is one."""
        divisor = self._state.get(self._divisor or "")
        source: Tensor | None = divisor["exp_avg_sq"] if divisor is not None and self._divisor == LOCAL_KEY else divisor
        return source

    @property
    def _settings(self) -> Hashable:
        """All that `_of_blocks` takes from this response for the others of its bundle too."""
        step = None if isinstance(step := self._step, Tensor) else step
        return self._rate, self._divisor, self._divisor in self._state, self._size is None, self._beta, self._eps, step

    @property
    def _step(self) -> Any:
        """The optimizer's count of steps. It stays a tensor on a device, where reading it would wait for the batch."""
        state = self._state.get(LOCAL_KEY, {}) if self._divisor == LOCAL_KEY else self._state
        step = state.get("step", self._steps)
        return float(step) if isinstance(step, Tensor) and step.is_cpu else step

    def _of_blocks(
        self, pieces: Sequence[Piece], sources: Sequence[Tensor], owners: Tensor, biases: Tensor
    ) -> Tensor | float:
        """Return the response of each block of pieces that share this one's settings, or one number for all.

        `sources` has the divisor of each piece. `owners` and `biases` have each block's piece and correction.
        """
        if self._divisor is None or self._size is None:
            return self._rate
        if self._divisor not in (_MEASURED, *self._state):  # the program has cleared the state
            return math.inf

        def for_each_block(numbers: Iterable[Any]) -> Tensor:
            return torch.stack([*numbers]).to(owners.device)[owners]

        rates: Tensor | float = self._rate
        if self._divisor == _MEASURED:
            measured: list[Any] = [piece.response._measured for piece in pieces]
            divisors, step_sizes = for_each_block(measured).T.contiguous()
            rates = self._rate * step_sizes
        elif self._divisor == LOCAL_KEY:
            means = torch._foreach_norm([*sources], 1)  # the moments are not negative
            torch._foreach_div_(means, [source.numel() for source in sources])
            divisors = for_each_block(means).sqrt_().to(self._size)
        else:
            moments = [read_elements(source, piece.elements) for source, piece in zip(sources, pieces, strict=True)]
            divisors = _block_means(moments, DIVISORS[self._divisor]).to(self._size.device)
        if isinstance(step := self._step, Tensor):
            step = for_each_block(piece.response._step for piece in pieces)
        divisors /= (1 - self._beta**step) ** 0.5  # Adam's bias correction
        # A correction that swings raises the second moment. Without the limit that would make it swing ever more.
        sizes = for_each_block(piece.response._size for piece in pieces)
        divisors.clamp_(max=_MOST_DIVISOR * sizes).add_(self._eps)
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


def _index_blocks(pieces: Sequence[Piece], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return for each block of some pieces the place of its piece among them, and its own place in the span."""
    starts, stops = np.array([(piece.rows.start, piece.rows.stop) for piece in pieces], np.int64).T
    ends = (stops - starts).cumsum()
    counts, shifts = upload(torch.from_numpy(np.stack([stops - starts, stops - ends])), device)
    owners = torch.repeat_interleave(counts, output_size=int(ends[-1]))
    return owners, torch.arange(len(owners), device=device).add_(shifts[owners])


def _block_means(tensors: Sequence[Tensor], power: float) -> Tensor:
    """Return the mean of a power of the numbers in each block of flat tensors, each of which begins a new block."""
    sizes, zeros = [tensor.numel() for tensor in tensors], tensors[0].new_zeros(BLOCK)
    padding = {tail: [zeros[tail:]] if tail else [] for tail in {size % BLOCK for size in sizes}}
    parts = [part for tensor, size in zip(tensors, sizes, strict=True) for part in (tensor, *padding[size % BLOCK])]
    means = torch.cat(parts).float().pow_(power).view(-1, BLOCK).mean(1)
    # The padding of each tensor's last block must not count.
    last_blocks = torch.tensor([*accumulate(divide_up(size, BLOCK) for size in sizes)], device=CPU) - 1
    factors = torch.tensor([BLOCK / (size % BLOCK or BLOCK) for size in sizes], dtype=means.dtype, device=CPU)
    last_blocks, factors = upload(last_blocks, means.device), upload(factors, means.device)
    return means.index_copy_(0, last_blocks, means[last_blocks] * factors)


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
