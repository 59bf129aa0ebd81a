# @package _global_
# Clothes by class: a class-conditional DCGAN in a width for GPUs, with learning rates that fall to zero. For four
# workers on one GPU, add trainer=gpu_shared.
defaults:
  - fashion_mnist_conditional

batch_size: 64
steps: 2000
validate_every_steps: 500
lr: 5e-4
model:
  ema_decay: 0.998
  generator:
    width: 64
  discriminator:
    width: 64
