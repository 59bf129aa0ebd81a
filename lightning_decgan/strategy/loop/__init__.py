"""The training loop.

steps.py                  what every run does before and after a batch and an epoch. Read this first
rounds.py                 the loop of a run with rounds, in which all workers go through the same batches
asynchronous.py           the loop of any other run, in which workers may come and go
epochs.py, loaders.py     plan who trains on which samples in such a run; promises.py spares it a meeting
skipping.py, waiting.py   which batches a slower worker may skip under `pace="own"`, and what the others cost
adapter.py, rates.py      let the engine read and set the Trainer's counters and learning rates
timed_callbacks.py        callbacks that save or stop by time
"""
