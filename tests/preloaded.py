"""What the fork server imports once, so that a worker starts in milliseconds and not in seconds."""

import gc
import importlib
import os

from tests import offline, shortcuts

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
    "lightning_decgan.gan_trainer.commands.train",
    "lightning_decgan.fabric",
    "sklearn.datasets",
    "torch.utils.tensorboard",
]


def load(names):
    for name in names:
        importlib.import_module(name)
    gc.freeze()  # or each worker's collector would touch, and so copy, every page


offline.install()
load(MODULES)
shortcuts.install()
