"""What the fork server imports once, so that a worker starts in milliseconds and not in seconds."""

import functools
import gc
import importlib
import os
import sys
from types import SimpleNamespace

import torch

from tests import offline

MODULES = [
    "pytorch_lightning" if os.environ.get("LIGHTNING", "").startswith("pytorch") else "lightning.pytorch",
    "lightning_decgan.strategy.gossip_strategy",
    "lightning_decgan.gan",
    "lightning_decgan.callbacks",
    "cryptography.x509",
    "networkx",
    "omegaconf",
    "pytest",  # a worker imports the test file that holds its function
    "spake2",
]

# What `decgan train` and the examples import besides.
COMMANDS = [
    "lightning_decgan.cli.commands.train",
    "lightning_decgan.fabric",
    "sklearn.datasets",
    "torch.utils.tensorboard",
]


def load(names):
    for name in names:
        importlib.import_module(name)
    gc.freeze()  # or each worker's collector would touch, and so copy, every page


def spare_repeated_work():
    """Spare two costs of the libraries that count only where a process makes many tiny runs."""
    for name in ("lightning.fabric.utilities.registry", "lightning_fabric.utilities.registry"):
        registry = sys.modules.get(name)
        if hasattr(registry, "entry_points"):  # each Trainer would read the metadata of all installed packages
            registry.entry_points = functools.cache(registry.entry_points)
            registry.entry_points(group="lightning.pytorch.callbacks_factory")
    if not torch.backends.cuda.is_built():  # each seed would format the stack, for an error of a GPU that cannot come
        torch.cuda.traceback = torch.xpu.traceback = SimpleNamespace(format_stack=list)


offline.install()
load(MODULES)
spare_repeated_work()
