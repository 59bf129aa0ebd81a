"""A short run of SOAP, in whose middle something changes that a CUDA graph depends on."""

import torch
from torch.nn import Parameter

from lightning_decgan.optim import OptimisticSOAP

SHAPES = [(4, 3, 2, 2), (4, 3, 2, 2), (5,), (3, 9), (3, 9), (6, 6)]  # a side of 9 is not rotated
EVENTS = "nothing", "a load", "a new group", "a setting", "a missing gradient", "half precision", "huge gradients"
STEPS, MIDDLE = 26, 8


def eventful_run(device, dtype, first_beta, event="nothing", graphs=None):
    """Return all weights, side by side, after steps whose learning rate falls."""
    generator = torch.Generator().manual_seed(0)
    weights = [Parameter(torch.zeros(shape, dtype=dtype, device=device)) for shape in SHAPES]
    first = weights[:-1] if event == "a new group" else weights
    optimizer = OptimisticSOAP(first, betas=(first_beta, 0.9), max_side=8)
    optimizer.graphs = graphs
    for step in range(STEPS):
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
        for weight in weights:
            gradient = torch.randn(weight.shape, generator=generator)
            if step >= MIDDLE and event == "half precision":
                gradient = gradient.bfloat16()
            if step >= MIDDLE and event == "huge gradients":
                gradient *= 1e25
            weight.grad = gradient.to(device, dtype)
        if step == MIDDLE and event == "a load":
            optimizer.load_state_dict(optimizer.state_dict())
        if step == MIDDLE and event == "a new group":
            optimizer.add_param_group({"params": weights[-1:]})
        if step == MIDDLE and event == "a setting":
            optimizer.param_groups[0] |= {"betas": (0.0, 0.5), "eps": 0.1, "maximize": True}
        if step == MIDDLE and event == "a missing gradient":
            weights[0].grad = None
        optimizer.step()
    return torch.cat([weight.detach().flatten() for weight in weights])
