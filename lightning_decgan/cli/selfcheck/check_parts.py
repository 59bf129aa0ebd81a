"""The parts of `decgan check`. Both workers run each one; it returns a line on what it measured, or raises an error."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_decgan.gossip import FlatVector
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.compression.line import Size
from lightning_decgan.gossip.tensors.fragments import Fragments
from lightning_decgan.node import Node
from lightning_decgan.utils.errors import UsageError

_CPU = torch.device("cpu")
_SHAPES = (300, 500), (16, 8, 3, 3), (77,)  # none of them fills its last block
# Of the norm of the CPU's result. A device may round a few numbers to the next level.
_ROUNDED_TOLERANCE, _EXACT_TOLERANCE = 1e-2, 1e-5
_GOSSIP_STEPS, _GOSSIP_STEP_SECONDS = 50, 0.02
_TIMED_WIDTH, _TIMED_SECONDS, _LEAST_TIMED_STEPS, _MOST_TIMED_STEPS = 1024, 3.0, 5, 200
_WANTED_STEP_SECONDS, _LEAST_BATCH, _MOST_BATCH = 0.05, 32, 8192
_SAVED_STEP, _LAST_STEP = 5, 12


# ---- the device ----


def take_device(name: str | None, rank: int) -> torch.device:
    """A worker's device: the one of this name, or the accelerator. Without an index, workers take them in turn.

    Raises:
        UsageError: this machine has no such device.
    """
    accelerator = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    kind = accelerator.type if accelerator else "cpu"
    names = ["cpu"]
    if accelerator:
        names += [kind, *(f"{kind}:{index}" for index in range(torch.get_device_module(kind).device_count()))]
    if name is not None and name not in names:
        raise UsageError(f"--device must be one of {', '.join(names)} on this machine, found {name!r}")
    device = torch.device(name or kind)
    if device.type == "cpu":
        return device
    module = torch.get_device_module(device)
    device = torch.device(kind, rank % module.device_count()) if device.index is None else device
    if hasattr(module, "set_device"):
        module.set_device(device)
    return device


def describe(device: torch.device) -> str:
    """Compute something on the device, and say what it is."""
    _require(torch.ones(3, device=device).sum().item() == 3, "the device cannot add three ones")
    if device.type == "cpu":
        return f"cpu ({torch.backends.cpu.get_cpu_capability()}), threads for each worker: {torch.get_num_threads()}"
    module, facts = torch.get_device_module(device), [str(device)]
    with suppress(AttributeError):  # Apple's GPU tells neither
        facts += [module.get_device_name(device), f"{module.mem_get_info(device)[1] / 2**30:.0f} GiB"]
    libraries = {"CUDA": torch.version.cuda, "ROCm": torch.version.hip}
    facts += [f"{name} {version}" for name, version in libraries.items() if version]
    return ", ".join([*facts, f"{module.device_count()} in this machine"])


# ---- the arithmetic of messages ----


def exchange(device: torch.device, bits: int) -> str:
    """Exchange messages of this width between the device and the CPU, and compare with two ends on the CPU."""
    generator = torch.Generator().manual_seed(0)
    starts = [[torch.randn(shape, generator=generator, device="cpu") for shape in _SHAPES] for _ in range(2)]
    before = torch.stack([*map(_flat, starts)])
    expected, found = (_swap_twice(starts, (first, _CPU), bits) for first in (_CPU, device))
    error = float((found - expected).norm() / (expected - before).norm())
    text = f"differs from the CPU's result by {error:.1g} of the change"
    _require(error <= (_EXACT_TOLERANCE if Size(1, bits).is_exact else _ROUNDED_TOLERANCE), text)
    _require(found.diff(dim=0).norm() < before.diff(dim=0).norm(), "the two ends have not come closer")
    return text if error else "the same as on the CPU"


def _swap_twice(starts: list[list[Tensor]], devices: tuple[torch.device, torch.device], bits: int) -> Tensor:
    """The numbers of both ends afterwards, (2, numbers). The second swap builds on the public point of the first."""
    vectors = [
        FlatVector((str(place), tensor.to(device, copy=True)) for place, tensor in enumerate(tensors))
        for tensors, device in zip(starts, devices, strict=True)
    ]
    codecs = [Auto().codec(vector, edge=(0, 1), worker=end, seed=0) for end, vector in enumerate(vectors)]
    size = Size(Fragments(vectors[0]).blocks.count, bits)
    room_bytes = float("inf") if size.is_exact else size.bytes
    for codec in codecs:  # as if it had measured a line with room for just this size
        codec.load_state_dict({"first": 0, "size": [*size], "wish": [room_bytes, size.blocks, 1.0]})
    for number in range(2):
        messages = [torch.empty(codec.message_bytes, dtype=torch.uint8, device="cpu") for codec in codecs]
        for vector, codec, message in zip(vectors, codecs, messages, strict=True):
            _require(codec.size == size, f"message {number} has {codec.size} in the place of {size}")
            snapshot = Fragments(vector)
            snapshot.take([codec.span])
            codec.encode(number, snapshot, message)
        for vector, codec, sent, received in zip(vectors, codecs, messages, messages[::-1], strict=True):
            increments = Fragments(vector)
            codec.decode(number, sent, received, increments, weight=0.25)
            increments.add_to_vector()
    return torch.stack([_flat(vector.tensors) for vector in vectors])


# ---- two workers ----


def gossip(device: torch.device, **settings: Any) -> str:
    """Move the workers' weights apart. Gossip alone must bring them together, and the end must make them equal."""
    model, optimizer = _make_model(device, width=64)
    with Node(model, [optimizer], on_failure="raise", **settings) as node:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(0.01 * node.rank)
        before = _flat(model.parameters())
        while node.progress < _GOSSIP_STEPS:
            time.sleep(_GOSSIP_STEP_SECONDS)
            node.step()
        after = _flat(model.parameters())
    left = _distance(after) / _distance(before)
    text = f"{100 * left:.0f} % of the workers' distance is left after {_GOSSIP_STEPS} steps"
    _require(left < 0.5, text)
    _require(_distance(_flat(model.parameters())) == 0, "the workers' weights differ after the last average")
    return text


