"""What the fork server imports once, so that a worker starts in milliseconds and not in seconds."""

import gc
import importlib

MODULES = [
    "lightning.pytorch",
    "lightning_decgan.strategy.gossip_strategy",
    "lightning_decgan.gan",
    "lightning_decgan.callbacks",
    "cryptography.x509",
    "networkx",
    "omegaconf",
    "pytest",  # a worker imports the test file that holds its function
    "spake2",
]

for name in MODULES:
    importlib.import_module(name)
gc.freeze()  # or each worker's collector would touch, and so copy, every page
