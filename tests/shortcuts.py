"""Spares work that a user's process does once, and that thousands of tiny runs would repeat."""

import copy
import functools
import gc
import os
import sys
from types import SimpleNamespace
from unittest.mock import patch

import omegaconf.base
import omegaconf.grammar_parser
import torch
import yaml


def install():
    """Call this when the libraries are imported."""
    for name in ("lightning.fabric.utilities.registry", "lightning_fabric.utilities.registry"):
        registry = sys.modules.get(name)
        if hasattr(registry, "entry_points"):  # each Trainer would read the metadata of all installed packages
            registry.entry_points = functools.cache(registry.entry_points)
            registry.entry_points(group="lightning.pytorch.callbacks_factory")
    # Asking torch for its GPUs would keep forked processes from forking again.
    if not os.path.exists("/dev/nvidiactl"):  # each seed would format the stack, for errors that cannot come
        torch.cuda.traceback = torch.xpu.traceback = SimpleNamespace(format_stack=list)
    _remember_parsed_options()
    _try_usual_optimizers()
    gc.freeze()  # or each full collection would go through all libraries, and in a fork copy their pages
    gc.set_threshold(2000)  # as in a user's process; startup/sitecustomize.py has raised it for the imports


def _remember_parsed_options():
    """Let OmegaConf parse each interpolation and each YAML text once."""
    omegaconf.base.parse = functools.cache(omegaconf.grammar_parser.parse)
    load, parsed = yaml.load, {}

    def load_once(stream, Loader):
        if Loader.__name__ != "OmegaConfLoader" or not hasattr(stream, "seek"):
            return load(stream, Loader)
        start, text = stream.tell(), stream.read()
        if text not in parsed:
            stream.seek(start)
            parsed[text] = load(stream, Loader)
        return copy.deepcopy(parsed[text])

    yaml.load = load_once


def _try_usual_optimizers():
    """Run the trials that each worker begins with, so that forks inherit their results."""
    from lightning_decgan.gossip.optimizers.profile import profiles
    from lightning_decgan.optim import OptimisticAdam

    with patch("torch.distributed.is_initialized", lambda: True):
        for dimensions in (2, 4):
            for betas in ((0.9, 0.999), (0.5, 0.9), (0.0, 0.99)):
                profiles(OptimisticAdam([torch.zeros([2] * dimensions, requires_grad=True)], betas=betas))
