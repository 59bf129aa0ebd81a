"""What the user's optimizers do, and how gossip adjusts their steps.

optimizers.py        finds the optimizers that step, and hooks into their steps. Read this first
lr_scale.py          the factor on their learning rates
agreement.py         lowers that factor where the gradients have little noise
slow_momentum.py     the full factor after the averaging, for those who declare it
rare_rows.py         a further factor for rows of a table that few workers train
clipping.py          the factor on the limit of torch's clipping; own_clipping.py finds that of the program
damping.py           lowers the factor between sites that stay far apart
profile.py           what an optimizer does, from a table or from a trial; probe.py copies it for the trial
isolation.py         the process in which a trial leaves no trace
weight_copies.py     optimizers that keep copies of the weights
unsharded.py         optimizers that shard their step
optimizer_state.py   loads an optimizer's state from another kind of machine
response.py          how far an optimizer moves a parameter for a unit of gradient
momentum.py          how far Adam's momentum will move it in the next steps
"""
