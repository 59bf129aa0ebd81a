# Gradients are averaged over all workers in every step.
_target_: lightning_decgan.baselines.DDP
find_unused_parameters: true
start_method: spawn
