# @package _global_
# Clothes, enlarged to 32 x 32 pixels: the narrow residual GAN of WGAN-GP, whose critic steps five times as often as its
# generator.
defaults:
  - override /data: fashion_mnist
  - override /model: resnet_small
  - override /loss: wgan_gp

image_size: 32
batch_size: 16
steps: 10000
validate_every_steps: 1000
optim:
  betas: [0.0, 0.9]
model:
  generator_every_steps: 5
lr_scale: 1  # as in the paper
