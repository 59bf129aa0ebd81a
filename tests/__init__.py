"""The tests. Without a GPU they hide Triton, which is slow to import, and reports leaks after `gc.freeze`."""

import logging
import os
import sys

if not os.path.exists("/dev/nvidiactl"):
    sys.modules.setdefault("triton", None)
    logging.getLogger("torch.utils.flop_counter").addFilter(lambda record: "triton not found" not in record.msg)
