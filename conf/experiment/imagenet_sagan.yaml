# @package _global_
# The Self-Attention GAN on ImageNet at 128 pixels, for GPUs, with its published settings (Zhang et al. 2019,
# arXiv:1805.08318): 256 images a step over all workers, learning rates 1e-4 and 4e-4, the hinge loss, and a million
# steps. It takes no scores while it trains; afterwards, run decgan evaluate --features inception.
#
# It differs from the authors' code (brain-research/self-attention-gan), which alternates plain Adam
# (optim=adam model.schedule=alternating), and leaves the second beta at 0.999, although the paper says 0.9.
defaults:
  - override /callbacks: no_scores
  - override /data: imagenet
  - override /model: sagan
  - override /loss: hinge
  - override /trainer: gpu

image_size: 128
num_classes: 1000
workers: 8
batch_size: 32
steps: 1000000
validate_every_steps: 10000
optim:
  betas: [0.0, 0.9]
lr: 1e-4
lr_scale: 1  # as in the paper
discriminator:
  lr: 4e-4
model:
  ema_decay: 0.9999
