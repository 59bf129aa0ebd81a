"""The engine: all that one worker does, whichever front end calls it. It knows nothing of Lightning.

core.py         `Engine`, with one method for each phase of a training. Read this first
exchanges.py    builds the exchange with the neighbours, and replaces it when the model or the compression changes
gradients.py    averages the gradients among the workers of a machine; replicas.py keeps their weights equal
no_sync.py      lets the program turn that averaging off
averager.py     takes the average of all workers
joiner.py       joins a run that has begun, and lets others join
costs.py        measures samples, traffic and waiting; figures.py sums them for each machine
driver.py       calls the engine for a hand-written loop: a `Node`, Fabric, or a script for torchrun
plain_loop.py   finds the other workers for such a loop, and holds its state

These serve the front ends:

connection.py      connects a worker to the others
step_boundary.py   finds where a step ends, if a front end sees only the optimizers' steps
same_start.py      refuses workers that have not all loaded the same checkpoint
"""
