# DDP with torch's hook that sends low-rank gradients.
defaults:
  - ddp

_target_: lightning_decgan.baselines.PowerSGD
rank: 4
