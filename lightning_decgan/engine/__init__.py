"""The engine: all that one worker does, whichever front end calls it. It knows nothing of Lightning.

core.py         `Engine`, with one method for each phase of a training. Read this first
exchanges.py    builds the exchange with the neighbours, and replaces it when the model or the compression changes
gradients.py    averages the gradients among the workers of a machine; replicas.py keeps their weights equal
no_sync.py      lets the program turn that averaging off
averager.py     takes the average of all workers
broadcasts.py   keeps buffers equal on all workers
joiner.py       joins a run that has begun, and lets others join
costs.py        measures samples, traffic and waiting; figures.py sums them for each machine
driver.py       calls the engine for a hand-written loop: a `Node`, Fabric, or a script for torchrun
plain_loop.py   finds the other workers for such a loop, and holds its state

These serve the front ends:

connection.py         connects a worker to the others
collective_calls.py   `broadcast` and `reduce`, as programs call them
mixing.py             adds the increments of gossip within an optimizer's step
step_boundary.py      finds where a step ends, if a front end sees only the optimizers' steps
pending_passes.py     keeps the weights of a forward pass, if such a step ends before the backward pass
same_start.py         refuses workers that have not all loaded the same checkpoint

These are the messages by which Trainers stay alike without meeting in every step:

join_state.py     a joining worker's exact counters and attributes
edit_notices.py   what hooks have changed in the first worker's model
epoch_ends.py     where an epoch of unknown length ends
step_counts.py    optimizer steps that one worker has left out
step_values.py    values that are logged with `sync_dist=True`
"""
