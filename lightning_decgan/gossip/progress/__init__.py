"""How far the training has come.

clock.py                  the progress of the run, as a record of each completed batch
pacing.py, lag_limit.py   which worker skips steps, and which waits
freshness.py              how much training a worker's weights hold, and whether they count
"""
