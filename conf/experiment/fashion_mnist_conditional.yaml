# @package _global_
# Clothes by class, for a CPU: four workers share all images evenly, and train a class-conditional DCGAN of width 16.
defaults:
  - override /data: fashion_mnist
  - override /model: dcgan_spectral
  - override /loss: hinge
  - override /lr_schedule: linear

num_classes: 10
batch_size: 16
steps: 12000
validate_every_steps: 2000
lr: 2e-3
model:
  ema_decay: 0.995
  generator:
    width: 16
  discriminator:
    width: 16
