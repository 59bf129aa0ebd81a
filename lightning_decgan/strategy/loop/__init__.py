"""The training loop, which is the same for every launcher and for both exchanges.

loop.py                   runs a batch and an epoch. Read this first
epochs.py, loaders.py     plan who trains on which samples
batches.py                fetches a batch, and finds the last one of an epoch
pace.py, newcomers.py     keep a worker in step with the others if workers can miss batches, by skipping or joining late
skipping.py, waiting.py   which batches a slower worker may skip under `pace="own"`, and what the others cost
adapter.py                lets the engine read and set the Trainer's counters
timed_callbacks.py        callbacks that save or stop by time
"""
