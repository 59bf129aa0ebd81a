"""How a new or evicted worker joins a run that is in progress. Read `engine/joiner.py` first, which has the steps.

entry.py                compares the worker with the run, ranks the workers to copy from, and announces a first batch
fetching.py, server.py  the two ends of a copy of the training state
packing.py              makes that copy small, and restores it
roles.py                decides which tensors may be rounded
unsaved.py              adds the parameters and buffers that a state dict lacks
front_end.py            what a front end provides for all this
"""
