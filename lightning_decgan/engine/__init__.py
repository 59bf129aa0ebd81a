"""The engine: all that one worker does, whichever front end calls it. It knows nothing of Lightning.

A name with an underscore on `Engine` or `Connection` is for this package alone. Front ends use these files:

core.py               `Engine`, with one method for each phase of a training. Read this first
connection.py         `Connection`: ranks, collectives, sessions and failures, also outside a training
directory.py          who is present, and what each worker has published
transfers.py          sends a file to other machines
measurements.py       the figures that users may read
collective_calls.py   `broadcast` and `reduce`, as programs call them
no_sync.py            lets the program turn off a group's averaging of gradients

These are the engine's private parts:

parts.py        builds and connects them
stepping.py     calls them around an optimizer's step, and in the gossip after it
attendance.py   follows the workers that come and go; joiner.py joins a run, and lets others join
exchanges.py    builds the exchange with the neighbours, and replaces it when the model or the compression changes
mixing.py       adds the increments of gossip within an optimizer's step
gradients.py    averages the gradients among the workers of a machine; replicas.py keeps their weights equal
averager.py     takes the average of all workers
broadcasts.py   keeps buffers equal on all workers
costs.py        measures samples, traffic and waiting; figures.py sums them for each machine

These serve hand-written loops: a `Node`, Fabric, or a script for torchrun:

driver.py             calls the engine for such a loop
plain_loop.py         finds the other workers for it, and holds its state
step_boundary.py      finds where a step ends, if a front end sees only the optimizers' steps
pending_passes.py     keeps the weights of a forward pass, if such a step ends before the backward pass
same_start.py         refuses workers that have not all loaded the same checkpoint
script_lag_limit.py   keeps the workers of a script for torchrun within a few steps of each other
script_means.py       gives one of them the mean of all, although the others do something else

These are the messages by which Trainers stay alike without meeting in every step:

join_state.py     a joining worker's exact counters and attributes
rates.py          the learning rates that it follows
questions.py      what it asks a running worker before it takes part
fit_results.py    the result of a `fit` that it has missed
edit_notices.py   what hooks have changed in the first worker's model
epoch_ends.py     where an epoch of unknown length ends
promises.py       that a worker will finish its share of an epoch in time
step_counts.py    optimizer steps that one worker has left out
step_values.py    values that are logged with `sync_dist=True`; recent_values.py serves programs that read them
"""
