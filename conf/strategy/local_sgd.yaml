# Workers train alone, and wait for the mean of their weights at an interval.
_target_: lightning_decgan.baselines.LocalSGD
every: null   # steps between two means; null: 50, or more if the emulated network is slow
start_method: spawn
