"""Runs of `decgan run`, which workers join and leave while they go on. Skip this folder at a first reading.

Read `open_strategy.py` first. `open_run.py` finds the run, `handover.py` says what a newcomer takes over, `epochs.py`
plans the length of epochs, and `reunion.py` ends a split.
"""
