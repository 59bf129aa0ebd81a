"""Trainings whose exact swaps are large enough for shared memory, and that give the same result on every device."""

import copy

import torch
from torch import nn

from lightning_decgan import Node, OuterNesterov
from lightning_decgan.gossip.compression import Auto
from lightning_decgan.gossip.tensors.buffer import FlatBuffer

WORKERS, STEPS = 3, 8

FORMS = {
    "one neighbour": {},
    "two neighbours": {"topology": "ring"},
    "exact order": {"topology": "ring", "overlap": False},
    "two rounds": {"rounds": 2},
    "outer step": {"outer": OuterNesterov(), "gossip_every": 2},
    "buffers": {"buffers": "average"},
    "correction": {"site_correction": True, "topology": "ring"},
}


def make_model(device, rows=300):
    """A model with two dtypes and a buffer."""
    model = nn.Module()
    model.weight = nn.Parameter(torch.linspace(-1, 1, rows * 256).view(rows, 256).to(device))
    model.bias = nn.Parameter(torch.ones(7, dtype=torch.float64).to(device))
    model.register_buffer("statistics", torch.zeros(5).to(device))
    return model


def pull(model, optimizer, target):
    """Take a step towards the number `target`."""
    for parameter in model.parameters():
        parameter.grad = parameter.detach() - target
    model.statistics.add_(target)
    optimizer.step()


def flat(model):
    return torch.cat([tensor.detach().cpu().double().flatten() for tensor in model.state_dict().values()])


def train(device, settings, keep_busy=lambda: None, rows=300, state=None, save=lambda state: None):
    """Return this worker's weights before the last mean, and whether it has shared memory. It saves halfway."""
    model = make_model(device, rows)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Node(model, [optimizer], **{"compression": "exact", "buffers": "local"} | settings) as node:
        if state is not None:
            node.load_state_dict(state)
        while node.progress < STEPS:
            keep_busy()
            pull(model, optimizer, node.rank * (1 + node.progress))
            node.step()
            if node.progress == STEPS // 2:
                save(copy.deepcopy(node.state_dict()))
        weights = flat(model)
        is_shared = any(map(node.engine._parts.peers.swaps.memory.is_shared_with, range(node.world_size)))
    return weights, is_shared


def train_and_resume(device, keep_busy=lambda: None):
    """Return this worker's weights after a whole training, and after one that was resumed."""
    saved = []
    whole, _ = train(device, {}, keep_busy, save=saved.append)
    resumed, _ = train(device, {}, keep_busy, state=saved[0])
    return whole, resumed


def gossip_at_own_pace(device, keep_busy):
    """Return this worker's weights after gossip alone, which has begun with its rank in every weight."""
    model = make_model(device)
    with Node(model, [torch.optim.SGD(model.parameters())], compression="exact", pace="own") as node:
        model.weight.data.add_(node.rank)
        while node.progress < 40:
            keep_busy()
            node.step()
        return model.weight.detach().cpu() - make_model("cpu").weight.detach(), node.engine.measurements.totals.swaps


def first_compressed_step(device, keep_busy, slow_copy=lambda: None, steps=20, **settings):
    """Return the step after which the defaults have switched to `Auto`, or None. `slow_copy` delays each message."""
    copy_to_host, model, found = FlatBuffer.copy_to_host, make_model(device), None
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    FlatBuffer.copy_to_host = lambda *buffers: slow_copy() or copy_to_host(*buffers)
    try:
        with Node(model, [optimizer], **settings) as node:
            while node.progress < steps:
                keep_busy()
                pull(model, optimizer, node.rank)
                node.step()
                if found is None and isinstance(node.engine._parts.exchanges.compression, Auto):
                    found = node.progress
    finally:
        FlatBuffer.copy_to_host = copy_to_host
    return found
