# Workers train alone, and wait for the mean of their weights at an interval.
_target_: lightning_decgan.baselines.LocalSGD
every: 50
start_method: spawn