def time_steps(device: torch.device) -> str:
    """Time the same steps without gossip and with it. Both workers always compute: they may share a device."""
    model, optimizer = _make_model(device, _TIMED_WIDTH)

    def seconds_a_step(steps: int, after_step: Callable[[], None] = lambda: None) -> float:
        """Of the slower worker."""
        dist.barrier()
        began = time.perf_counter()
        for _ in range(steps):
            _step(model, optimizer, batch)
            after_step()
        next(model.parameters()).sum().item()  # waits for the device
        return float(_gather(torch.tensor([time.perf_counter() - began], device="cpu")).max()) / steps

    batch = torch.randn(_LEAST_BATCH, _TIMED_WIDTH, device="cpu").to(device)
    seconds_a_step(2)  # the first ones load kernels and take memory
    while (seconds := seconds_a_step(2)) < _WANTED_STEP_SECONDS and len(batch) < _MOST_BATCH:
        batch = batch.repeat(2, 1)
    steps = min(max(round(_TIMED_SECONDS / seconds), _LEAST_TIMED_STEPS), _MOST_TIMED_STEPS)
    alone = seconds_a_step(steps)
    with Node(model, [optimizer], compression="auto", on_failure="raise") as node:
        seconds_a_step(_LEAST_TIMED_STEPS, node.step)  # the first exchanges measure the line
        together = seconds_a_step(steps, node.step)
    numbers = _flat(model.parameters())
    _require(numbers.isfinite().all(), "the weights are not finite after the training")
    return (
        f"{1e3 * alone:.1f} ms without gossip, {1e3 * together:.1f} ms with it ({together / alone:.2f} times);"
        f" {len(numbers) / 1e6:.1f} M parameters, batches of {len(batch)}"
    )


