# @package _global_
# The comparison of the DPOSG paper (Liu et al. 2020, arXiv:1910.12999) in a size for two cores: a narrow DCGAN with the loss
# of WGAN-GP, whose players step at the same time with optimistic Adam. It is the short form of cifar10_paper.
defaults:
  - override /callbacks: same_real_images
  - override /data: fashion_mnist
  - override /loss: wgan_gp
  - override /lr_schedule: linear

batch_size: 16
steps: 1080  # an epoch of four workers has 859
validate_every_steps: 120
lr: 4e-3
optim:
  betas: [0.5, 0.9]  # the rate was chosen for these
lr_scale: 1  # as in the paper
model:
  ema_decay: 0.99
  generator:
    width: 8
  discriminator:
    width: 8
trainer:
  limit_val_batches: 16  # of each worker: scores compare with 1,024 real images
