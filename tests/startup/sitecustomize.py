"""Shortens the import of Lightning, on which each new interpreter spends seconds. It imports no library itself.

Tests that set a `PYTHONPATH` of their own, such as those of the wheel, get an interpreter without any of this.
"""

import gc
import logging
import os
import sys


class HidesTransformers:
    """Tells torchmetrics that transformers is missing, as it is for most users. Others can still import it."""

    def find_spec(self, name, path, target=None):
        if name == "torchmetrics.functional":
            from torchmetrics.utilities import imports

            vars(imports).update({flag: False for flag in vars(imports) if flag.startswith("_TRANSFORMERS_")})


sys.meta_path.insert(0, HidesTransformers())

# The libraries make a million objects that stay, and the collector would go through them again and again.
gc.set_threshold(1_000_000)

if not os.path.exists("/dev/nvidiactl"):  # Triton is slow to import, and reports leaks after `gc.freeze`
    sys.modules.setdefault("triton", None)
    logging.getLogger("torch.utils.flop_counter").addFilter(lambda record: "triton not found" not in record.msg)