def resume(device: torch.device, file: Path) -> str:
    """Save in the middle of a training. A new model that goes on from the file must end where the first one did."""
    _, whole = _train(device, file, is_resumed=False)
    first_step, resumed = _train(device, file, is_resumed=True)
    _require(first_step == _SAVED_STEP, f"saved after step {_SAVED_STEP}, but resumed after step {first_step}")
    error = float((resumed - whole).norm() / whole.norm())
    text = f"differs from the uninterrupted run by {error:.1g} of the norm"
    _require(error <= _EXACT_TOLERANCE, text)
    return text if error else "the same as the uninterrupted run, bit for bit"


def group(device: torch.device) -> str:
    """Train the two workers as one group, whose steps must be those of one model on both batches."""
    (model, _), (whole, _) = _make_model(device, width=64), _make_model(device, width=64)
    optimizer, whole_optimizer = (torch.optim.SGD(each.parameters(), lr=1.0) for each in (model, whole))
    before = _flat(whole.parameters())
    with Node(model, [optimizer], group_devices=True, on_failure="raise") as node:
        members, library = node.engine.group.size, node.engine.group.library
        _require(members == node.world_size, "the two devices are not alike, so each would gossip by itself")
        while node.progress < _LAST_STEP:
            generator = torch.Generator().manual_seed(node.progress)
            batches = torch.randn(members, 16, 64, generator=generator, device="cpu").to(device)
            _step(model, optimizer, batches[node.rank])
            _step(whole, whole_optimizer, batches)
            node.step()
        found, expected = _flat(model.parameters()), _flat(whole.parameters())
        _require(_distance(found) == 0, "the members of the group have different weights")
        marks = torch.full((3,), float(node.rank), device=device)
        node.engine.group.broadcast([marks])
        _require(not marks.any(), "a broadcast has not reached the follower")
    error = float((found - expected).norm() / (expected - before).norm())
    text = f"over {library}; differs from one model on both batches by {error:.1g} of the change"
    _require(error <= _ROUNDED_TOLERANCE, text)
    return text


def _train(device: torch.device, file: Path, is_resumed: bool) -> tuple[int, Tensor]:
    """The step at which the training began, and the weights at its end."""
    model, optimizer = _make_model(device, width=64, seed=is_resumed)
    with Node(model, [optimizer], compression="exact", on_failure="raise") as node:
        if is_resumed:
            node.load_state_dict(torch.load(file, map_location="cpu", weights_only=True))
        first_step = node.progress
        while node.progress < _LAST_STEP:
            generator = torch.Generator().manual_seed(node.progress * node.world_size + node.rank)
            _step(model, optimizer, torch.randn(16, 64, generator=generator, device="cpu").to(device))
            node.step()
            if node.progress == _SAVED_STEP:
                torch.save(node.state_dict(), file)
    return first_step, _flat(model.parameters())


def _make_model(device: torch.device, width: int, seed: int = 0) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    model = nn.Sequential(*(layer for _ in range(4) for layer in (nn.Linear(width, width), nn.Tanh()))).to(device)
    return model, torch.optim.Adam(model.parameters(), lr=1e-3)


def _step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Tensor) -> None:
    optimizer.zero_grad()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()


def _flat(tensors: Iterable[Tensor]) -> Tensor:
    """A copy of all numbers, on the CPU."""
    return torch.cat([tensor.detach().cpu().flatten() for tensor in tensors])


def _gather(own: Tensor) -> Tensor:
    """This tensor of each worker, stacked."""
    everybodys = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(everybodys, own)
    return torch.stack(everybodys)


def _distance(own: Tensor) -> float:
    """Between the two workers' numbers."""
    return float(_gather(own).diff(dim=0).norm())


def _require(condition: object, text: str) -> None:
    if not condition:
        raise RuntimeError(text)
