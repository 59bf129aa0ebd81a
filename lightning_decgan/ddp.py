"""Opens the whole models that scripts for torchrun have pickled up to 0.10.0. They name the module `ddp.wrapper`."""

import sys

from lightning_decgan.torchrun import wrapper

sys.modules[f"{__name__}.wrapper"] = wrapper
