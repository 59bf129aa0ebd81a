# @package _global_
# The demonstration: four workers train a narrow class-conditional DCGAN on handwritten digits, on a CPU.
defaults:
  - override /data: digits
  - override /strategy: gossip
  - override /model: dcgan_spectral
  - override /loss: hinge
  - override /lr_schedule: linear

num_classes: 10
steps: 500
validate_every_steps: 250
lr: 8e-3
model:
  ema_decay: 0.99
  generator:
    width: 16
  discriminator:
    width: 16
