# Optimistic Adam (DP-OAdam); its learning rate is lr.
_target_: lightning_decgan.optim.OptimisticAdam
_partial_: true
betas: [0.0, 0.99]
