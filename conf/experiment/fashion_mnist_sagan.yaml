# @package _global_
# Clothes by class, enlarged to 32 x 32 pixels: a narrow Self-Attention GAN, conditional on the ten classes.
defaults:
  - override /data: fashion_mnist
  - override /model: sagan_small
  - override /loss: hinge

image_size: 32
num_classes: 10
batch_size: 16
steps: 6000
validate_every_steps: 1000
optim:
  betas: [0.0, 0.9]
lr: 1e-4
lr_scale: 1  # as in the paper
discriminator:
  lr: 4e-4
