"""The run: who takes part, how fast each worker is, and how far the training has come.

settings.py, mode.py      the user's settings, and the mode of the run that follows from them
roster.py, weighting.py   the workers, their speeds and their weights; sites.py groups them by their data
grouping.py               which workers of a machine train as one
metric_states.py          gathers the states of torchmetrics, which may differ in length between workers
site_metrics.py           computes at each site the metrics whose states may hold samples
seeds.py, generators.py   which random numbers a worker draws; reads and seeds the generators
clock.py                  the progress of the run, as a record of each completed batch
pacing.py, lag_limit.py   which worker skips steps, and which waits
freshness.py              how much training a worker's weights hold, and whether they count
"""
