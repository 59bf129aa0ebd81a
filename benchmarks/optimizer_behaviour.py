"""Is each optimizer treated rightly: its factor, its weight decay, and the increments of gossip?

    pip install --no-deps timm torchao pytorch-optimizer schedulefree bitsandbytes    # missing ones are left out
    python benchmarks/optimizer_behaviour.py

The package judges an optimizer by a probe. This checks the result on the optimizer itself, with a 64 x 64 matrix and
gradients that are mostly noise. Four workers in one process average exactly after each step. The factor is that of
`lr_scale="auto"`, from the first of the 60 steps, whereas in a run it rises from 1. The columns are:

- factor, decay: what the package has decided.
- progress: how far the workers' mean moves along the true gradient, as a multiple of DDP's distance. It should be 1.
- shrinking: the effect of weight decay, as a multiple of that under DDP. It should be 1.
- kept: the share of an increment that is left 30 steps later.
- log: what the user is told, apart from the factor.

In brackets is the value with `lr_scale=1`, or for an increment that only the parameter gets.
"""

from __future__ import annotations

import importlib.util
import logging
import pkgutil
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from logging.handlers import BufferingHandler
from types import SimpleNamespace
from typing import Any

import torch
from support.harness import make_parser, markdown_table, write_report
from torch import Tensor, nn

from lightning_decgan.gossip.optimizers.lr_scale import RISING_STEPS, Setting
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.profile import profiles
from lightning_decgan.gossip.step import Step
from lightning_decgan.gossip.tensors.vector import FlatVector

WORKERS, STEPS, DECAY = 4, 60, 0.01
OPTIMIZERS = {
    "torch.optim": "SGD Adam AdamW RAdam RMSprop Adagrad Adadelta Adafactor Muon",
    "timm.optim": "AdaBelief AdamP Adan Lamb Lars Lion MADGRAD RMSpropTF Lookahead",
    "torchao.optim": "Adam8bit AdamW8bit AdamW4bit",
    "pytorch_optimizer": "SOAP AdEMAMix CAME Ranger MADGRAD Lookahead ScheduleFreeSGD Prodigy",
    "schedulefree": "AdamWScheduleFree",
    "bitsandbytes.optim": "AdamW8bit",
}
RATES = {"Prodigy": 1.0, "Adadelta": 0.1, "Lars": 1.0, "SGD": 0.01, "ScheduleFreeSGD": 0.01}  # the others have 0.001
START, SIGNAL, INCREMENT = 0.1 * torch.randn(3, 64, 64, generator=torch.Generator().manual_seed(1))
Make = Callable[[list[Tensor], float], Any]


def make_optimizer(package: str, name: str, parameters: list[Tensor], decay: float) -> Any:
    """Make an optimizer that is ready to step. Lookahead wraps AdamW."""
    kind, settings = pkgutil.resolve_name(f"{package}:{name}"), {"lr": RATES.get(name, 1e-3), "weight_decay": decay}
    optimizer = kind(torch.optim.AdamW(parameters, **settings)) if name == "Lookahead" else kind(parameters, **settings)
    if hasattr(optimizer, "train"):
        optimizer.train()
    return optimizer


def train(make: Make, workers: int, setting: Setting = "auto", decay: float = 1e-9, increment: str = "") -> Tensor:
    """Return the last weights. One worker gets the mean of four gradients, as under DDP."""
    torch.manual_seed(0)
    gradients = 0.02 * SIGNAL + 0.04 * torch.randn(STEPS, WORKERS, *START.shape)
    module = nn.ParameterList(START.clone() for _ in range(workers))
    optimizers = [make([weight], decay) for weight in module]
    with closing(Optimizers(module, lambda: optimizers, setting, should_log=lambda: True)) as watch:
        watch.begin_batch(Step(number=RISING_STEPS, workers=workers))
        for optimizer in optimizers:
            watch.scale.is_chosen(optimizer)  # this stores in the optimizer that its factor has risen
        vector = FlatVector(module.named_parameters())
        vector.copies, buffer = [] if increment == "parameter only" else watch.copies, vector.new_buffer()
        for step, each in enumerate(gradients):
            watch.begin_batch(Step(number=step, workers=workers))
            for weight, optimizer, own in zip(module, optimizers, each.chunk(workers), strict=True):
                weight.grad = own.mean(0)
                optimizer.step()
            watch.look_for_copies()
            target = torch.stack([*module]).detach().mean(0) + 0.01 * INCREMENT * bool(increment and step == STEPS - 31)
            for view, weight in zip(buffer.views, module, strict=True):
                view.copy_(target - weight.detach())
            vector.add_(buffer)
    return target


def measure(make: Make) -> list[str]:
    """Return the cells of an optimizer's row."""

    def ratio(found: Tensor, wanted: Tensor, direction: Tensor) -> float:
        return float((found * direction).sum() / (wanted * direction).sum())

    logger = logging.getLogger("lightning_decgan")
    logger.setLevel(logging.INFO)  # the level at which the factor is logged
    logger.handlers = [log := BufferingHandler(1000)]
    ddp, gossip = train(make, 1), train(make, WORKERS)
    lines = [record.getMessage() for record in log.buffer]
    progress = [ratio(each - START, ddp - START, SIGNAL) for each in (gossip, train(make, WORKERS, 1.0))]
    shrinking = ratio(train(make, WORKERS, decay=DECAY) - gossip, train(make, 1, decay=DECAY) - ddp, START)
    kept = [ratio(train(make, 1, increment=to) - ddp, 0.01 * INCREMENT, INCREMENT) for to in ("all", "parameter only")]
    (found,) = profiles(make([nn.Parameter(START.clone())], DECAY))
    return [
        "2" if any("are scaled by 2" in line for line in lines) else "1",
        "divided by 2" if found.decay_names else "as set",
        "{:.2f} ({:.2f})".format(*progress),
        f"{shrinking:.2f}",
        "{:z.0%} ({:z.0%})".format(*kept),
        "; ".join(line.split(", as ")[-1].split(", so ")[0] for line in lines if "are scaled by" not in line),
    ]


def main() -> None:
    """Measure, and write the table."""
    options = make_parser(__doc__, "optimizer_behaviour").parse_args()
    if (timm := importlib.util.find_spec("timm")) and not importlib.util.find_spec("torchvision"):
        # timm's models need torchvision, and its optimizers do not.
        models: Any = SimpleNamespace(group_parameters=None)
        sys.modules.update({"timm": importlib.util.module_from_spec(timm), "timm.models": models})
    with torch.compiler.set_stance("force_eager"):  # torchao would compile for minutes
        rows = [
            [f"{package.partition('.')[0]} {name}", *measure(partial(make_optimizer, package, name))]
            for package, names in OPTIMIZERS.items()
            if importlib.util.find_spec(package.partition(".")[0])
            for name in names.split()
        ]
    heading = ["optimizer", "factor", "decay", "progress", "shrinking", "kept", "log"]
    write_report(f"{markdown_table(heading, rows)}\n\n{__doc__[__doc__.index('The package') :].strip()}", options)


if __name__ == "__main__":
    main()
