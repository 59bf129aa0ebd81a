"""The model as gossip sees it: which tensors are exchanged, where they are stored, and how they are trained.

layout.py, codebooks.py            which tensors gossip
vector.py, buffer.py               those tensors as one flat vector; fragments.py holds parts of it
device.py, staging.py, memory.py   timing, copies and memory on a GPU; pinned.py has its buffers in main memory
optimizers.py, lr_scale.py         the optimizers that step, and the factor on their learning rates
behaviour.py, stand_in.py          what an optimizer does, found out on a tiny parameter
weight_copies.py, unsharded.py     optimizers that keep copies of the weights, or that shard their step
optimizer_state.py                 loads an optimizer's state from another kind of machine
response.py                        how far an optimizer moves a parameter for a unit of gradient
momentum.py                        how far Adam's momentum will move it in the next steps
sameness.py, origin.py, edits.py   all workers begin with the same weights, and get the changes that hooks make
reloads.py                         notices that the program has loaded other weights
consensus.py, short_mean.py        the average of all workers; how a slow line carries it
rounding.py                        rounds tensors for a transfer that happens once
border.py                          the list of what may leave a site
declarations.py, names.py          what the user declares shared or each worker's own; the paths that name it
"""
