# @package _global_
# Four workers train a narrow DCGAN on handwritten digits without their labels, on a CPU.
defaults:
  - override /data: digits
  - override /strategy: gossip
  - override /loss: r1

steps: 1500
validate_every_steps: 500
lr: 2e-3
model:
  ema_decay: 0.99
  penalty_weight: 1.0
  penalty_every_steps: 4
  generator:
    width: 16
  discriminator:
    width: 16
