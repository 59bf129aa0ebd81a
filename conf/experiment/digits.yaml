# @package _global_
# The demonstration: four workers on a ring learn digits in a few minutes on two cores.
# Reached here in four minutes: Frechet distance 6.8 (359 validation images, features of a classifier of the data;
# untrained 493), workers 2.4 % from their consensus.
defaults:
  - override /data: digits
  - override /strategy: gossip
  - override /loss: r1

topology: ring
steps: 1500
validate_every_steps: 500
lr: 2e-3
lr_scale: 1  # the rate was chosen for these workers
model:
  ema_decay: 0.99
  penalty_weight: 1.0
  penalty_every_steps: 4
  generator:
    width: 16
  discriminator:
    width: 16
